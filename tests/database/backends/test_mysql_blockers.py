"""Which session is blamed for a lock on MySQL and MariaDB, and when to retry."""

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

STOP_RECORDING_LOCK_HOLDERS = (
    "UPDATE performance_schema.setup_instruments SET enabled = 'NO' "
    "WHERE name = 'wait/lock/metadata/sql/mdl'"
)


@pytest.fixture(scope="module")
def _server(_databases: None) -> Iterator[None]:
    """Start a private server, so that other tests' transactions aren't suspected."""
    with own_server():
        yield


@pytest.fixture(autouse=True)
def _record_locks(_server: None, books: Books) -> None:
    """Make the server record who holds each lock, as the documentation describes."""
    page = (ROOT / "docs" / "mysql.rst").read_text()
    [enable] = re.findall(r"UPDATE performance_schema[^;]*", page)
    execute(enable)


def get_process_id(session: Any) -> int:
    return int(session.db.connection.thread_id())


def migrate_until_it_gives_up(seconds: float = 0) -> str:
    """Assert that ``migrate`` gives up on a lock, and return the error message."""
    with (
        patch("syzygy.database.backends.timeouts.GIVE_UP_AFTER", seconds),
        pytest.raises(LockNotGranted) as error,
    ):
        migrate()
    return str(error.value)


@contextmanager
def at_third_poll(act: Callable[[], object]) -> Iterator[list[str]]:
    """Call ``act`` the third time that the command pauses to poll for a lock.

    Yield a list with an "attempt" for each ALTER TABLE and a "poll" for each pause.
    """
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


@pytest.mark.parametrize(
    "holding",
    [("BEGIN", "SELECT * FROM shop_book"), ("LOCK TABLES shop_book READ",)],
    ids=["transaction", "lock-tables"],
)
def test_statement_is_retried_only_when_the_known_holder_has_finished(
    books: Books,
    holding: tuple[str, ...],
) -> None:
    """One client locks shop_book, and another has an unrelated transaction open.

    The holder lets go at the third poll. In ``events``, an "attempt" is an ALTER TABLE,
    and a "poll" is a pause before checking on the holder again.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    with (
        client("BEGIN", "SELECT * FROM django_migrations"),
        client(*holding) as holder,
        # BEGIN ends both a transaction and LOCK TABLES.
        at_third_poll(lambda: holder.execute("BEGIN")) as events,
    ):
        output = migrate()
        assert f"Process {get_process_id(holder)} holds a lock on shop_book" in output

    assert "open transactions" not in output
    assert events == ["attempt", "poll", "poll", "poll", "attempt"]


def test_statement_is_retried_only_when_a_suspected_transaction_has_finished(
    books: Books,
) -> None:
    """The server doesn't say who has the lock, so any open transaction is a suspect.

    The first retry is immediate, and the second waits for one of them to finish.

    In ``events``, an "attempt" is an ALTER TABLE, and a "poll" is a pause before
    checking on the suspects again.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    execute(STOP_RECORDING_LOCK_HOLDERS)

    with (
        client("BEGIN", "SELECT * FROM django_migrations") as bystander,
        client("BEGIN", "SELECT * FROM shop_book") as holder,
    ):
        # BEGIN ends the current transaction.
        with at_third_poll(lambda: holder.execute("BEGIN")) as events:
            output = migrate()
        _, candidates = output.split("one of these open transactions")
        assert f"process {get_process_id(bystander)} " in candidates
        assert f"process {get_process_id(holder)} " in candidates

    assert "holds a lock on" not in output
    assert events == ["attempt", "attempt", "poll", "poll", "poll", "attempt"]


def test_statement_is_retried_only_when_an_unknown_table_lock_is_released(
    books: Books,
) -> None:
    """The server doesn't say who has the lock, so any open transaction is a suspect.

    The first retry is immediate, and the second waits until the table is unlocked.

    In ``events``, an "attempt" is an ALTER TABLE, and a "poll" is a pause before
    checking on the lock again.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    execute(STOP_RECORDING_LOCK_HOLDERS)

    with (
        client("BEGIN", "SELECT * FROM django_migrations") as bystander,
        client("LOCK TABLES shop_book READ") as holder,
    ):
        # BEGIN ends LOCK TABLES.
        with at_third_poll(lambda: holder.execute("BEGIN")) as events:
            output = migrate()
        _, candidates = output.split("one of these open transactions")
        assert f"process {get_process_id(bystander)} " in candidates

    assert "holds a lock on" not in output
    assert events == ["attempt", "attempt", "poll", "poll", "poll", "attempt"]


@pytest.mark.parametrize("is_recorded", [True, False], ids=["holder", "candidates"])
def test_time_limit_ends_the_wait(books: Books, is_recorded: bool) -> None:
    """The error names the blocking process, as the holder or as a candidate."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    if not is_recorded:
        execute(STOP_RECORDING_LOCK_HOLDERS)

    with client("BEGIN", "SELECT * FROM shop_book") as holder:
        assert (
            f"process {get_process_id(holder)} "
            in migrate_until_it_gives_up(seconds=3).lower()
        )


