"""After an error, no statement is skipped, and nothing harmful is left behind."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import OperationalError, connection, migrations
from django.db.models import (
    BigIntegerField,
    F,
    Func,
    Index,
    IntegerField,
    PositiveIntegerField,
    TextField,
)

from syzygy.database.backends import get_backend
from syzygy.database.backends.errors import is_interruption
from syzygy.database.backends.timeouts import LockNotGranted
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.fields import refer
from tests.support.interference import before, cancel, client
from tests.support.marks import only_mysql, only_postgresql
from tests.support.processes import wait_until
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

# One test expects this advice, so rewording it can't disable those that forbid it.
KEEP_THE_DATA = "keep the data"

FIND_INVALID_INDEXES = "SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid"
CANCEL_WAITING_BUILD = """
    SELECT pg_cancel_backend(pid) FROM pg_stat_progress_create_index
    WHERE datname = current_database() AND phase LIKE 'waiting%'
"""


@contextmanager
def killed_before(statement: str) -> Iterator[None]:
    """Simulate a kill just before a statement that matches this regular expression."""

    def kill() -> None:
        raise SystemExit

    with before(statement, kill), pytest.raises(SystemExit):
        yield
    connection.close()


@only_mysql
def test_canceled_statement_of_a_temporary_change_is_not_skipped(books: Books) -> None:
    """Pre-deploy is canceled twice while it makes the removed foreign key nullable.

    The journal keeps the MODIFY as unfinished, so the third run sends it, and the new
    release can insert a book without a sequel.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "sequel", refer("shop.Book", default=1)))
    migrate()
    books.add(migrations.RemoveField("Book", "sequel"))

    # To allow NULL, Django drops the foreign key, alters the column, and adds the key.
    for _ in range(2):
        with (
            before("ALTER TABLE .shop_book. MODIFY", cancel),
            pytest.raises(CommandError, match="was interrupted"),
        ):
            migrate("--pre-deploy")
        [(entry,)] = query(
            "SELECT definition FROM syzygy_temporary_change "
            "WHERE kind = 'unfinished statement'"
        )
        assert "MODIFY" in entry
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new')")

    assert column("sequel_id") == [1, None]


@only_mysql
@pytest.mark.parametrize(
    ("stage", "by_release"),
    [(["--pre-deploy"], True), ([], True), ([], False)],
    ids=["--pre-deploy --rollback-to", "--rollback-to", "APP NAME"],
)
def test_rollback_does_not_complete_a_drop(
    books: Books, stage: list[str], by_release: bool
) -> None:
    """migrate is killed just before it drops n, leaving that statement unfinished.

    Each way of rolling back must abandon it instead of resuming it, so the 7 survives.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=7)
    books.add(migrations.RemoveField("Book", "n"))
    migrate("--pre-deploy")
    with killed_before("ALTER TABLE .shop_book. DROP COLUMN .n."):
        migrate()
    target = ["--rollback-to", old_release()] if by_release else ["shop", "0001"]

    migrate(*stage, *target)

    assert column("n") == [7]
    assert schema() == schema("other")


@only_mysql
def test_rollback_works_once_a_partial_drop_is_reversed_by_hand(
    books: Books,
) -> None:
    """``migrate`` is killed after it drops the foreign key, but before the column."""
    # MySQL 9.6 rejects a new row that refers to its own generated key.
    books.deploy(sequel=refer("shop.Book", null=True, db_column="sequel"))
    books.insert(title="a", sequel=None)
    books.execute_in_both("UPDATE shop_book SET sequel = 1")
    books.add(migrations.RemoveField("Book", "sequel"))
    with killed_before("ALTER TABLE .shop_book. DROP COLUMN"):
        migrate()

    with refused_with("abandoned-drop") as caught:
        migrate("--rollback-to", old_release())
    assert KEEP_THE_DATA in str(caught.value)
    assert "The drop itself hasn't run" in str(caught.value)

    # Restore the foreign key that the error lists.
    [name] = re.findall(r"-- ALTER TABLE .* DROP FOREIGN KEY (.*)", str(caught.value))
    key = "FOREIGN KEY (sequel) REFERENCES shop_book (id)"
    execute(f"ALTER TABLE shop_book ADD CONSTRAINT {name} {key}")
    migrate("--rollback-to", old_release())
    assert column("sequel") == [1]
    assert schema() == schema("other")


@only_mysql
@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.RemoveField("Book", "n"),
            migrations.RunSQL("INSERT INTO missing VALUES (1)", ""),
        ],
        [
            migrations.RunSQL(
                ["ALTER TABLE shop_book DROP n", "INSERT INTO missing VALUES (1)"], ""
            )
        ],
    ],
    ids=["operation", "script"],
)
def test_rollback_does_not_overlook_a_finished_drop(
    books: Books, operations: list[Any]
) -> None:
    """The migration drops "n" and then fails, so it isn't recorded as applied."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=7)
    books.add(*operations)
    with pytest.raises(CommandError, match="missing"):
        migrate()

    with refused_with("abandoned-drop") as caught:
        migrate("shop", "0001")

    assert KEEP_THE_DATA not in str(caught.value)  # The column is gone.


