"""A rollback restores foreign keys, and warns about rows left without a value."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import CASCADE, BigIntegerField, IntegerField, OneToOneField

from syzygy import Stage
from syzygy.operations import AlterField
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import find_queries, find_warnings
from tests.support.relations import create, link_to
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute, query


def deploy_book_on_shelf_1(books: Books, field: Any, *, has_rows: bool = True) -> None:
    """Deploy ``Book.shelf`` in 0002, with shelves 1 and 2 and a book on shelf 1."""
    books.deploy()
    books.add(create("Shelf"), migrations.AddField("Book", "shelf", field))
    migrate()
    execute("INSERT INTO shop_shelf (id) VALUES (1), (2)")
    if has_rows:
        execute("INSERT INTO shop_book (title, shelf_id) VALUES ('a', 1)")


def find_ids_in_empty_key_warnings(output: str) -> list[tuple[Any, ...]]:
    """Run the queries in the warnings about empty foreign keys, and return the rows."""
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
def test_rollback_restores_a_required_key_as_null_with_a_warning(
    books: Books, field: Any
) -> None:
    """The warning's query finds book 1 until someone gives that book a shelf."""
    deploy_book_on_shelf_1(books, field)
    before = schema()
    books.add(migrations.RemoveField("Book", "shelf"))
    assert not find_ids_in_empty_key_warnings(migrate("--pre-deploy") + migrate())
    target = ["--rollback-to", old_release()]

    output = migrate("--pre-deploy", *target, "-v0")

    assert find_ids_in_empty_key_warnings(output) == [(1,)]
    assert find_ids_in_empty_key_warnings(migrate("--pre-deploy", *target)) == [(1,)]
    assert column("shelf_id") == [None]

    execute("UPDATE shop_book SET shelf_id = 1")
    output = migrate("--pre-deploy", *target) + migrate(*target)

    assert not find_ids_in_empty_key_warnings(output)
    assert column("shelf_id") == [1]
    assert schema() == before


@pytest.mark.parametrize(
    "field",
    [
        link_to("Shelf"),
        link_to("Shelf", default=2),
        OneToOneField("shop.Shelf", CASCADE),
    ],
    ids=["plain", "default", "one-to-one"],
)
def test_rollback_of_one_app_restores_a_required_key_as_null_with_a_warning(
    books: Books, field: Any
) -> None:
    """The warning's query finds book 1 until someone gives that book a shelf."""
    deploy_book_on_shelf_1(books, field)
    before = schema()
    books.add(migrations.RemoveField("Book", "shelf"))
    assert not find_ids_in_empty_key_warnings(migrate("--pre-deploy") + migrate())
    target = ["shop", "0002"]

    output = migrate("--pre-deploy", *target, "-v0")

    assert find_ids_in_empty_key_warnings(output) == [(1,)]
    assert column("shelf_id") == [None]

    execute("UPDATE shop_book SET shelf_id = 1")
    output = migrate("--pre-deploy", *target) + migrate(*target)

    assert not find_ids_in_empty_key_warnings(output)
    assert column("shelf_id") == [1]
    assert schema() == before


@pytest.mark.parametrize(
    ("field", "shelf_id", "warns"),
    [(link_to("Shelf"), None, True), (link_to("Shelf", default=2), 2, False)],
    ids=["plain", "default"],
)
def test_second_command_fills_the_key_only_if_it_has_a_default(
    books: Books, field: Any, shelf_id: int | None, warns: bool
) -> None:
    """``Book.shelf`` is a required foreign key that's dropped and then rolled back.

    The book was on shelf 1. It gets the default shelf if there is one. Otherwise, it
    stays NULL, and the command fails because it couldn't restore NOT NULL.
    """
    deploy_book_on_shelf_1(books, field)
    books.add(migrations.RemoveField("Book", "shelf"))
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())

    output = run("migrate", "--rollback-to", old_release(), status=int(warns))

    assert ("Couldn't restore" in output) == warns
    assert column("shelf_id") == [shelf_id]


