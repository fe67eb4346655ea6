"""Lets one process at a time migrate a database, and apply each migration once."""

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
# What each thread has locked, by the alias of the database. An attempt tells whether it still has.
_held: dict[tuple[int, str], Generator[bool, None, None]] = {}


@contextmanager
def migration_lock(connection: BaseDatabaseWrapper, say: Callable[[str], None]) -> Iterator[None]:
    """Wait until no other process migrates this database, and keep others out.

    The lock goes when the process dies. ``MIGRATION_LOCK = False`` turns it off.
    """
    holder = threading.get_ident(), connection.alias
    # A migration that calls "migrate" is a part of what has the lock already.
    if holder in _held or not conf.get("MIGRATION_LOCK"):
        yield
        return
    attempts = get_backend(connection).attempt_migration_lock(partial(check_lock, connection))
    with closing(attempts) as lock:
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
    get_backend(connection).lock_migration_history()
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
