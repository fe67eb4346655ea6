"""A table whose model exists in the state only keeps its constraints in a rollback."""

from __future__ import annotations

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.models import CASCADE, BigAutoField, ForeignKey, ManyToManyField

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, execute

REFUSAL = 'Nothing was changed.\n.* Run "migrate shop 0003_step" first'


@pytest.fixture
def original(books: Books) -> list[str]:
    """The schema in which books have tags, with a join table that Django creates."""
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.CreateModel("Tag", [("id", BigAutoField(primary_key=True))]),
        migrations.AddField("Book", "tags", ManyToManyField("shop.Tag")),
    )
    migrate()
    return schema()


def add_through_model(books: Books, table: str = "shop_book_tags") -> None:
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
    books.add(migrations.SeparateDatabaseAndState(renames, [create, alter]))


def remove_key(books: Books) -> None:
    books.add(migrations.AlterUniqueTogether("Link", set()))
    books.add(migrations.RemoveField("Link", "tag"))


def assert_rollback_is_refused() -> None:
    before = schema(), applied()
    with pytest.raises(CommandError, match=REFUSAL):
        migrate("--rollback-to", old_release())
    assert (schema(), applied()) == before


@pytest.mark.parametrize(
    ("commands", "has_first_stage"),
    [([[]], False), ([["--pre-deploy"]], False), ([["--pre-deploy"], []], True)],
    ids=["one-stage", "pre-deployed", "rolled-back-in-two-stages"],
)
def test_rollback_is_refused_until_the_keys_of_a_join_table_are_restored(
    books: Books, original: list[str], commands: list[list[str]], has_first_stage: bool
) -> None:
    add_through_model(books)
    remove_key(books)
    for arguments in commands:
        migrate(*arguments)
    if has_first_stage:
        migrate("--pre-deploy", "--rollback-to", old_release())
    assert_rollback_is_refused()
    migrate("shop", "0003_step")
    migrate("--rollback-to", old_release())
    assert applied() == ["0001", "0002"]
    assert schema() == original


def test_rollback_is_refused_for_a_renamed_join_table(
    books: Books, original: list[str]
) -> None:
    add_through_model(books, table="shop_link")
    remove_key(books)
    migrate()
    assert_rollback_is_refused()


def test_rollback_is_refused_while_rows_violate_a_restored_key(
    books: Books, original: list[str]
) -> None:
    add_through_model(books)
    remove_key(books)
    migrate()
    execute("INSERT INTO shop_book_tags (book_id) VALUES (1)")
    assert "tag_id" in migrate("shop", "0003_step")
    assert_rollback_is_refused()
    execute("DELETE FROM shop_book_tags")
    migrate("shop", "0003_step")
    migrate("--rollback-to", old_release())
    assert schema() == original


def move_books(books: Books) -> None:
    fields = [("id", BigAutoField(primary_key=True)), ("title", char())]
    create = migrations.CreateModel("Volume", fields, {"db_table": "shop_book"})
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.DeleteModel("Book")]
        )
    )
    books.add(migrations.SeparateDatabaseAndState(state_operations=[create]))


def test_rollback_is_refused_until_a_moved_model_is_restored(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    original = schema()
    move_books(books)
    books.add(migrations.AlterModelOptions("Volume", {"ordering": ["id"]}))
    books.add(migrations.RemoveField("Volume", "title"))
    migrate()
    assert_rollback_is_refused()
    migrate("shop", "0003_step")
    migrate("--rollback-to", old_release())
    assert schema() == original


def test_through_model_with_a_new_field_is_rolled_back_at_once(
    books: Books, original: list[str]
) -> None:
    add_through_model(books)
    books.add(migrations.AddField("Link", "note", char(default="")))
    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())
    assert schema() == original


def test_join_table_that_is_dropped_needs_no_keys(
    books: Books, original: list[str]
) -> None:
    add_through_model(books)
    remove_key(books)
    migrate()
    migrate("shop", "0001_step")
    assert applied() == ["0001"]


def test_moved_table_that_is_dropped_needs_no_restoring(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    move_books(books)
    books.add(migrations.RemoveField("Volume", "title"))
    migrate()
    migrate("shop", "zero")
    assert applied() == []


def test_temporary_change_of_another_table_stops_no_rollback(
    books: Books, original: list[str]
) -> None:
    add_through_model(books)
    books.add(migrations.RemoveField("Book", "title"))
    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())
    assert schema() == original
