"""Ensure that one process at a time migrates a database, and each migration runs once.

The work locks do the same for a piece of slow work, which ``backfill`` may do in place
of ``migrate``.
"""

import threading
import time
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import closing, contextmanager
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from django.core.management import CommandError
from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration

from syzygy import conf, output
from syzygy.backends import get_backend
from syzygy.loader import Recorder

_LOST = (
    "The server has ended the connection that held the migration lock, so another "
    "process may be migrating. Run the command again."
)
_LOST_WORK = (
    "The server has ended the connection that kept other processes from doing the same "
    "work. Run the command again."
)
_RETRY_INTERVAL = 0.3  # Seconds.
_NAMES_SHOWN = 3
# Servers limit the length of a lock's name.
_DIGEST_LENGTH = 24


class _Holder(NamedTuple):
    """A thread that works on a database."""

    thread_id: int
    alias: str


# The migration locks that are held. Each step of a generator tries to acquire its lock,
# or confirms that the lock is still held, and yields the result.
_held: dict[_Holder, Generator[bool, None, None]] = {}
# The names of the work locks that are held.
_held_work: dict[_Holder, frozenset[str]] = {}


def _get_holder(connection: BaseDatabaseWrapper) -> _Holder:
    return _Holder(threading.get_ident(), connection.alias)


@contextmanager
def migration_lock(
    connection: BaseDatabaseWrapper, say: Callable[[str], None]
) -> Iterator[None]:
    """Wait until no other process migrates this database, and hold the lock.

    ``say`` prints a line of progress. The lock is released at the end of the block, or
    if the process dies. ``MIGRATION_LOCK = False`` turns it off.

    If the lock is lost, :func:`check_lock` and :func:`claim` raise ``CommandError``.
    """
    holder = _get_holder(connection)
    # A migration that calls "migrate" runs under the lock of the outer command.
    if holder in _held or not conf.get("MIGRATION_LOCK"):
        yield
        return
    backend = get_backend(connection)
    check = partial(check_lock, connection)
    lock = backend.attempt_migration_lock(check)
    with closing(lock):
        if not next(lock):
            say("Another process is migrating this database. Waiting for it to finish.")
            # The server may close the connection while it is idle.
            connection.close()
            while not next(lock):
                time.sleep(_RETRY_INTERVAL)
        _held[holder] = lock
        try:
            yield
        finally:
            del _held[holder]


@contextmanager
def work_locks(
    connection: BaseDatabaseWrapper, names: Collection[str]
) -> Iterator[None]:
    """Wait until no other process has any of these locks, and hold them all.

    The locks are released at the end of the block, or if the process dies.
    ``MIGRATION_LOCK = False`` turns them off.
    """
    with try_work_locks(connection, names) as attempt:
        if not attempt():
            _announce_wait(connection, names)
            backend = get_backend(connection)
            while not attempt():
                time.sleep(_RETRY_INTERVAL)
                # Otherwise the server may close the connection as idle.
                backend.query_value("SELECT 1")
        yield


def _announce_wait(connection: BaseDatabaseWrapper, names: Collection[str]) -> None:
    busy = [name for name in sorted(names) if not _probe_lock(connection, name)]
    subject = ", ".join(busy[:_NAMES_SHOWN]) or "the same table"
    output.say(
        f'"backfill" or "migrate" is working on {subject}. '
        "Waiting for it to finish. It is safe to stop a backfill instead."
    )


def _probe_lock(connection: BaseDatabaseWrapper, name: str) -> bool:
    """Try to take a lock, release it, and return whether it was free."""
    with try_work_locks(connection, [name]) as attempt:
        return attempt()


@contextmanager
def try_work_locks(
    connection: BaseDatabaseWrapper, names: Collection[str]
) -> Iterator[Callable[[], bool]]:
    """Provide a function that takes all of these locks, or none of them.

    The function doesn't wait, and returns whether it has succeeded. The locks are held
    until the end of the block. If they are lost, the next statement raises
    ``CommandError``.
    """
    holder = _get_holder(connection)
    # A migration may call "migrate", and then the thread has some locks already.
    held_before = _held_work.get(holder, frozenset())
    missing = set(names) - held_before
    if not missing or not conf.get("MIGRATION_LOCK"):
        yield lambda: True
        return

    def check() -> None:
        try:
            next(lock)
        except (Error, StopIteration) as error:
            raise CommandError(_LOST_WORK) from error

    def attempt() -> bool:
        is_taken = next(lock)
        if is_taken:
            _held_work[holder] = held_before | missing
        return is_taken

    digests = sorted(_get_digest(name) for name in missing)
    backend = get_backend(connection)
    lock = backend.attempt_work_locks(digests, check)
    try:
        with closing(lock):
            yield attempt
    finally:
        _held_work[holder] = held_before


def _get_digest(name: str) -> str:
    digest = sha256(name.encode()).hexdigest()
    return digest[:_DIGEST_LENGTH]


def claim(recorder: Recorder, migration: Migration, *, is_applied: bool) -> None:
    """Make sure that no other process applies or reverts a migration, or has done so.

    ``is_applied`` is the state of the migration that the plan expects. Call this at the
    start of the migration's transaction: it blocks other processes until that
    transaction ends, even if the migration lock is lost in the meantime.

    Raises ``CommandError`` if the lock is lost, or the migration is in another state.
    """
    connection = recorder.connection
    check_lock(connection)
    get_backend(connection).lock_migration_history()
    is_recorded = recorder.is_recorded(migration)
    if is_recorded != is_applied:
        verb = "reverted" if is_applied else "applied"
        raise CommandError(
            f"Another process has {verb} {migration}. Run the command again."
        )


def check_lock(connection: BaseDatabaseWrapper) -> None:
    """Raise ``CommandError`` if this process had the lock, and has lost it."""
    lock = _held.get(_get_holder(connection))
    if lock is None:
        return
    try:
        is_held = next(lock, False)
    except Error as error:
        message = f"{_LOST}\n{error}"
        raise CommandError(message.strip()) from error
    if not is_held:
        raise CommandError(_LOST)
