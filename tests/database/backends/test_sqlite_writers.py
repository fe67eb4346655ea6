"""With Django's default options for SQLite, commands wait for a client that writes."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from threading import Timer
from typing import Any

import pytest
from django.db import connection, connections, migrations
from django.db.models import IntegerField

from syzygy.operations import Backfill
from tests.settings import VENDOR
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, read_status, roll_out
from tests.support.fields import char

pytestmark = pytest.mark.skipif(VENDOR != "sqlite", reason="It is about SQLite.")


@contextmanager
def client_briefly_locking_before_each_write() -> Iterator[None]:
    """Let a client take the write lock for a moment before each write, if it can."""
    name = connection.settings_dict["NAME"]
    client = sqlite3.connect(name, timeout=0, check_same_thread=False)

    def let_writer_in(execute: Any, sql: str, *arguments: Any) -> Any:
        if sql.lstrip().startswith(("SELECT", "PRAGMA")):
            return execute(sql, *arguments)
        try:
            client.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:  # The command has the lock.
            return execute(sql, *arguments)
        release = Timer(0.005, client.rollback)
        release.start()
        try:
            return execute(sql, *arguments)
        finally:
            release.join()

    with closing(client), connection.execute_wrapper(let_writer_in):
        yield


def count_letters(book: Any) -> int:
    return len(book.title)


@pytest.mark.parametrize("atomic", [True, False])
def test_each_command_waits_for_a_writer(books: Books, atomic: bool) -> None:
    """Deploying, rolling back and redeploying never fail with "database is locked"."""
    books.deploy(shelf=char(default="x"), code=char())
    books.insert(title="Emma", shelf="x", code="y")
    old_release = read_status()["release"]["name"]
    books.add(
        migrations.AddField("Book", "pages", IntegerField(default=1)), atomic=atomic
    )
    books.add(migrations.AddField("Book", "letters", IntegerField(null=True)))
    books.add(
        Backfill("Book", "letters", from_row=count_letters),
        atomic=False,
        ignore="copy-then-drop",
    )
    books.add(*rename_by_conversion("code", "isbn", char(default="")), atomic=atomic)
    books.add(migrations.RemoveField("Book", "shelf"), atomic=atomic)

    with client_briefly_locking_before_each_write():
        roll_out()
        migrate("--pre-deploy", "--rollback-to", old_release)
        migrate("--rollback-to", old_release)
        roll_out()

    books.assert_same_as_django()
    # The connection has Django's default transaction mode again.
    assert vars(connections["default"])["transaction_mode"] is None
