import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import migrations, models
from pytest_django.fixtures import Settings

from tests.support.plugin import require_program
from tests.support.project import Project
from tests.support.repository import commit, git


@pytest.fixture
def committed_shop(project: Project, monkeypatch: pytest.MonkeyPatch) -> Project:
    """Commit a first migration, which creates a ``Product`` and a ``Brand`` model.

    A product has a ``name``, a ``stock`` that defaults to 0, and a nullable ``sku``.
    The migration isn't applied. The examples in the documentation all start from here.
    """
    key = ("id", models.BigAutoField(primary_key=True))
    fields: list[tuple[str, Any]] = [
        key,
        ("name", models.CharField(max_length=100)),
        ("stock", models.IntegerField(default=0)),
        ("sku", models.IntegerField(null=True)),
    ]
    pinned = migrations.CreateModel("Brand", [key], options={"db_table": "shop_brand"})
    project.add(
        "shop", "0001_initial", [migrations.CreateModel("Product", fields), pinned]
    )
    monkeypatch.chdir(project.folder)
    require_program("git")
    git("init")
    git("remote", "add", "origin", ".")
    commit()
    return project


@pytest.fixture
def move_migrations(
    project: Project, settings: Settings
) -> Iterator[Callable[[str], None]]:
    """Return a function that moves the migrations of "shop" to a folder in "web"."""

    def move(folder: str) -> None:
        Path(folder).parent.mkdir(parents=True, exist_ok=True)
        Path(project.packages["shop"]).rename(folder)
        project.packages["shop"] = folder
        module = folder.replace("/", ".")
        settings.MIGRATION_MODULES = {**project.packages, "shop": module}

    yield move
    for name in list(sys.modules):
        if name.partition(".")[0] == "web":
            del sys.modules[name]
