"""Ensure that one process at a time migrates a database, and that each migration runs once.

The work locks do the same for one piece of slow work, which ``backfill`` may do
instead.
"""

import threading
import time
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import closing, contextmanager
from functools import partial
from hashlib import sha256

from django.core.management import CommandError
from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration

from syzygy import conf, output
from syzygy.backends import get_backend
from syzygy.loader import Recorder

_LOST = (
    "The server has ended the connection that held the migration lock, so another process may be "
    "migrating. Run the command again."
)
_LOST_WORK = (
    "The server has ended the connection that kept other processes from doing the same work. Run "
    "the command again."
)
_RETRY_INTERVAL = 0.3  # Seconds.

# The locks that are held, by the id of the thread and the alias of the database. Each
# step of a generator tries to acquire its lock, or confirms that it is still held, and
# yields the result.
_held: dict[tuple[int, str], Generator[bool, None, None]] = {}
# The names of the work locks that each thread has, in the same way.
_held_work: dict[tuple[int, str], frozenset[str]] = {}


@contextmanager
def migration_lock(
    connection: BaseDatabaseWrapper, say: Callable[[str], None]
) -> Iterator[None]:
    """Wait until no other process migrates this database, and hold the lock during the block.

    ``say`` prints a line of progress. The lock is released if the process dies.
    ``MIGRATION_LOCK = False`` turns it off.
    """
    holder = threading.get_ident(), connection.alias
    # A migration that calls "migrate" runs under the lock of the outer command.
    if holder in _held or not conf.get("MIGRATION_LOCK"):
        yield
        return
    attempts = get_backend(connection).attempt_migration_lock(
        partial(check_lock, connection)
    )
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


@contextmanager
def work_locks(
    connection: BaseDatabaseWrapper, names: Collection[str]
) -> Iterator[None]:
    """Wait until no other process has any of these locks, and hold them all.

    They are released when the process dies. ``MIGRATION_LOCK = False`` turns them off.
    """
    with try_work_locks(connection, names) as attempt:
        if not attempt():
            busy = [name for name in sorted(names) if not _is_free(connection, name)]
            output.say(
                f'"backfill" or "migrate" is working on {", ".join(busy[:3]) or "the same table"}. '
                "Waiting for it to finish. It is safe to stop a backfill instead."
            )
            while not attempt():
                time.sleep(_RETRY_INTERVAL)
                # Or it may be ended as idle.
                get_backend(connection).query_value("SELECT 1")
        yield


def _is_free(connection: BaseDatabaseWrapper, name: str) -> bool:
    with try_work_locks(connection, [name]) as attempt:
        return attempt()


@contextmanager
def try_work_locks(
    connection: BaseDatabaseWrapper, names: Collection[str]
) -> Iterator[Callable[[], bool]]:
    """Provide a function that takes all of these locks until the end of the block, or none.

    The function doesn't wait, and returns whether it has succeeded.
    """
    holder = threading.get_ident(), connection.alias
    before = _held_work.get(holder, frozenset())
    missing = set(names) - before  # A migration may call "migrate".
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
            _held_work[holder] = before | missing
        return is_taken

    hashes = [sha256(name.encode()).hexdigest() for name in missing]
    digests = sorted(full_hash[:24] for full_hash in hashes)
    try:
        with closing(
            get_backend(connection).attempt_work_locks(digests, check)
        ) as lock:
            yield attempt
    finally:
        _held_work[holder] = before


def claim(recorder: Recorder, migration: Migration, *, is_applied: bool) -> None:
    """Make sure that no other process has applied or reverted a migration, or is about to.

    ``is_applied`` is the state of the migration that the plan expects. Call this at the
    start of the migration's transaction: it blocks other processes until that
    transaction ends, even if the migration lock is lost in the meantime. Raises
    ``CommandError``.
    """
    connection = recorder.connection
    check_lock(connection)
    get_backend(connection).lock_migration_history()
    if recorder.is_recorded(migration) is not is_applied:
        verb = "reverted" if is_applied else "applied"
        raise CommandError(
            f"Another process has {verb} {migration}. Run the command again."
        )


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
