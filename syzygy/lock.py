"""Ensure that one process at a time migrates a database, and that each migration runs once."""

import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from functools import partial

from django.core.management import CommandError
from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration

from syzygy import conf
from syzygy.backends import get_backend
from syzygy.loader import Recorder

_LOST = (
    "The server has ended the connection that held the migration lock, so another process may be "
    "migrating. Run the command again."
)
_RETRY_INTERVAL = 0.3  # Seconds.

# The locks that are held, by the id of the thread and the alias of the database. Each step of a
# generator tries to acquire its lock, or confirms that it is still held, and yields the result.
_held: dict[tuple[int, str], Generator[bool, None, None]] = {}


@contextmanager
def migration_lock(connection: BaseDatabaseWrapper, say: Callable[[str], None]) -> Iterator[None]:
    """Wait until no other process migrates this database, and hold the lock during the block.

    ``say`` prints a line of progress. The lock is released if the process dies.
    ``MIGRATION_LOCK = False`` turns it off.
    """
    holder = threading.get_ident(), connection.alias
    # A migration that calls "migrate" runs under the lock of the outer command.
    if holder in _held or not conf.get("MIGRATION_LOCK"):
        yield
        return
    attempts = get_backend(connection).attempt_migration_lock(partial(check_lock, connection))
    with closing(attempts) as lock:
        if not next(lock):
            say("Another process is migrating this database. Waiting for it to finish.")
            connection.close()  # The server may close the connection while it is idle.
            while not next(lock):
                time.sleep(_RETRY_INTERVAL)
        _held[holder] = lock
        try:
            yield
        finally:
            del _held[holder]


def claim(recorder: Recorder, migration: Migration, *, is_applied: bool) -> None:
    """Make sure that no other process has applied or reverted a migration, or is about to.

    ``is_applied`` is the state of the migration that the plan expects. Call this at the start of
    the migration's transaction: it blocks other processes until that transaction ends, even if the
    migration lock is lost in the meantime. Raises ``CommandError``.
    """
    connection = recorder.connection
    check_lock(connection)
    get_backend(connection).lock_migration_history()
    if recorder.is_recorded(migration) is not is_applied:
        verb = "reverted" if is_applied else "applied"
        raise CommandError(f"Another process has {verb} {migration}. Run the command again.")


def check_lock(connection: BaseDatabaseWrapper) -> None:
    """Raise ``CommandError`` if this process had the lock, and has lost it."""
    lock = _held.get((threading.get_ident(), connection.alias))
    if lock is None:
        return
    try:
        is_held = next(lock, False)
    except Error as error:
        raise CommandError(f"{_LOST}\n{error}".strip()) from error
    if not is_held:
        raise CommandError(_LOST)
