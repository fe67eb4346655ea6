"""Rolling back a model that took over an existing table restores its constraints."""

import re
from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.models import CASCADE, BigAutoField, ForeignKey, ManyToManyField

from tests.support.books import Books
from tests.support.commands import migrate, migrate_unrestored
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, execute, query


def deploy_books_with_tags(books: Books) -> None:
    """Deploy a book, and a "tags" field whose join table Django creates (0002)."""
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.CreateModel("Tag", [("id", BigAutoField(primary_key=True))]),
        migrations.AddField("Book", "tags", ManyToManyField("shop.Tag")),
    )
    migrate()


def take_over_join_table_with_link_model(
    books: Books, *operations: Operation, name: str, table: str = "shop_book_tags"
) -> None:
    """Write a migration in which a ``Link`` model takes over the join table.

    Any ``operations`` follow in the same file.
    """
    create = migrations.CreateModel(
        "Link",
        [
            ("id", BigAutoField(primary_key=True)),
            ("book", ForeignKey("shop.Book", CASCADE)),
            ("tag", ForeignKey("shop.Tag", CASCADE)),
        ],
        {"db_table": table, "unique_together": {("book", "tag")}},
    )
    alter = migrations.AlterField(
        "Book", "tags", ManyToManyField("shop.Tag", through="shop.Link")
    )
    renames: list[Operation] = []
    if table != "shop_book_tags":
        rename = migrations.RunSQL(
            f"ALTER TABLE shop_book_tags RENAME TO {table}",
            f"ALTER TABLE {table} RENAME TO shop_book_tags",
        )
        renames.append(rename)
    take_over = migrations.SeparateDatabaseAndState(renames, [create, alter])
    books.add(take_over, *operations, name=name)


def assert_rollback_is_refused(code: str, *, advice: str) -> None:
    """Assert that rolling back to the old release fails without changing anything."""
    before = schema(), applied()
    with refused_with(code) as refusal:
        migrate("--rollback-to", old_release())
    assert re.search(f"Nothing was changed.\n.* {advice}", str(refusal.value))
    assert (schema(), applied()) == before


@pytest.mark.parametrize(
    ("deploy_commands", "is_rollback_begun"),
    [([[]], False), ([["--pre-deploy"]], False), ([["--pre-deploy"], []], True)],
    ids=["one-stage", "pre-deployed", "rolled-back-in-two-stages"],
)
def test_rollback_is_refused_until_the_keys_of_a_join_table_are_restored(
    books: Books, deploy_commands: list[list[str]], is_rollback_begun: bool
) -> None:
    deploy_books_with_tags(books)
    original = schema()
    take_over_join_table_with_link_model(books, name="link")
    books.add(migrations.AlterUniqueTogether("Link", set()))
    books.add(migrations.RemoveField("Link", "tag"))

    for arguments in deploy_commands:
        migrate(*arguments)
    if is_rollback_begun:
        migrate("--pre-deploy", "--rollback-to", old_release())
    assert_rollback_is_refused(
        "relaxed-table", advice='Run "migrate shop 0003_link" first'
    )

    migrate("shop", "0003_link")
    migrate("--rollback-to", old_release())
    assert applied() == ["0001", "0002"]
    assert schema() == original


def test_rollback_is_refused_if_noop_sql_takes_over_the_table(books: Books) -> None:
    deploy_books_with_tags(books)
    original = schema()
    fields: Any = [
        ("id", BigAutoField(primary_key=True)),
        ("book", ForeignKey("shop.Book", CASCADE)),
        ("tag", ForeignKey("shop.Tag", CASCADE)),
    ]
    options = {"db_table": "shop_book_tags", "unique_together": {("book", "tag")}}
    tags: Any = ManyToManyField("shop.Tag", through="shop.Link")
    take_over = [
        migrations.CreateModel("Link", fields, options),
        migrations.AlterField("Book", "tags", tags),
    ]
    books.add(migrations.RunSQL("", "", state_operations=take_over), name="link")
    books.add(migrations.AlterUniqueTogether("Link", set()))
    books.add(migrations.RemoveField("Link", "tag"))
    migrate()

    assert_rollback_is_refused(
        "relaxed-table", advice='Run "migrate shop 0003_link" first'
    )

    migrate("shop", "0003_link")
    migrate("--rollback-to", old_release())
    assert schema() == original


def test_rollback_is_refused_for_a_renamed_join_table(books: Books) -> None:
    deploy_books_with_tags(books)
    take_over_join_table_with_link_model(books, name="link", table="shop_link")
    books.add(migrations.AlterUniqueTogether("Link", set()))
    books.add(migrations.RemoveField("Link", "tag"))

    migrate()

    assert_rollback_is_refused(
        "relaxed-table", advice='Run "migrate shop 0003_link" first'
    )


