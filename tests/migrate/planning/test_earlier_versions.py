"""A deployment that 2.1.0 began can be finished or rolled back.

That has to hold even if its migrations ran in an order that's now forbidden.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
from django.db import migrations
from django.db.models import BigAutoField, F, Index, IntegerField
from django.test import override_settings

from syzygy import Stage
from syzygy.operations import ConvertFields
from syzygy.stages import schedule
from syzygy.stages.ordering.overtaking import find_blockers
from tests.support.books import Books
from tests.support.commands import migrate, refusal
from tests.support.diagnostics import refused_with
from tests.support.marks import both_pipelines, only_postgresql
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

pytestmark = pytest.mark.slow


@contextmanager
def ordering_of_2_1_0() -> Iterator[None]:
    """Let ``migrate --pre-deploy`` use every order that 2.1.0 allowed."""

    def find_fewer_blockers(*arguments: Any, has_run: bool) -> Any:
        return find_blockers(*arguments, has_run=True)

    with mock.patch.object(schedule, "find_blockers", find_fewer_blockers):
        yield


def roll_back_in_two_stages() -> None:
    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)


def add_field_ahead_of_unmanaging_its_model(books: Books) -> None:
    """Apply 0003, which adds ``size``, and postpone 0002, which removes ``code``."""
    books.add(
        migrations.RemoveField("Book", "code"),
        migrations.AlterModelOptions("Book", {"managed": False}),
    )
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    with ordering_of_2_1_0():
        migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]


@both_pipelines
def test_deployment_in_a_forbidden_order_can_be_finished(
    books: Books, first_step: list[str]
) -> None:
    books.deploy("'Emma', 7", code=IntegerField(null=True))
    add_field_ahead_of_unmanaging_its_model(books)

    migrate(*first_step)
    migrate()

    assert applied() == ["0001", "0002", "0003"]
    assert query("SELECT * FROM shop_book") == [(1, "Emma", None)]


def test_unfinished_deployment_in_a_forbidden_order_can_be_rolled_back(
    books: Books,
) -> None:
    books.deploy("'Emma', 7", code=IntegerField(null=True))
    before = schema()
    add_field_ahead_of_unmanaging_its_model(books)

    roll_back_in_two_stages()

    assert applied() == ["0001"]
    assert schema() == before
    assert column("code") == [7]


def test_rollback_of_a_finished_deployment_in_a_forbidden_order_drops_its_column(
    books: Books,
) -> None:
    """In Django's order, the model is unmanaged at 0003, so ``size`` would stay."""
    books.deploy("'Emma', 7", code=IntegerField(null=True))
    add_field_ahead_of_unmanaging_its_model(books)
    migrate()

    roll_back_in_two_stages()

    assert applied() == ["0001"]
    assert books.column_names() == {"id", "title", "code"}


@only_postgresql
def test_finished_deployment_in_a_forbidden_order_goes_back_the_way_it_came(
    books: Books,
) -> None:
    index = Index(fields=["title"], name="by_title")
    books.deploy(options={"indexes": [index]}, code=IntegerField(null=True))
    books.add(
        migrations.RemoveIndex("Book", "by_title"),
        migrations.RemoveField("Book", "code"),
    )
    build = "CREATE INDEX CONCURRENTLY IF NOT EXISTS by_title ON shop_book (title)"
    books.add(migrations.RunSQL(build, ""), atomic=False)
    with ordering_of_2_1_0():
        migrate("--pre-deploy")
    migrate()
    release = old_release()

    migrate("--pre-deploy", "--rollback-to", release)

    assert applied() == ["0001", "0003"]
    assert "code" in books.column_names()

    migrate("--rollback-to", release)

    assert applied() == ["0001"]


def test_migration_that_is_now_unsafe_is_unapplied_in_the_stage_it_had(
    books: Books,
) -> None:
    """2.1.0 renamed the table before the rollout, as the override does here."""
    books.deploy(code=IntegerField(null=True))
    execute("CREATE TABLE notes (id bigint PRIMARY KEY)")
    fields: Any = [("id", BigAutoField(primary_key=True))]
    books.add(migrations.RemoveField("Book", "code"))
    books.add(
        migrations.CreateModel("Note", fields, {"managed": False, "db_table": "notes"}),
        migrations.AlterModelOptions("Note", {}),
        migrations.AlterModelTable("Note", "shop_note"),
        name="rename",
    )
    assert "rename-table" in refusal()
    overrides = {"shop.0003_rename": Stage.PRE_DEPLOY}
    with override_settings(MIGRATION_STAGES_OVERRIDE=overrides):
        migrate("--pre-deploy")
        migrate()
    release = old_release()

    migrate("--pre-deploy", "--rollback-to", release)

    assert applied() == ["0001", "0003"]

    migrate("--rollback-to", release)

    assert applied() == ["0001"]
    assert query("SELECT id FROM notes") == []


def test_conversion_is_not_mistaken_for_a_forbidden_order(books: Books) -> None:
    """0006 only follows the first part of 0005, so 0003 is unapplied early as usual."""
    number = IntegerField(null=True)
    books.deploy("'Emma', 7, 1", pages=number, stock=number.clone())
    books.add(migrations.AddField("Book", "total", number.clone()))
    copy = "UPDATE shop_book SET total = pages"
    books.add(
        migrations.RunSQL(copy, "UPDATE shop_book SET pages = total"),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(migrations.AlterModelOptions("Book", {"ordering": ["title"]}))
    books.add(
        migrations.AddField("Book", "units", number.clone()),
        ConvertFields("Book", {"units": F("stock")}, {"stock": F("units")}),
        migrations.RemoveField("Book", "stock"),
    )
    books.add(migrations.AddIndex("Book", Index(fields=["units"], name="by_units")))
    migrate("--pre-deploy")
    migrate()
    execute("UPDATE shop_book SET total = 8")
    release = old_release()

    migrate("--pre-deploy", "--rollback-to", release)

    assert column("pages") == [8]
    execute("UPDATE shop_book SET pages = 9")

    migrate("--rollback-to", release)

    assert column("pages") == [9]


def test_unsafe_migration_from_a_maintenance_window_is_still_refused(
    books: Books,
) -> None:
    """A plain ``migrate`` applied it, so it never had a stage to go back in."""
    books.deploy("'Emma'")
    books.add(migrations.RenameField("Book", "title", "name"))
    migrate()

    with refused_with("ambiguous-stage"):
        migrate("--pre-deploy", "--rollback-to", old_release())

    assert column("name") == ["Emma"]
