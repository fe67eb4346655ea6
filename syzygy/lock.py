"""Lets one process at a time migrate a database, and apply each migration once."""

import os
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from django.core.files import locks
from django.core.management import CommandError
from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration

from syzygy import conf
from syzygy.loader import Recorder
from syzygy.schema import fetch

# The last statement tells whether the lock is taken. The one before it keeps the server from ending
# a connection that only holds a lock.
_POSTGRESQL = [
    "BEGIN ISOLATION LEVEL READ COMMITTED",
    "SELECT set_config(name, '0', true) FROM pg_settings "
    "WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')",
    "SELECT pg_try_advisory_xact_lock(hashtext('syzygy migrate'), {schema})",
]
_MYSQL_NAME = "CONCAT('syzygy:', SHA2(DATABASE(), 224))"
_FIND_HOLDER = {
    "postgresql": """
        SELECT concat('held by process ', pid, ' of the role ' || usename, ' from ' || client_addr)
        FROM pg_locks JOIN pg_stat_activity USING (pid)
        WHERE locktype = 'advisory' AND granted AND datname = current_database()
        AND classid = hashtext('syzygy migrate')::oid
        AND objid = hashtext(coalesce(current_schema(), ''))::oid
    """,
    "mysql": f"SELECT CONCAT('held by connection ', IS_USED_LOCK({_MYSQL_NAME}))",
}
_LOST = (
    "The server has ended the connection that held the migration lock, so another process may be "
    "migrating. Run the command again."
)
# What each thread has locked, by the alias of the database. An attempt tells whether it still has.
_held: dict[tuple[int, str], Generator[bool, None, None]] = {}


@contextmanager
def migration_lock(connection: BaseDatabaseWrapper, say: Callable[[str], None]) -> Iterator[None]:
    """Wait until no other process migrates this database, and keep others out.

    The lock goes when the process dies. ``MIGRATION_LOCK = False`` turns it off.
    """
    holder = threading.get_ident(), connection.alias
    find = {"sqlite": _lock_file, "postgresql": _lock_transaction, "mysql": _lock_session}
    attempts = find.get(connection.vendor)
    # A migration that calls "migrate" is a part of what has the lock already.
    if attempts is None or holder in _held or not conf.get("MIGRATION_LOCK"):
        yield
        return
    with closing(attempts(connection)) as lock:
        if not next(lock):
            say("Another process is migrating this database. Waiting for it to finish.")
            connection.close()  # The server may end it while it is idle.
            while not next(lock):
                time.sleep(0.3)
        _held[holder] = lock
        try:
            yield
        finally:
            del _held[holder]


def claim(recorder: Recorder, migration: Migration, *, is_applied: bool) -> None:
    """Make sure that no other process has applied or reverted a migration, or is about to.

    ``is_applied`` is what the plan says. Called first in the migration's transaction, this keeps
    others out until its end, even if the lock is lost meanwhile. Raises ``CommandError``.
    """
    connection = recorder.connection
    check_lock(connection)
    if connection.vendor == "postgresql" and connection.in_atomic_block:
        fetch(connection, 'LOCK TABLE "django_migrations" IN SHARE ROW EXCLUSIVE MODE')
    if recorder.is_recorded(migration) is not is_applied:
        verb = "reverted" if is_applied else "applied"
        raise CommandError(f"Another process has {verb} {migration}. Run the command again.")


def check_lock(connection: BaseDatabaseWrapper) -> None:
    """Raise ``CommandError`` if this process had the lock, and has lost it."""
    lock = _held.get((threading.get_ident(), connection.alias))
    try:
        if lock is not None and not next(lock, False):
            raise CommandError(_LOST)
    except Error as error:
        raise CommandError(f"{_LOST}\n{error}".strip()) from error


def find_lock_holder(connection: BaseDatabaseWrapper) -> str | None:
    """Describe the process that holds the migration lock. Returns ``None`` if the lock is free."""
    if connection.vendor in _FIND_HOLDER:
        for (description,) in fetch(connection, _FIND_HOLDER[connection.vendor]):
            return str(description) if description else None
    elif connection.vendor == "sqlite" and (path := _get_lock_path(connection)).exists():
        with path.open() as file:
            is_free = locks.lock(file, locks.LOCK_SH | locks.LOCK_NB)
        return None if is_free else f"held by the process that has {path} open"
    return None


def _get_lock_path(connection: BaseDatabaseWrapper) -> Path:
    _, _, database = fetch(connection, "PRAGMA database_list")[0]
    # Only threads of this process see a database in memory.
    database = database or f"{tempfile.gettempdir()}/{os.getpid()}-{connection.alias}"
    return Path(f"{database}-migrate-lock")


def _lock_transaction(connection: BaseDatabaseWrapper) -> Generator[bool, None, None]:
    """Try to take the lock until one attempt gives ``True``. Closing this releases it.

    An open transaction of a separate connection has it, so it holds through PgBouncer. Nobody
    waits inside a transaction, or has a snapshot: CREATE INDEX CONCURRENTLY would wait for that.
    """

    def run(execute: Callable[..., Any], *args: Any) -> Any:
        """Run a statement. Nothing else stops work that is in no transaction."""
        if not connection.in_atomic_block:
            check_lock(connection)
        return execute(*args)

    # The copy of the connection may have another schema.
    [[schema]] = fetch(connection, "SELECT hashtext(coalesce(current_schema(), ''))")
    own = connection.copy()
    for name in ("pool", "prepare_threshold"):  # A prepared SELECT keeps its snapshot.
        own.settings_dict["OPTIONS"].pop(name, None)
    with closing(own), own.cursor() as cursor:
        while True:
            for statement in _POSTGRESQL:
                cursor.execute(statement.format(schema=schema))
            if cursor.fetchone()[0]:
                with connection.execute_wrapper(run):
                    while True:
                        yield True
                        cursor.execute("SELECT 1")
            cursor.execute("ROLLBACK")
            yield False


def _lock_session(connection: BaseDatabaseWrapper) -> Generator[bool, None, None]:
    """Do the same on MySQL, where the connection that migrates has the lock itself."""
    take = f"SELECT GET_LOCK({_MYSQL_NAME}, 0)"
    try:
        while True:
            yield fetch(connection, take)[0][0] == 1
    finally:
        # A session that has ended has lost its locks. A live one has a lock for each attempt.
        if connection.connection is not None and connection.is_usable():
            connection.connection.cursor().execute("DO RELEASE_ALL_LOCKS()")


def _lock_file(connection: BaseDatabaseWrapper) -> Generator[bool, None, None]:
    """Do the same with a file beside a SQLite database."""
    path = _get_lock_path(connection)
    while True:
        with path.open("w") as file:
            is_taken = locks.lock(file, locks.LOCK_EX | locks.LOCK_NB)
            # The one that had the lock may have removed the file since it was opened.
            if is_taken and os.fstat(file.fileno()).st_nlink:
                try:
                    while True:
                        yield True
                finally:
                    with suppress(PermissionError):  # Windows keeps a file that is open.
                        path.unlink()
        yield False
