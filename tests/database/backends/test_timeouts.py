"""Which statements get a lock timeout on PostgreSQL, and how a retry gets its locks."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
from django.db import connection, migrations, transaction
from django.db.models import CASCADE, BigAutoField, ForeignKey, Index, IntegerField
from django.test.utils import CaptureQueriesContext

from syzygy.database.backends.timeouts import LockNotGranted
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.interference import before, client
from tests.support.marks import only_postgresql
from tests.support.processes import wait_until
from tests.support.sql import execute, query

pytestmark = only_postgresql

SHOW_LOCK_AND_IDLE_TIMEOUTS = """
    SELECT current_setting('lock_timeout'),
        current_setting('idle_in_transaction_session_timeout')
"""


@contextmanager
def requests_writing_book_then_archive() -> Iterator[None]:
    """Each time the migration locks the archive, send a request that waits for it.

    The request inserts a book first, so it holds a lock on shop_book while it waits.
    """
    requests = []

    def wrap(run: Any, sql: str, *args: Any) -> Any:
        result = run(sql, *args)
        if sql.startswith('ALTER TABLE "shop_archive" ADD COLUMN "n"'):
            requests.append(pool.submit(cursor.execute, request))
            wait_until(lambda: query(find_waiting))
        return result

    request = """
        INSERT INTO shop_book (title) VALUES ('new');
        INSERT INTO shop_archive DEFAULT VALUES
    """
    # On a busy machine, the lock timeout may come later than the server's check.
    with (
        client("SET deadlock_timeout = '1min'", "SELECT pg_backend_pid()") as cursor,
        ThreadPoolExecutor(max_workers=1) as pool,
        connection.execute_wrapper(wrap),
    ):
        [(pid,)] = cursor.fetchall()
        find_waiting = f"SELECT 1 FROM pg_locks WHERE pid = {pid} AND NOT granted"
        yield
    for sent in requests:
        sent.result()


@pytest.mark.parametrize(
    ("operation", "mode"),
    [
        (migrations.AddField("Book", "n", IntegerField(default=0)), "ACCESS EXCLUSIVE"),
        (
            migrations.CreateModel(
                "Note",
                [
                    ("id", BigAutoField(primary_key=True)),
                    ("book", ForeignKey("shop.Book", CASCADE, null=True)),
                ],
            ),
            "SHARE ROW EXCLUSIVE",
        ),
    ],
    ids=["altered", "referenced"],
)
def test_migration_gets_through_requests_that_write_in_the_other_order(
    books: Books, monkeypatch: pytest.MonkeyPatch, operation: Any, mode: str
) -> None:
    """The migration locks Archive and then Book, while requests do the opposite.

    It avoids the deadlock by retrying with shop_book locked first.
    """
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 20)
    books.add(
        migrations.CreateModel("Archive", [("id", BigAutoField(primary_key=True))])
    )
    books.deploy()
    books.add(migrations.AddField("Archive", "n", IntegerField(default=0)), operation)

    with (
        requests_writing_book_then_archive(),
        CaptureQueriesContext(connection) as sent,
    ):
        migrate("--pre-deploy")
    assert f'LOCK TABLE "shop_book" IN {mode} MODE' in [each["sql"] for each in sent]

    migrate()
    execute("DELETE FROM shop_book")
    books.assert_same_as_django()


def test_retry_does_not_lock_a_table_during_the_slow_work_before_it(
    books: Books,
) -> None:
    """A retry normally locks the busy table first, but not ahead of slow work.

    The reader blocks the first attempt, and commits before the second.
    """
    books.deploy()
    books.add(
        migrations.RunSQL("SELECT pg_sleep(0.6)"),
        migrations.AddField("Book", "n", IntegerField(default=0)),
    )

    with (
        client("BEGIN", "SELECT * FROM shop_book") as reader,
        before("LOCK TABLE shop_book", lambda: reader.execute("COMMIT")),
        CaptureQueriesContext(connection) as sent,
    ):
        assert "Waiting for a lock" in migrate()

    assert not any("ACCESS EXCLUSIVE" in each["sql"] for each in sent)


def test_timeouts_are_set_for_each_alter_table_and_reset_afterward(
    books: Books,
) -> None:
    """Each pair is lock_timeout and idle_in_transaction_session_timeout."""
    books.deploy()
    books.add(
        migrations.AddField("Book", "a", IntegerField(default=0)),
        migrations.AddField("Book", "b", IntegerField(default=0)),
    )
    timeouts = []

    def wrap(run: Any, sql: str, *args: Any) -> Any:
        if sql.startswith('ALTER TABLE "shop_book"'):
            timeouts.extend(query(SHOW_LOCK_AND_IDLE_TIMEOUTS))
        return run(sql, *args)

    with connection.execute_wrapper(wrap):
        migrate("--pre-deploy")
        migrate()

    # Two statements add the columns, and a third drops both temporary defaults.
    assert timeouts == [("200ms", "25s")] * 3
    assert query(SHOW_LOCK_AND_IDLE_TIMEOUTS) == [("0", "0")]
    books.assert_same_as_django()


def test_no_timeout_stays_in_the_transaction_of_the_caller(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "n", IntegerField(default=0)))
    with transaction.atomic():
        migrate()
        assert query(SHOW_LOCK_AND_IDLE_TIMEOUTS) == [("0", "0")]


def test_empty_database_gets_no_timeouts(books: Books) -> None:
    """books.deploy() runs migrate to create the first table."""
    with CaptureQueriesContext(connection) as sent:
        books.deploy()
    assert not any("_timeout" in each["sql"] for each in sent)


def test_first_migration_has_a_timeout_if_the_database_has_tables(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No migration has been applied yet, but a client is reading an existing table."""
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    execute("CREATE TABLE legacy (id integer)")
    books.add(migrations.RunSQL("ALTER TABLE legacy ADD n integer"))
    end_eventually = "SET idle_in_transaction_session_timeout = '20s'"

    with (
        client(end_eventually, "BEGIN", "SELECT * FROM legacy"),
        pytest.raises(LockNotGranted),
    ):
        migrate()


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RemoveIndex("Book", "by_title"),
        migrations.RunSQL("ALTER TABLE shop_book ADD COLUMN n integer"),
        migrations.AddField("Book", "n", IntegerField(null=True)),
    ],
    ids=["index", "unquoted", "quoted"],
)
def test_blocking_session_is_named_however_the_statement_names_its_table(
    books: Books, operation: Any
) -> None:
    """The reader commits once ``migrate`` requests the lock that cancels autovacuum."""
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.add(operation)
    books.monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 20)

    with (
        client("BEGIN", "SELECT * FROM shop_book") as reader,
        before(
            "LOCK TABLE shop_book IN SHARE UPDATE EXCLUSIVE MODE",
            lambda: reader.execute("COMMIT"),
        ),
    ):
        output = migrate()

    assert "has been using shop_book" in output