@pytest.mark.parametrize("stage", [Stage.POST_DEPLOY, Stage.PRE_DEPLOY])
def test_no_warning_if_reverse_sql_fills_the_key(books: Books, stage: Stage) -> None:
    """The rollback restores the dropped key empty, but then sets it to shelf 1.

    There's no book left for a warning about empty foreign keys to find.
    """
    deploy_book_on_shelf_1(books, link_to("Shelf"))
    books.add(
        migrations.RunSQL("", reverse_sql="UPDATE shop_book SET shelf_id = 1"),
        stage=stage,
    )
    books.add(migrations.RemoveField("Book", "shelf"))
    roll_out()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert column("shelf_id") == [1]
    assert not find_ids_in_empty_key_warnings(output)


def test_warning_if_reverse_sql_does_not_fill_the_key(books: Books) -> None:
    """The rollback restores the required key as NULL, and the SQL leaves it so.

    The warning includes a query, which finds that book.
    """
    deploy_book_on_shelf_1(books, link_to("Shelf"))
    books.add(
        migrations.RunSQL("", reverse_sql="UPDATE shop_book SET title = 'a'"),
        stage=Stage.POST_DEPLOY,
    )
    books.add(migrations.RemoveField("Book", "shelf"))
    roll_out()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert column("shelf_id") == [None]
    assert find_ids_in_empty_key_warnings(output)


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
    """``field`` is ``Book.shelf``, which is dropped and restored by the rollback.

    The warning is only for required foreign keys that come back as NULL in some row.
    """
    deploy_book_on_shelf_1(books, field, has_rows=has_rows)
    books.add(migrations.RemoveField("Book", "shelf"))
    roll_out()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert not find_ids_in_empty_key_warnings(output)


def test_no_warning_about_a_key_that_only_the_new_release_has(books: Books) -> None:
    """The old release inserts a book without a ``home``, a field it doesn't have."""
    deploy_book_on_shelf_1(books, link_to("Shelf"))
    books.add(
        migrations.AddField(
            "Book", "home", link_to("Shelf", null=True, related_name="+")
        )
    )
    books.add(
        migrations.RunSQL("UPDATE shop_book SET home_id = 1", ""),
        stage=Stage.POST_DEPLOY,
    )
    books.add(migrations.AlterField("Book", "home", link_to("Shelf", related_name="+")))
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, shelf_id) VALUES ('old', 1)")

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert not find_ids_in_empty_key_warnings(output)


class RouterWithoutBook:
    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return hints.get("model_name") != "book"


def test_no_warning_about_a_table_in_another_database(
    books: Books, settings: Any
) -> None:
    """The router keeps ``shop_book`` out of this database, so it can't be queried."""
    settings.DATABASE_ROUTERS = [RouterWithoutBook()]
    deploy_book_on_shelf_1(books, link_to("Shelf"), has_rows=False)
    books.add(migrations.RemoveField("Book", "shelf"))
    roll_out()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert not find_warnings(output)


@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.AlterField(
                "Book",
                "shelf",
                link_to("Shelf", null=True, db_column="shelf_id", db_constraint=False),
            )
        ],
        [
            AlterField(
                "Book",
                "shelf",
                BigIntegerField(null=True, db_column="shelf_id"),
                stage=Stage.PRE_DEPLOY,
            )
        ],
        [
            AlterField(
                "Book",
                "shelf",
                BigIntegerField(null=True, db_column="shelf_id"),
                stage=Stage.PRE_DEPLOY,
            ),
            migrations.RenameField("Book", "shelf", "shelf_id"),
            migrations.AlterField("Book", "shelf_id", BigIntegerField(null=True)),
        ],
    ],
    ids=["db_constraint", "integer", "renamed-integer"],
)
def test_orphans_fail_the_rollback_of_a_key_that_lost_its_constraint(
    books: Books, operations: list[Any]
) -> None:
    """The new release drops the key's constraint, and the book's shelf is deleted.

    The second command can't restore the constraint until the book's key is cleared.
    """
    deploy_book_on_shelf_1(books, link_to("Shelf", null=True, db_column="shelf_id"))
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