@pytest.mark.parametrize(
    ("is_suspect_here", "has_clients", "seconds"),
    [(True, True, 60), (True, False, 4), (False, True, 4)],
    ids=["busy", "no clients", "other database"],
)
def test_retry_is_early_unless_it_would_cause_deadlocks(
    books: Books, is_suspect_here: bool, has_clients: bool, seconds: int
) -> None:
    """The real holder is invisible and commits at once, but a suspect stays open.

    The command retries after 4 simulated seconds. If the suspect is in this database
    and other clients are busy there, a retry could deadlock them, so it waits for 60.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    execute(STOP_RECORDING_LOCK_HOLDERS)
    name = connection.settings_dict["NAME"]
    database = name if is_suspect_here else name.removesuffix("default") + "other"
    # InnoDB doesn't list a transaction that hasn't read any rows.
    holding = "BEGIN", "SELECT * FROM shop_book LIMIT 0"
    clock = SimpleNamespace(seconds=0)

    def sleep(_: float) -> None:
        if not clock.seconds:
            holder.execute("COMMIT")
            if has_clients:
                for statement in ("BEGIN", "SELECT * FROM django_migrations"):
                    busy.execute(statement)
        clock.seconds += 2
        time.sleep(0.15)  # InnoDB updates its list after a pause of 0.1 seconds.

    fast_time = SimpleNamespace(sleep=sleep, monotonic=lambda: clock.seconds)

    with (
        client(f"USE {database}", "BEGIN", "SELECT * FROM django_migrations"),
        client(*holding) as holder,
        client() as busy,
        patch("syzygy.database.backends.mysql.blockers.time", fast_time),
    ):
        migrate()

    assert clock.seconds == seconds


@pytest.mark.parametrize("is_recorded", [True, False], ids=["holder", "candidates"])
def test_binary_data_of_another_session_is_harmless(
    books: Books, is_recorded: bool
) -> None:
    """The command can report a blocker while a waiting query isn't valid UTF-8."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    if not is_recorded:
        execute(STOP_RECORDING_LOCK_HOLDERS)
    # As UTF-8, these bytes are a surrogate, which only the server accepts.
    sql: Any = b"UPDATE shop_book SET title = hex(_binary'\xed\xa0\x80')"

    with (
        ThreadPoolExecutor() as threads,
        client("BEGIN") as writer,
        client("BEGIN", "SELECT * FROM shop_book FOR UPDATE") as holder,
    ):
        written = threads.submit(writer.execute, sql)
        try:
            assert "process" in migrate_until_it_gives_up().lower()
        finally:
            holder.execute("COMMIT")
            written.result()


def test_ctrl_c_ends_the_wait(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))

    with (
        client("BEGIN", "SELECT * FROM shop_book"),
        at_third_poll(press_ctrl_c),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate()

    migrate()

    books.assert_same_as_django()


def test_table_of_the_same_name_in_another_database_is_ignored(books: Books) -> None:
    """The oldest transaction reads shop_book in another database, and isn't blamed."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    other = connection.settings_dict["NAME"].removesuffix("default") + "other"

    with client(f"USE {other}", "BEGIN", "SELECT * FROM shop_book"):
        time.sleep(1)  # The server measures ages in whole seconds.
        with client("BEGIN", "SELECT * FROM shop_book") as holder:
            assert (
                f"Process {get_process_id(holder)} holds" in migrate_until_it_gives_up()
            )
        execute(STOP_RECORDING_LOCK_HOLDERS)
        with client("BEGIN", "SELECT * FROM shop_book") as holder:
            assert (
                f"transactions: process {get_process_id(holder)} "
                in migrate_until_it_gives_up()
            )


def test_session_that_holds_the_target_of_a_new_key_is_found(books: Books) -> None:
    """The new table's foreign key has to wait for a client that's updating shop_book.

    migrate gives up, and its error names that client: as the holder on MySQL, and as
    one of the open transactions on MariaDB.
    """
    books.deploy()
    books.insert(title="a")
    fields = [("id", IntegerField(primary_key=True)), ("book", refer("shop.Book"))]
    books.add(migrations.CreateModel("Review", fields))

    with client("BEGIN", "UPDATE shop_book SET title = 'b'") as holder:
        expected = "transactions: process" if is_mariadb() else "lock. Process"
        assert f"{expected} {get_process_id(holder)} " in migrate_until_it_gives_up()


def test_command_still_retries_without_the_privileges_to_find_the_holder(
    books: Books,
) -> None:
    """The user can't see other sessions. The holder commits before the first retry."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))

    with client("BEGIN", "SELECT * FROM shop_book") as holder, as_user(books, "ALL"):
        clock = SimpleNamespace(
            sleep=lambda seconds: holder.execute("COMMIT"), monotonic=time.monotonic
        )
        with patch("syzygy.database.backends.timeouts.time", clock):
            assert "Couldn't tell which session holds the lock. Look" in migrate()

    assert applied() == ["0001", "0002"]
