"""Who is said to hold a lock on MySQL and MariaDB, and when a statement is retried."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from django.db import connection, migrations
from django.db.models import IntegerField

from syzygy.database.backends.timeouts import LockNotGranted
from tests.support import ROOT
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import refer
from tests.support.interference import client, press_ctrl_c
from tests.support.logins import as_user
from tests.support.marks import is_mariadb, only_mysql
from tests.support.own_server import own_server
from tests.support.sql import applied, execute

pytestmark = only_mysql

REPORT = ("BEGIN", "SELECT * FROM shop_book")
LOCK_TABLES = ("LOCK TABLES shop_book READ",)
BYSTANDER = ("BEGIN", "SELECT * FROM django_migrations")
DISABLE = (
    "UPDATE performance_schema.setup_instruments SET enabled = 'NO' "
    "WHERE name = 'wait/lock/metadata/sql/mdl'"
)


@pytest.fixture(scope="module")
def _server(_databases: None) -> Iterator[None]:
    """On a shared server, the transactions of other tests would be candidates."""
    with own_server():
        yield


@pytest.fixture(autouse=True)
def _deployed(_server: None, books: Books) -> None:
    page = (ROOT / "docs" / "mysql.rst").read_text()
    [enable] = re.findall(r"UPDATE performance_schema[^;]*", page)
    execute(enable)
    books.deploy("'a'")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))


def get_id(session: Any) -> int:
    return int(session.db.connection.thread_id())


def give_up(seconds: float = 0) -> str:
    with (
        patch("syzygy.database.backends.timeouts.GIVE_UP_AFTER", seconds),
        pytest.raises(LockNotGranted) as error,
    ):
        migrate()
    return str(error.value)


@contextmanager
def at_third_poll(act: Callable[[], object]) -> Iterator[list[str]]:
    """Act while the command waits. Provide a list of its attempts and its polls."""
    # The module needs the driver.
    from django.db.backends.mysql.base import CursorWrapper as MySQLCursor

    django_execute = MySQLCursor.execute
    events = []

    def record(cursor: MySQLCursor, sql: str, params: Any = None) -> Any:
        if sql.startswith("ALTER TABLE `shop_book`"):
            events.append("attempt")
            assert events.count("attempt") <= 3
        return django_execute(cursor, sql, params)

    def sleep(seconds: float) -> None:
        events.append("poll")
        if events.count("poll") == 3:
            act()
        time.sleep(seconds)

    clock = SimpleNamespace(sleep=sleep, monotonic=time.monotonic)
    with (
        patch.object(MySQLCursor, "execute", record),
        patch("syzygy.database.backends.mysql.blockers.time", clock),
    ):
        yield events


@pytest.mark.parametrize("holding", [REPORT, LOCK_TABLES], ids=["report", "locked"])
@pytest.mark.parametrize("is_recorded", [True, False], ids=["holder", "candidates"])
def test_statement_is_retried_when_the_holder_ends_but_not_before(
    holding: tuple[str, ...], is_recorded: bool
) -> None:
    if not is_recorded:
        execute(DISABLE)
    with client(*BYSTANDER) as bystander, client(*holding) as holder:
        # BEGIN ends both a transaction and LOCK TABLES.
        with at_third_poll(lambda: holder.execute("BEGIN")) as events:
            output = migrate()
        if is_recorded:
            assert f"Process {get_id(holder)} holds a lock on shop_book" in output
            assert "open transactions" not in output
        else:
            _, candidates = output.split("one of these open transactions")
            assert f"process {get_id(bystander)} " in candidates
            assert holding == LOCK_TABLES or f"process {get_id(holder)} " in candidates
            assert "holds a lock on" not in output
    failures = ["attempt"] if is_recorded else ["attempt", "attempt"]
    assert events == [*failures, "poll", "poll", "poll", "attempt"]


@pytest.mark.parametrize("is_recorded", [True, False], ids=["holder", "candidates"])
def test_time_limit_ends_the_wait(is_recorded: bool) -> None:
    if not is_recorded:
        execute(DISABLE)
    with client(*REPORT) as holder:
        assert f"process {get_id(holder)} " in give_up(seconds=3).lower()


@pytest.mark.parametrize(
    ("is_old_here", "has_clients", "seconds"),
    [(True, True, 60), (True, False, 4), (False, True, 4)],
    ids=["busy", "no clients", "other database"],
)
def test_retry_is_early_unless_it_would_cause_deadlocks(
    is_old_here: bool, has_clients: bool, seconds: int
) -> None:
    execute(DISABLE)
    name = connection.settings_dict["NAME"]
    database = name if is_old_here else name.removesuffix("default") + "other"
    # InnoDB doesn't list a transaction that has read no row.
    holding = "BEGIN", "SELECT * FROM shop_book LIMIT 0"
    clock = SimpleNamespace(seconds=0)

    def sleep(_: float) -> None:
        if not clock.seconds:
            holder.execute("COMMIT")
            if has_clients:
                for statement in BYSTANDER:
                    busy.execute(statement)
        clock.seconds += 2
        time.sleep(0.15)  # InnoDB updates its list after a pause of 0.1 seconds.

    fast_time = SimpleNamespace(sleep=sleep, monotonic=lambda: clock.seconds)
    with (
        client(f"USE {database}", *BYSTANDER),
        client(*holding) as holder,
        client() as busy,
        patch("syzygy.database.backends.mysql.blockers.time", fast_time),
    ):
        migrate()
    assert clock.seconds == seconds


@pytest.mark.parametrize("is_recorded", [True, False], ids=["holder", "candidates"])
def test_binary_data_of_another_session_is_harmless(is_recorded: bool) -> None:
    if not is_recorded:
        execute(DISABLE)
    # As UTF-8, these bytes are a surrogate, which only the server accepts.
    sql: Any = b"UPDATE shop_book SET title = hex(_binary'\xed\xa0\x80')"
    with (
        ThreadPoolExecutor() as threads,
        client("BEGIN") as writer,
        client("BEGIN", "SELECT * FROM shop_book FOR UPDATE") as holder,
    ):
        written = threads.submit(writer.execute, sql)
        try:
            assert "process" in give_up().lower()
        finally:
            holder.execute("COMMIT")
            written.result()


def test_ctrl_c_ends_the_wait(books: Books) -> None:
    with client(*REPORT), at_third_poll(press_ctrl_c), pytest.raises(KeyboardInterrupt):
        migrate()
    migrate()
    books.assert_same_as_django()


def test_table_of_the_same_name_in_another_database_is_ignored() -> None:
    other = connection.settings_dict["NAME"].removesuffix("default") + "other"
    with client(f"USE {other}", *REPORT):
        time.sleep(1)  # The server measures ages in whole seconds.
        with client(*REPORT) as holder:
            assert f"Process {get_id(holder)} holds" in give_up()
        execute(DISABLE)
        with client(*REPORT) as holder:
            assert f"transactions: process {get_id(holder)} " in give_up()


def test_session_that_holds_the_target_of_a_new_key_is_found(books: Books) -> None:
    fields = [("id", IntegerField(primary_key=True)), ("book", refer("shop.Book"))]
    books.correct(migrations.CreateModel("Review", fields))
    with client("BEGIN", "UPDATE shop_book SET title = 'b'") as holder:
        expected = "transactions: process" if is_mariadb() else "lock. Process"
        assert f"{expected} {get_id(holder)} " in give_up()


def test_command_goes_on_without_the_privileges(books: Books) -> None:
    with client(*REPORT) as holder, as_user(books, "ALL"):
        clock = SimpleNamespace(
            sleep=lambda seconds: holder.execute("COMMIT"), monotonic=time.monotonic
        )
        with patch("syzygy.database.backends.timeouts.time", clock):
            assert "Couldn't tell which session holds the lock. See" in migrate()
    assert applied() == ["0001", "0002"]
