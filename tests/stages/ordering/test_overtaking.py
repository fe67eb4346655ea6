"""An operation overtakes a postponed one only if the result stays the same."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.postgres.operations import CreateExtension, ValidateConstraint
from django.db import connection, migrations
from django.db.backends.utils import truncate_name
from django.db.migrations.operations.base import Operation
from django.db.models import (
    DateTimeField,
    Field,
    Index,
    IntegerField,
    ManyToManyField,
    UniqueConstraint,
)

from syzygy.analysis.operation_info import analyze
from syzygy.stages.ordering.overtaking import can_swap
from tests.support.fields import char, money, refer

UPDATE = migrations.RunSQL("UPDATE shop_book SET n = n")
DROP_LINKS = migrations.RunSQL("DROP TABLE links")
BY_N = Index(fields=["n"], name="by_n")


def may_overtake(later: Operation, earlier: Operation) -> bool:
    return can_swap(analyze([later], "shop"), analyze([earlier], "shop"))


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        pytest.param(IntegerField(), True, id="keeps-values"),
        pytest.param(money(6, 1), False, id="rounds"),
        pytest.param(char(db_collation="C"), False, id="compares-differently"),
        pytest.param(char(blank=True), False, id="empty-string-for-null"),
        pytest.param(DateTimeField(auto_now=True), False, id="time-for-null"),
    ],
)
def test_data_migration_overtakes_only_an_alteration_that_keeps_the_values(
    field: Field, expected: bool
) -> None:
    assert may_overtake(UPDATE, migrations.AlterField("Book", "n", field)) is expected


def test_data_migration_does_not_overtake_an_addition() -> None:
    assert not may_overtake(
        UPDATE, migrations.AddField("Book", "n", IntegerField(null=True))
    )


def test_unrelated_model_overtakes_sql_that_drops() -> None:
    assert may_overtake(migrations.CreateModel("Shelf", []), DROP_LINKS)


@pytest.mark.parametrize(
    ("drop", "addition"),
    [
        pytest.param(
            migrations.RemoveField("Book", "shelf_id"),
            migrations.AddField("Book", "shelf", refer("shop.Shelf")),
            id="column-of-a-foreign-key",
        ),
        pytest.param(
            DROP_LINKS,
            migrations.CreateModel("Shelf", [], {"db_table": "links"}),
            id="table",
        ),
        pytest.param(
            migrations.RunSQL("DROP INDEX by_n; DROP TABLE links"),
            migrations.CreateModel("Shelf", [], {"indexes": [BY_N]}),
            id="index-of-a-new-model",
        ),
        pytest.param(
            migrations.RunSQL("DROP TABLE shop_shelf_books"),
            migrations.CreateModel("Shelf", [("books", ManyToManyField("shop.Book"))]),
            id="join-table-of-a-new-model",
        ),
        pytest.param(
            DROP_LINKS,
            migrations.AddField(
                "Book", "tags", ManyToManyField("shop.Tag", db_table="links")
            ),
            id="named-join-table",
        ),
    ],
)
def test_addition_does_not_overtake_a_drop_of_its_name(
    drop: Operation, addition: Operation
) -> None:
    assert not may_overtake(addition, drop)


def test_join_table_does_not_overtake_a_drop_of_its_truncated_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection.ops, "max_name_length", lambda: 20)
    table = truncate_name("shop_book_similar_books", 20)
    addition = migrations.AddField(
        "Book", "similar_books", ManyToManyField("shop.Book")
    )
    assert not may_overtake(addition, migrations.RunSQL(f"DROP TABLE {table}"))


def test_foreign_key_is_not_altered_before_a_validation() -> None:
    """Django adds the constraint again, under a name that the validation lacks."""
    validation = ValidateConstraint("Book", "book_has_shelf")
    assert may_overtake(migrations.AlterField("Book", "title", char()), validation)
    assert not may_overtake(
        migrations.AlterField("Book", "shelf", refer("Shelf")), validation
    )


class OwnSQL(migrations.RunSQL):
    """It may run more than its SQL."""


class OwnConstraint(migrations.AddConstraint):
    """It may do more than add its constraint."""


def read_books(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.count()


def delete_books(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.all().delete()


def run_sql(apps: Any, editor: Any) -> None:
    editor.execute("SELECT 1")


DROP_SIZE = migrations.RunSQL("ALTER TABLE shop_shelf DROP COLUMN size")
REMOVE_SIZE = migrations.RemoveField("Book", "size")
ONE_N = UniqueConstraint(fields=["n"], name="one_n")


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (UPDATE, True),
        (OwnSQL(UPDATE.sql), False),
        (migrations.RunSQL("INSERT INTO shop_shelf VALUES (1)"), False),
        (migrations.RunSQL("DELETE FROM shop_book"), False),
        (migrations.RunSQL("CALL clean_up()"), False),
        (migrations.RunSQL("CREATE INDEX IF NOT EXISTS by_n ON shop_book (n)"), False),
        (migrations.RunPython(read_books), True),
        (migrations.RunPython(delete_books), False),
        (migrations.RunPython(run_sql), False),
        (migrations.AlterField("Book", "n", IntegerField()), True),
        (migrations.AlterField("Book", "n", IntegerField(unique=True)), False),
        (migrations.AlterField("Shelf", "n", IntegerField(db_column="size")), False),
        (migrations.AlterModelTable("Shelf", "shelves"), False),
        (migrations.RenameField("Shelf", "n", "size"), False),
        (migrations.RemoveIndex("Book", "by_n"), True),
        (migrations.AddField("Shelf", "n", IntegerField()), True),
        (migrations.AddField("Shelf", "size", IntegerField()), False),
        (
            migrations.CreateModel("Tag", [("books", ManyToManyField("shop.Book"))]),
            True,
        ),
    ],
)
def test_only_what_cannot_need_a_drop_by_sql_overtakes_it(
    later: Operation, expected: bool
) -> None:
    assert may_overtake(later, DROP_SIZE) is expected
    assert not may_overtake(later, OwnSQL(DROP_SIZE.sql))


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (migrations.AlterModelOptions("Book", {"managed": False}), False),
        (migrations.AlterModelOptions("Shelf", {"managed": False}), True),
        (migrations.AlterModelOptions("Book", {"ordering": ["n"]}), True),
        (migrations.DeleteModel("Shelf"), False),
        (migrations.AddField("Shelf", "size", IntegerField()), True),
        (migrations.AddField("Book", "size", IntegerField()), False),
    ],
)
def test_removal_is_overtaken_only_if_it_still_works_afterwards(
    later: Operation, expected: bool
) -> None:
    assert may_overtake(later, REMOVE_SIZE) is expected


def test_validation_is_overtaken_unless_its_constraint_is_concerned() -> None:
    validation = ValidateConstraint("Book", "positive")
    assert may_overtake(migrations.RemoveConstraint("Book", "other"), validation)
    assert not may_overtake(migrations.RemoveConstraint("Book", "positive"), validation)
    assert not may_overtake(UPDATE, CreateExtension("hstore"))


@pytest.mark.parametrize(
    ("constraint", "earlier", "expected"),
    [
        (migrations.AddConstraint("Tag", ONE_N), UPDATE, True),
        (migrations.AlterUniqueTogether("Tag", {("n", "id")}), UPDATE, True),
        (migrations.AddConstraint("Book", ONE_N), UPDATE, False),
        (OwnConstraint("Tag", ONE_N), UPDATE, False),
        (
            migrations.AddConstraint("Tag", ONE_N),
            migrations.RunSQL("DROP INDEX one_n"),
            False,
        ),
    ],
)
def test_constraint_overtakes_sql_together_with_its_new_table(
    constraint: Operation, earlier: Operation, expected: bool
) -> None:
    later = analyze([migrations.CreateModel("Tag", []), constraint], "shop")
    assert can_swap(later, analyze([earlier], "shop")) is expected
