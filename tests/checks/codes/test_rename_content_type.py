"""``rename-content-type`` says which release a model's rename affects."""

import warnings
from typing import Any

import pytest
from django.contrib.contenttypes.models import ContentType
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import read_warnings
from tests.support.sql import query


@pytest.fixture(autouse=True)
def deployed_with_content_types(books: Books, settings: Any) -> None:
    """Deploy ``Book`` with ``pages``, and with a ``db_table`` so it can be renamed."""
    books.deploy(options={"db_table": "shop_book"}, pages=models.IntegerField())
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    migrate()


def test_rename_before_the_rollout_affects_the_old_release(books: Books) -> None:
    books.add(migrations.RenameModel("Book", "Volume"))

    outputs = run("check_migrations"), migrate("--pre-deploy")

    for output in outputs:
        warning = read_warnings(output, "rename-content-type")
        assert "the model's permissions, so users lose them" in warning


def test_postponed_rename_affects_the_new_release(books: Books) -> None:
    books.add(migrations.RemoveField("Book", "pages"))
    books.add(migrations.RenameModel("Book", "Volume"))
    ContentType.objects.get_or_create(app_label="shop", model="book")

    outputs = run("check_migrations"), migrate("--pre-deploy")

    for output in outputs:
        warning = read_warnings(output, "rename-content-type")
        assert "users lose the model's permissions in the new release" in warning
        assert "old release" not in warning

    # The new release looks up the content type, as the admin does to log a change.
    ContentType.objects.get_or_create(app_label="shop", model="volume")
    with warnings.catch_warnings(action="ignore"):  # Django 6.1 reports the conflict.
        migrate()

    names = query("SELECT model FROM django_content_type WHERE app_label = 'shop'")
    assert sorted(names) == [("book",), ("volume",)]
