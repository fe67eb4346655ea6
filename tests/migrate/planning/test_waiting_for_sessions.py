"""Without pg_stat_statements, ``migrate`` goes by what each session last ran."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import migrations

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import other_session
from tests.support.marks import only_postgresql
from tests.support.sql import column

pytestmark = only_postgresql

type Repeat = Callable[[str], Any]


@pytest.fixture
def repeat(books: Books) -> Iterator[Repeat]:
    """Postpone the removal of ``note``, and provide a client that stays connected.

    The client runs the given SQL at once, and again whenever ``migrate`` sleeps.
    """
    books.deploy("'Emma', 'a', 'b'", note=char(null=True), notes=char(null=True))
    books.add(migrations.RemoveField("Book", "note"))
    migrate("--pre-deploy")
    # On a loaded machine, the first query has to count as recent for long enough.
    books.monkeypatch.setattr("syzygy.migrate.planning.waiting.QUIET_SECONDS", 600)
    with other_session() as client:

        def start(sql: str) -> None:
            client(sql)
            books.monkeypatch.setattr("time.sleep", lambda seconds: client(sql))

        yield start


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT note FROM shop_book WHERE title = 'hunter2'",
        "SELECT note, pg_advisory_lock(1) FROM shop_book AS advisory",
        f'SELECT "shop_book"."note", {"1, " * 400} 1 FROM shop_book',
    ],
    ids=["query", "advisory-lock", "cut-off"],
)
def test_column_stays_while_a_connected_client_reads_it(
    repeat: Repeat, sql: str
) -> None:
    repeat(sql)

    with refused_with("still-in-use") as refusal:
        migrate("--wait", "0.5")

    assert "shop_book.note is still in use: SELECT " in str(refusal.value)
    assert "hunter2" not in str(refusal.value)
    assert column("note") == ["a"]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT notes FROM shop_book WHERE title = 'note'",
        'SELECT "shop_book"."note'.rjust(1023) + 's" FROM shop_book',
        "SELECT 1",
    ],
    ids=["literal", "cut-off-name", "no-table"],
)
def test_column_is_dropped_after_watching_other_queries(
    books: Books, repeat: Repeat, sql: str
) -> None:
    """The server only keeps a query's first 1,023 bytes."""
    repeat(sql)

    assert "Waiting for clients" in migrate("--wait", "0.1")
    assert "note" not in books.column_names()


@pytest.mark.usefixtures("repeat")
def test_there_is_no_wait_if_no_client_is_active() -> None:
    assert "Waiting for clients" not in migrate()
