"""The limits in ``docs/limits.rst``, and the losses that users accept, are real."""

import secrets
from contextlib import closing, suppress
from typing import Any

import pytest
from django.db import OperationalError, connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.models import IntegerField, Q

from syzygy import Stage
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
    acceptance = {} if is_unique else {"ignore": "shared-default"}
    books.add(migrations.AddField("Book", "token", field), **acceptance)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('a'), ('b'), ('c')")
    migrate()

    assert len(set(column("token"))) == distinct_tokens


@only_postgresql
def test_old_release_truncates_the_items_of_a_widened_array(books: Books) -> None:
    from django.contrib.postgres.fields import ArrayField

    books.deploy(tags=ArrayField(char(3)))
    widening = migrations.AlterField("Book", "tags", ArrayField(char(10)))
    books.add(widening, ignore="longer-array-items")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, tags) VALUES ('a', '{abcdefgh}')")

    old_state = MigrationLoader(None).project_state(("shop", "0001_step"))
    old_model: Any = old_state.apps.get_model("shop", "Book")
    book = old_model.objects.get()
    book.save(update_fields=["title"])
    assert column("tags") == [["abcdefgh"]]

    book.save()
    assert column("tags") == [["abc"]]


def rename_first_book_unless_locked(*arguments: Any) -> None:
    """Set the first title to "client" from another connection, unless it's locked."""
    client = connection.copy()
    with closing(client), client.cursor() as cursor, suppress(OperationalError):
        cursor.execute("SELECT id FROM shop_book WHERE id = 1 FOR UPDATE NOWAIT")
        cursor.execute("UPDATE shop_book SET title = 'client' WHERE id = 1")


def repair_all_then_let_client_write(apps: Any, editor: Any) -> None:
    """Set negative page counts to 0, and then let a client try to write."""
    apps.get_model("shop", "Book").objects.filter(pages__lt=0).update(pages=0)
    rename_first_book_unless_locked()


def repair_row_and_let_client_write(book: Any) -> int:
    """Return 0. Once the first batch is done, also let a client try to write."""
    if book.pk > batches.SMALLEST_BATCH:
        rename_first_book_unless_locked()
    return 0


@only_servers
def test_atomic_data_migration_keeps_rows_locked(books: Books) -> None:
    """After the UPDATE, a client tries to rename the first book but finds it locked."""
    books.deploy(*["'a', -1"] * (batches.SMALLEST_BATCH + 1), pages=IntegerField())
    books.add(
        migrations.RunPython(repair_all_then_let_client_write), stage=Stage.POST_DEPLOY
    )

    migrate("--pre-deploy")
    migrate()

    assert set(column("pages")) == {0}
    assert column("title")[0] == "a"


@only_servers
def test_backfill_releases_the_rows_of_earlier_batches(books: Books) -> None:
    """During the second batch, a client renames the first book to "client"."""
    books.deploy(*["'a', -1"] * (batches.SMALLEST_BATCH + 1), pages=IntegerField())
    backfill = Backfill(
        "Book", "pages", from_row=repair_row_and_let_client_write, where=Q(pages__lt=0)
    )
    books.add(backfill, atomic=False)

    migrate("--pre-deploy")
    migrate()

    assert set(column("pages")) == {0}
    assert column("title")[0] == "client"
