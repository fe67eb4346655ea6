"""What a rollback does to foreign keys, and what it says about their rows."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import CASCADE, BigIntegerField, IntegerField, OneToOneField

from syzygy import Stage
from syzygy.operations import AlterField
from tests.support.books import Books
from tests.support.commands import migrate, roll_out
from tests.support.diagnostics import find_queries, find_warnings
from tests.support.relations import create, link_to
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute, query

REMOVE = migrations.RemoveField("Book", "shelf")
REFILL = migrations.RunSQL("", "UPDATE shop_book SET shelf_id = 1")
UNRELATED = migrations.RunSQL("", "UPDATE shop_book SET title = 'a'")


def deploy_key(books: Books, field: Any, *, has_rows: bool = True) -> None:
    books.deploy()
    books.add(create("Shelf"), migrations.AddField("Book", "shelf", field))
    migrate()
    execute("INSERT INTO shop_shelf (id) VALUES (1), (2)")
    if has_rows:
        execute("INSERT INTO shop_book (title, shelf_id) VALUES ('a', 1)")


def find_empty_keys(output: str) -> list[tuple[Any, ...]]:
    """Return the rows that the queries in the warnings about foreign keys find."""
    warnings = [text for text in find_warnings(output) if "DoesNotExist" in text]
    queries = [sql for warning in warnings for sql in find_queries(warning)]
    assert len(queries) == len(warnings)
    assert all(" no value in " in warning for warning in warnings)
    rows = [query(sql) for sql in queries]
    assert all(rows)
    return [row for found in rows for row in found]


@pytest.mark.parametrize(
    "field",
    [
        link_to("Shelf"),
        link_to("Shelf", default=2),
        OneToOneField("shop.Shelf", CASCADE),
    ],
    ids=["plain", "default", "one-to-one"],
)
@pytest.mark.parametrize("by_app", [False, True], ids=["all", "app"])
def test_required_key_comes_back_as_null_with_a_warning(
    books: Books, field: Any, by_app: bool
) -> None:
    deploy_key(books, field)
    before = schema()
    books.add(REMOVE)
    assert not find_empty_keys(migrate("--pre-deploy") + migrate())
    target = ["shop", "0002"] if by_app else ["--rollback-to", old_release()]
    assert find_empty_keys(migrate("--pre-deploy", *target, "-v0")) == [(1,)]
    if not by_app:
        assert find_empty_keys(migrate("--pre-deploy", *target)) == [(1,)]
    assert column("shelf_id") == [None]

    execute("UPDATE shop_book SET shelf_id = 1")
    assert not find_empty_keys(migrate("--pre-deploy", *target) + migrate(*target))
    assert column("shelf_id") == [1]
    assert schema() == before


@pytest.mark.parametrize("options", [{}, {"default": 2}], ids=["plain", "default"])
def test_second_command_fills_the_key_only_if_it_has_a_default(
    books: Books, options: dict[str, int]
) -> None:
    deploy_key(books, link_to("Shelf", **options))
    books.add(REMOVE)
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    output = migrate("--rollback-to", old_release())
    assert ("Couldn't restore" in output) == (not options)
    assert column("shelf_id") == [options.get("default")]


@pytest.mark.parametrize(
    ("reverse", "stage", "is_empty"),
    [
        (REFILL, "post_deploy", False),
        (REFILL, "pre_deploy", False),
        (UNRELATED, "post_deploy", True),
    ],
)
def test_no_warning_only_if_a_reverse_has_filled_the_key(
    books: Books, reverse: migrations.RunSQL, stage: str, is_empty: bool
) -> None:
    deploy_key(books, link_to("Shelf"))
    books.add(reverse, stage=stage)
    books.add(REMOVE)
    roll_out()
    output = migrate("--pre-deploy", "--rollback-to", old_release())
    assert column("shelf_id") == [None if is_empty else 1]
    assert bool(find_empty_keys(output)) == is_empty


@pytest.mark.parametrize(
    ("field", "has_rows"),
    [
        (link_to("Shelf"), False),
        (link_to("Shelf", null=True), True),
        (link_to("Shelf", db_default=2), True),
        (IntegerField(unique=True, db_column="shelf_id"), True),
    ],
    ids=["empty-table", "optional", "db_default", "not-a-key"],
)
def test_no_warning_if_the_old_release_finds_no_empty_key(
    books: Books, field: Any, has_rows: bool
) -> None:
    deploy_key(books, field, has_rows=has_rows)
    books.add(REMOVE)
    roll_out()
    assert not find_empty_keys(migrate("--pre-deploy", "--rollback-to", old_release()))


def test_no_warning_about_a_key_that_only_the_new_release_has(books: Books) -> None:
    deploy_key(books, link_to("Shelf"))
    books.add(
        migrations.AddField(
            "Book", "home", link_to("Shelf", null=True, related_name="+")
        )
    )
    books.add(
        migrations.RunSQL("UPDATE shop_book SET home_id = 1", ""), stage="post_deploy"
    )
    books.add(migrations.AlterField("Book", "home", link_to("Shelf", related_name="+")))
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, shelf_id) VALUES ('old', 1)")
    assert not find_empty_keys(migrate("--pre-deploy", "--rollback-to", old_release()))


class Router:
    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return hints.get("model_name") != "book"


def test_no_warning_about_a_table_in_another_database(
    books: Books, settings: Any
) -> None:
    settings.DATABASE_ROUTERS = [Router()]
    deploy_key(books, link_to("Shelf"), has_rows=False)
    books.add(REMOVE)
    roll_out()
    assert not find_warnings(migrate("--pre-deploy", "--rollback-to", old_release()))


NUMBER = BigIntegerField(null=True, db_column="shelf_id")
TO_NUMBER = AlterField("Book", "shelf", NUMBER, stage=Stage.PRE_DEPLOY)
UNCONSTRAINED = link_to("Shelf", null=True, db_column="shelf_id", db_constraint=False)


@pytest.mark.parametrize(
    "operations",
    [
        [migrations.AlterField("Book", "shelf", UNCONSTRAINED)],
        [TO_NUMBER],
        [
            TO_NUMBER,
            migrations.RenameField("Book", "shelf", "shelf_id"),
            migrations.AlterField("Book", "shelf_id", BigIntegerField(null=True)),
        ],
    ],
    ids=["db_constraint", "integer", "renamed-integer"],
)
def test_orphans_fail_the_rollback_of_a_key_that_lost_its_constraint(
    books: Books, operations: list[Any]
) -> None:
    deploy_key(books, link_to("Shelf", null=True, db_column="shelf_id"))
    before = schema()
    books.add(*operations)
    roll_out()
    execute("DELETE FROM shop_shelf WHERE id = 1")
    migrate("--pre-deploy", "--rollback-to", old_release())
    with pytest.raises(CommandError, match=r"(?i)foreign key") as error:
        migrate("--rollback-to", old_release())
    assert "Can't yet count" not in str(error.value)

    execute("UPDATE shop_book SET shelf_id = NULL")
    migrate("--rollback-to", old_release())
    assert schema() == before
    assert column("title") == ["a"]
