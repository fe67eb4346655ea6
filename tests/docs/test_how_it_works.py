"""The SQL, the journal rows and the paths on the page "How it works" are real."""

from __future__ import annotations

import re
from typing import Any

from django.db import migrations
from django.db.models import BigAutoField, CharField

from syzygy.database.journal.records import Status
from tests.support import ROOT
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.example_shop import find_blocks
from tests.support.marks import only_postgresql
from tests.support.sql import query

PAGE = (ROOT / "docs" / "how-it-works.rst").read_text()


def run_stage(*options: str) -> list[str]:
    """Run a stage, and return the statements on the table that its plan has."""
    plan = migrate(*options, "--plan", "--verbosity=2")
    migrate(*options)
    plan = plan.replace(" CASCADE", "")  # Django 5.2 drops a column with CASCADE.
    return re.findall(r'ALTER TABLE "shop_customer".*', plan)


@only_postgresql
def test_example_has_the_sql_and_the_journal_of_the_page(books: Books) -> None:
    project = books.project
    fields: list[Any] = [
        ("id", BigAutoField(primary_key=True)),
        ("phone", CharField(max_length=20)),
    ]
    project.add("shop", "0001_initial", [migrations.CreateModel("Customer", fields)])
    migrate()
    addition = migrations.AddField(
        "customer", "language", CharField(max_length=5, default="en")
    )
    removal = migrations.RemoveField("customer", "phone")
    project.add("shop", "0002_customer_language", [addition])
    project.add("shop", "0003_remove_customer_phone", [removal])
    before, after = (text.splitlines() for _, _, text in find_blocks(PAGE))
    lines = re.findall(r"^(?:migration  |000\d_).*", PAGE, re.MULTILINE)
    columns, *rows = (tuple(re.split("  +", line)) for line in lines)
    entries = f"SELECT {', '.join(columns)} FROM syzygy_temporary_change ORDER BY id"

    assert run_stage("--pre-deploy") == before
    assert query(entries) == rows
    assert query("SELECT status FROM syzygy_rollout") == [("expanded",)]
    assert run_stage() == after
    assert query(entries) == []
    assert query("SELECT status FROM syzygy_rollout") == [("complete",)]


def test_files_of_the_features_exist() -> None:
    _, _, table = PAGE.partition("* - Feature")
    paths = re.findall(r"``([\w/]+(?:/|\.py))``", table)
    assert paths
    assert [path for path in paths if not (ROOT / "syzygy" / path).exists()] == []


def test_diagram_has_each_status() -> None:
    diagram = (ROOT / "docs" / "statuses.svg").read_text()
    names = [status.name.lower().replace("_", " ") for status in Status]
    assert [name for name in names if f">{name}<" not in diagram] == []
