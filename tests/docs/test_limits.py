"""The warnings in ``docs/limits.rst`` describe what really happens."""

from __future__ import annotations

import secrets
from contextlib import closing, suppress
from typing import Any

import pytest
from django.db import OperationalError, connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.models import IntegerField, Q

from syzygy.database.rows import batches
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.marks import only_postgresql, only_servers
from tests.support.sql import column, execute


@pytest.mark.parametrize(("is_unique", "distinct_tokens"), [(False, 1), (True, 3)])
def test_rows_of_the_old_release_share_a_callable_default_unless_it_is_unique(
    books: Books, is_unique: bool, distinct_tokens: int
) -> None:
    books.deploy()
    field = char(64, default=secrets.token_hex, unique=is_unique)
    books.add(migrations.AddField("Book", "token", field))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('a'), ('b'), ('c')")
    migrate()
    assert len(set(column("token"))) == distinct_tokens


@only_postgresql
def test_old_release_truncates_the_items_of_a_widened_array(books: Books) -> None:
    from django.contrib.postgres.fields import ArrayField

    books.deploy(tags=ArrayField(char(3)))
    books.add(migrations.AlterField("Book", "tags", ArrayField(char(10))))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, tags) VALUES ('a', '{abcdefgh}')")

    old_state = MigrationLoader(None).project_state(("shop", "0001_step"))
    old_model: Any = old_state.apps.get_model("shop", "Book")
    book = old_model.objects.get()
    book.save(update_fields=["title"])
    assert column("tags") == [["abcdefgh"]]
    book.save()
    assert column("tags") == [["abc"]]


def write_to_first_book(*arguments: Any) -> None:
    """Rename a book as a client that gives up if the row is locked."""
    client = connection.copy()
    with closing(client), client.cursor() as cursor, suppress(OperationalError):
        cursor.execute("SELECT id FROM shop_book WHERE id = 1 FOR UPDATE NOWAIT")
        cursor.execute("UPDATE shop_book SET title = 'client' WHERE id = 1")


def repair_and_wait(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.filter(pages__lt=0).update(pages=0)
    write_to_first_book()


def repair_row(book: Any) -> int:
    if book.pk > batches.SMALLEST_BATCH:
        write_to_first_book()
    return 0


@only_servers
@pytest.mark.parametrize("is_backfill", [False, True])
def test_atomic_data_migration_keeps_rows_locked_but_a_backfill_does_not(
    books: Books, is_backfill: bool
) -> None:
    books.deploy(*["'a', -1"] * (batches.SMALLEST_BATCH + 1), pages=IntegerField())
    if is_backfill:
        where = Q(pages__lt=0)
        books.add(
            Backfill("Book", "pages", from_row=repair_row, where=where), atomic=False
        )
    else:
        books.add(migrations.RunPython(repair_and_wait), stage="post_deploy")
    migrate("--pre-deploy")
    migrate()
    assert set(column("pages")) == {0}
    assert column("title")[0] == ("client" if is_backfill else "a")