def run_composed_sql(statement: str, editor: Any) -> None:
    """Run a statement as a psycopg object, with the table's name in place of "{}"."""
    from django.db.backends.postgresql.psycopg_any import sql

    with editor.connection.cursor() as cursor:
        cursor.execute(sql.SQL(statement).format(sql.Identifier("shop_book")))


def store_timeout_with_composed_sql(apps: Any, editor: Any) -> None:
    run_composed_sql("UPDATE {} SET title = current_setting('lock_timeout')", editor)


def store_timeout_with_bytes(apps: Any, editor: Any) -> None:
    with editor.connection.cursor() as cursor:
        cursor.execute(b"UPDATE shop_book SET title = current_setting('lock_timeout')")


@pytest.mark.parametrize(
    "code", [store_timeout_with_composed_sql, store_timeout_with_bytes]
)
def test_update_that_is_not_a_string_gets_no_lock_timeout(
    books: Books, code: Any
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(code))

    migrate()

    assert query("SELECT title FROM shop_book") == [("0",)]


def add_column_with_composed_sql(apps: Any, editor: Any) -> None:
    run_composed_sql("ALTER TABLE {} ADD COLUMN n integer", editor)


def test_composed_ddl_is_retried_after_a_lock_timeout(books: Books) -> None:
    """The reader blocks the first attempt, and commits before the second."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(add_column_with_composed_sql), atomic=False)

    with (
        client("BEGIN", "SELECT * FROM shop_book") as reader,
        before("LOCK TABLE shop_book", lambda: reader.execute("COMMIT")),
    ):
        output = migrate()

    assert "has been using shop_book" in output
    assert query("SELECT n FROM shop_book") == [(None,)]