@only_mysql
def test_deployment_does_not_overlook_an_interrupted_rollback(books: Books) -> None:
    """Unapplying 0002 drops m and is killed before it drops n.

    The migration is still recorded as applied, but migrate must not accept that state.
    """
    books.deploy()
    books.insert(title="a")
    field = IntegerField(null=True)
    books.add(
        migrations.AddField("Book", "n", field), migrations.AddField("Book", "m", field)
    )
    migrate()
    execute("UPDATE shop_book SET n = 7")
    with killed_before("ALTER TABLE .shop_book. DROP COLUMN .n."):
        migrate("shop", "0001")

    with refused_with("abandoned-drop"):
        migrate()

    assert column("n") == [7]


@only_mysql
def test_newer_release_does_not_complete_a_drop_before_its_rollout(
    books: Books,
) -> None:
    """migrate is killed during RemoveField, and pre-deploy then leaves the column."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "sequel", refer("shop.Book", null=True)))
    migrate()
    execute("UPDATE shop_book SET sequel_id = 1")
    books.add(migrations.RemoveField("Book", "sequel"))

    # Django has dropped the foreign key by then.
    with killed_before("ALTER TABLE .shop_book. DROP COLUMN"):
        migrate()
    migrate("--pre-deploy")

    assert column("sequel_id") == [1]


@only_mysql
def test_old_release_does_not_complete_a_drop(books: Books) -> None:
    """migrate drops m and is killed before n. It then runs without the migration."""
    books.deploy(n=IntegerField(null=True), m=IntegerField(null=True))
    books.insert(title="a", n=7, m=8)
    books.add(
        migrations.RemoveField("Book", "m"),
        migrations.RemoveField("Book", "n"),
        name="remove",
    )
    with killed_before("ALTER TABLE .shop_book. DROP COLUMN .n."):
        migrate()
    books.delete("0002_remove")

    with refused_with("abandoned-drop"):
        migrate()

    assert column("n") == [7]


@only_mysql
@pytest.mark.parametrize(
    "statement",
    ["ALTER TABLE .shop_book. DROP COLUMN .n.", "DROP TRIGGER IF EXISTS \\w+(?<!_0)$"],
    ids=["column", "later trigger"],
)
def test_interrupted_conversion_is_completed_before_it_is_rolled_back(
    books: Books, statement: str
) -> None:
    """migrate is killed after it starts dropping the triggers that sync n and cents.

    That's either before it drops n, or before any trigger but the first. A later write
    only reaches cents, so a rollback is refused until migrate has finished. It then
    computes n = 900 / 100.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=7)
    books.add(migrations.AddField("Book", "cents", IntegerField(null=True)))
    conversion = ConvertFields("Book", {"cents": F("n") * 100}, {"n": F("cents") / 100})
    books.add(conversion, migrations.RemoveField("Book", "n"))
    migrate("--pre-deploy")
    with killed_before(statement):
        migrate()
    execute("UPDATE shop_book SET cents = 900")

    with refused_with("abandoned-drop") as caught:
        migrate("--pre-deploy", "--rollback-to", old_release())
    assert "repeat the interrupted command" in str(caught.value)
    assert KEEP_THE_DATA not in str(caught.value)  # The old column is stale.

    migrate()
    migrate("--pre-deploy", "--rollback-to", old_release())
    assert column("n") == [9]


@only_mysql
def test_drop_that_never_got_its_lock_can_be_rolled_back(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=7)
    books.add(migrations.RemoveField("Book", "n"))
    migrate("--pre-deploy")
    with (
        client("BEGIN", "SELECT title FROM shop_book"),
        pytest.raises(LockNotGranted),
    ):
        migrate()

    migrate("--pre-deploy", "--rollback-to", old_release())

    assert column("n") == [7]


@only_mysql
@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunSQL(
            "ALTER TABLE `shop_book` ADD COLUMN `x` integer NULL, ADD CONSTRAINT `k` "
            "FOREIGN KEY (`n`) REFERENCES `shop_shelf` (`id`)"
        ),
        migrations.AddField(
            "Book", "sequel", refer("shop.Book", null=True, default=99)
        ),
        migrations.AddField(
            "Book", "sequel", refer("shop.Book", null=True, db_default=99)
        ),
    ],
)
def test_foreign_key_is_checked_unless_its_column_is_empty(
    books: Books, operation: Any
) -> None:
    """Each new key would refer to row 99, which doesn't exist."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=99)
    execute("CREATE TABLE shop_shelf (id integer PRIMARY KEY)")
    books.add(operation)

    with pytest.raises(CommandError, match="foreign key constraint fails"):
        migrate()


@only_postgresql
@pytest.mark.parametrize(
    ("code", "indexes_kept"), [("program_limit_exceeded", 0), ("disk_full", 1)]
)
def test_failed_build_leaves_no_invalid_index(
    books: Books, code: str, indexes_kept: int
) -> None:
    """The first index is built, and the second one's function raises ``code``."""
    books.deploy(note=TextField())
    books.insert(title="a", note="")
    books.count_as_large()
    execute(
        "CREATE FUNCTION fail(text) RETURNS text IMMUTABLE LANGUAGE plpgsql "
        f"AS $$BEGIN RAISE {code}; END$$"
    )
    books.add(
        migrations.AddIndex("Book", Index(fields=["title"], name="by_title")),
        migrations.AddIndex(
            "Book", Index(Func("note", function="fail"), name="by_note")
        ),
    )

    with pytest.raises(CommandError, match=code):
        migrate()
    assert not query(FIND_INVALID_INDEXES)

    # A full disk is only an interruption, so the next run reuses the complete index.
    prebuilt = [line for line in schema() if "syzygy_ahead_" in line]
    assert len(prebuilt) == indexes_kept


