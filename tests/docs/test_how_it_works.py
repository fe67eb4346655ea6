"""Check the SQL, journal rows and paths in ``docs/how-it-works.rst``."""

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


def migrate_and_read_sql(*options: str) -> list[str]:
    """Run ``migrate`` and return the ALTER TABLE statements in its plan."""
    plan = migrate(*options, "--plan", "--verbosity=2")
    migrate(*options)
    plan = plan.replace(" CASCADE", "")  # Django 5.2 drops a column with CASCADE.
    return re.findall(r'ALTER TABLE "shop_customer".*', plan)


@only_postgresql
def test_example_produces_the_sql_and_journal_entries_that_the_page_shows(
    books: Books,
) -> None:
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

    # The page has a block of SQL for each stage, and a table of journal entries.
    pre_deploy_sql, post_deploy_sql = (
        text.splitlines() for _, _, text in find_blocks(PAGE)
    )
    lines = re.findall(r"^(?:migration  |000\d_).*", PAGE, re.MULTILINE)
    columns, *rows = (tuple(re.split("  +", line)) for line in lines)
    select_entries = (
        f"SELECT {', '.join(columns)} FROM syzygy_temporary_change ORDER BY id"
    )

    assert migrate_and_read_sql("--pre-deploy") == pre_deploy_sql
    assert query(select_entries) == rows
    assert query("SELECT status FROM syzygy_rollout") == [("expanded",)]

    assert migrate_and_read_sql() == post_deploy_sql
    assert query(select_entries) == []
    assert query("SELECT status FROM syzygy_rollout") == [("complete",)]


def test_paths_in_the_table_of_features_exist() -> None:
    _, _, table = (ROOT / "CONTRIBUTING.rst").read_text().partition("* - Feature")
    table, _, _ = table.partition("\n\n")
    paths = re.findall(r"``([\w/]+(?:/|\.py))``", table)

    assert paths
    assert [path for path in paths if not (ROOT / "syzygy" / path).exists()] == []


def test_diagram_has_each_status() -> None:
    diagram = (ROOT / "docs" / "statuses.svg").read_text()
    names = [status.name.lower().replace("_", " ") for status in Status]
    assert [name for name in names if f">{name}<" not in diagram] == []