def test_rollback_is_refused_while_rows_violate_a_restored_key(books: Books) -> None:
    deploy_books_with_tags(books)
    original = schema()
    take_over_join_table_with_link_model(books, name="link")
    books.add(migrations.AlterUniqueTogether("Link", set()))
    books.add(migrations.RemoveField("Link", "tag"))
    migrate()
    execute("INSERT INTO shop_book_tags (book_id) VALUES (1)")
    assert "tag_id" in migrate_unrestored("shop", "0003_link")
    assert_rollback_is_refused(
        "relaxed-table", advice='Run "migrate shop 0003_link" first'
    )

    execute("DELETE FROM shop_book_tags")
    migrate("shop", "0003_link")
    migrate("--rollback-to", old_release())
    assert schema() == original


def take_over_book_table_with_volume_model(books: Books, name: str) -> None:
    """Write 0002 and 0003, in which ``Volume`` takes over the table of ``Book``."""
    fields = [("id", BigAutoField(primary_key=True)), ("title", char())]
    create = migrations.CreateModel("Volume", fields, {"db_table": "shop_book"})
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.DeleteModel("Book")]
        )
    )
    books.add(migrations.SeparateDatabaseAndState(state_operations=[create]), name=name)


def test_rollback_is_refused_until_a_moved_model_is_restored(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    original = schema()
    take_over_book_table_with_volume_model(books, name="volume")
    books.add(migrations.AlterModelOptions("Volume", {"ordering": ["id"]}))
    books.add(migrations.RemoveField("Volume", "title"))

    migrate()
    assert_rollback_is_refused(
        "relaxed-table", advice='Run "migrate shop 0003_volume" first'
    )

    migrate("shop", "0003_volume")
    migrate("--rollback-to", old_release())
    assert schema() == original


def test_through_model_with_a_new_field_is_rolled_back_at_once(books: Books) -> None:
    deploy_books_with_tags(books)
    original = schema()
    take_over_join_table_with_link_model(books, name="link")
    books.add(migrations.AddField("Link", "note", char(default="")))

    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())

    assert schema() == original


@pytest.mark.parametrize(
    "deploy_commands",
    [[["--pre-deploy"]], [["--pre-deploy"], []]],
    ids=["pre-deployed", "deployed"],
)
def test_through_model_that_gains_a_field_in_the_same_file_is_rolled_back(
    books: Books, deploy_commands: list[list[str]]
) -> None:
    deploy_books_with_tags(books)
    execute("INSERT INTO shop_tag (id) VALUES (1)")
    original = schema()
    add_note = migrations.AddField("Link", "note", char(default=""))
    take_over_join_table_with_link_model(books, add_note, name="link")
    for arguments in deploy_commands:
        migrate(*arguments)

    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book_tags (book_id, tag_id) VALUES (1, 1)")
    migrate("--rollback-to", old_release())

    assert schema() == original
    assert query("SELECT book_id, tag_id FROM shop_book_tags") == [(1, 1)]
    assert "temporary" not in migrate("--status")


def test_field_that_came_with_a_through_model_needs_no_restoring(books: Books) -> None:
    """Unapplying 0004 leaves "note" relaxed, but unapplying 0003 then drops it."""
    deploy_books_with_tags(books)
    original = schema()
    add_note = migrations.AddField("Link", "note", char(default=""))
    take_over_join_table_with_link_model(books, add_note, name="link")
    books.add(migrations.AlterField("Link", "note", char(null=True)))
    migrate()

    migrate("--rollback-to", old_release())

    assert schema() == original
    assert "temporary" not in migrate("--status")


def test_new_field_does_not_hide_a_relaxed_key_of_the_join_table(books: Books) -> None:
    deploy_books_with_tags(books)
    add_note = migrations.AddField("Link", "note", char(default=""))
    take_over_join_table_with_link_model(books, add_note, name="link")
    books.add(migrations.AlterUniqueTogether("Link", set()))

    migrate()

    assert_rollback_is_refused(
        "relaxed-table", advice='Run "migrate shop 0003_link" first'
    )


def test_join_table_that_is_dropped_needs_no_keys(books: Books) -> None:
    deploy_books_with_tags(books)
    take_over_join_table_with_link_model(books, name="link")
    books.add(migrations.AlterUniqueTogether("Link", set()))
    books.add(migrations.RemoveField("Link", "tag"))

    migrate()
    migrate("shop", "0001_step")

    assert applied() == ["0001"]


def test_moved_table_that_is_dropped_needs_no_restoring(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    take_over_book_table_with_volume_model(books, name="volume")
    books.add(migrations.RemoveField("Volume", "title"))

    migrate()
    migrate("shop", "zero")

    assert applied() == []


def test_temporary_change_of_another_table_stops_no_rollback(books: Books) -> None:
    deploy_books_with_tags(books)
    original = schema()
    take_over_join_table_with_link_model(books, name="link")
    books.add(migrations.RemoveField("Book", "title"))

    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())

    assert schema() == original