@only_postgresql
def test_cleanup_does_not_wait_forever(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transaction blocks the canceled build and the drop of its invalid index."""
    monkeypatch.setattr("syzygy.migrate.online.prebuilt.CLEANUP_SECONDS", 0.1)
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["title"], name="by_title")))

    def cancel_when_it_waits(cursor: Any) -> None:
        def try_to_cancel() -> bool:
            cursor.execute(CANCEL_WAITING_BUILD)
            return bool(cursor.fetchall())

        wait_until(try_to_cancel)

    with (
        client("BEGIN", "UPDATE shop_book SET title = 'b'"),
        client() as administrator,
        ThreadPoolExecutor() as pool,
    ):
        pool.submit(cancel_when_it_waits, administrator)
        with pytest.raises(CommandError, match=r"couldn't be dropped .Gave up waiting"):
            migrate()
    # The invalid index that is left doesn't force the next build to take a long lock.
    assert "is locked while" not in migrate()
    assert applied() == ["0001", "0002"]
    assert not query(FIND_INVALID_INDEXES)


@only_postgresql
@pytest.mark.parametrize(
    "statement",
    ["CREATE TEMP TABLE", r"(?s)\s*SELECT\s+c.conname"],
    ids=["probe", "sql"],
)
@pytest.mark.parametrize("failing_call", [1, 2, 3])
def test_interrupted_prebuilding_does_not_lead_to_a_rewrite(
    books: Books, statement: str, failing_call: int
) -> None:
    """The first, second or third matching statement is canceled.

    The table's file stays the same, which shows that neither run rewrote it.
    """
    books.deploy(n=PositiveIntegerField())
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField()))
    file_of_table = "SELECT pg_relation_filenode('shop_book')"
    original_file = query(file_of_table)
    calls = count(1)

    def cancel_one_call(send: Any, sql: str, params: Any, *args: Any) -> Any:
        if re.match(statement, str(sql)) and next(calls) == failing_call:
            sql, params = (
                "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(9)",
                None,
            )
        return send(sql, params, *args)

    with connection.execute_wrapper(cancel_one_call), suppress(CommandError):
        migrate()
    assert next(calls) > 1  # The statement was sent at least once.
    migrate()
    assert query(file_of_table) == original_file
    books.assert_same_as_django()


@only_mysql
def test_second_cancellation_during_the_cleanup_is_explained(books: Books) -> None:
    """An ALTER TABLE is canceled, and so is the reset of its lock timeout."""
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    driver = connection.connection
    send = driver.query
    doomed = [b"ALTER TABLE `shop_book`", b"SET SESSION lock_wait_timeout"]

    def cancel_in_turn(sql: bytes) -> None:
        if doomed and sql.startswith(doomed[0]):
            doomed.pop(0)
            sql = b"KILL QUERY CONNECTION_ID()"
        send(sql)

    driver.query = cancel_in_turn

    output = run("migrate", status=1)

    assert not doomed
    assert "shop.0002_step failed with a database error" in output
    assert "Query execution was interrupted" in output
    connection.close()  # The command's process would have ended.
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    "code",
    [
        1317,  # Query interrupted.
        1927,  # Connection killed (MariaDB).
        1969,  # Statement timeout (MariaDB).
        3024,  # Statement timeout (MySQL).
        2006,  # Server has gone away.
        2013,  # Lost connection.
    ],
)
def test_optional_block_does_not_swallow_a_canceled_mysql_statement(code: int) -> None:
    with pytest.raises(OperationalError), get_backend(connection).optional():
        raise OperationalError(code, "The statement has not finished.")


@pytest.mark.parametrize(
    "code",
    [1317, 2013, 1205, 1213],
    ids=["interrupted", "lost connection", "lock timeout", "deadlock"],
)
def test_transient_mysql_error_is_an_interruption(code: int) -> None:
    assert is_interruption(OperationalError(code, "The statement has not finished."))


def test_optional_block_does_not_swallow_a_lost_connection_without_a_code() -> None:
    error = OperationalError("The server has closed the connection.")
    assert is_interruption(error)
    with pytest.raises(OperationalError), get_backend(connection).optional():
        raise error
