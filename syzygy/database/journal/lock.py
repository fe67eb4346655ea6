"""Ensure that one process at a time migrates a database, and each migration runs once.

A process that has lost the lock changes nothing more, because another process may have
taken over. It never takes the lock again: its plan would be out of date.
"""

import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple, TypeVar

from django.core.management import CommandError
from django.db import DatabaseError, Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration

from syzygy import conf
from syzygy.database.backends import get_backend
from syzygy.database.backends.base import Backend, OwnQuery
from syzygy.database.backends.errors import CannotLock, get_reason, is_cancellation
from syzygy.database.journal.loader import Recorder
from syzygy.diagnostics import make_error
from syzygy.utils import internals

T = TypeVar("T")

_LOST = "This command has lost the migration lock, so another process may be migrating."
# These statements change nothing: a read by the ORM, and the control of a session. A
# RunSQL may have further statements after a semicolon.
_HARMLESS = re.compile(r"""(SELECT ["`]|SET |SHOW )[^;]*""")
_RETRY_INTERVAL = 0.3  # Seconds.


class LockUnavailable(CommandError):
    """A lock can't work on this host. The message names the setting that omits it."""


class _Holder(NamedTuple):
    """A thread that works on a database."""

    thread_id: int
    alias: str


class _SessionLock:
    """The migration lock, which a connection needs to change anything."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.connection = backend.connection
        self.attempts = backend.migration_lock.attempt()
        self.was_taken = False

    def try_to_take(self) -> bool:
        """Try to take the lock without waiting, and return whether that succeeded.

        Raises :class:`LockUnavailable` if the lock can't work at all.
        """
        try:
            self.was_taken = next(self.attempts)
        except (CannotLock, DatabaseError) as error:
            if is_cancellation(error):
                raise
            raise LockUnavailable(
                f"The migration lock can't be taken. {get_reason(error)}\n"
                "To migrate without it, set MIGRATION_LOCK = False, and make sure that "
                "only one command runs at a time."
            ) from error
        return self.was_taken

    def check(self) -> None:
        """Raise ``CommandError`` if the lock was taken, and has been lost."""
        if not self.was_taken:
            return
        advice = self.backend.migration_lock.advice_if_lost
        message = f"{_LOST} The command changes nothing more. {advice}"
        # The check may be part of the cleanup after an error, which mustn't get lost.
        cause = sys.exception()
        if isinstance(cause, Error):
            message += f"\nBefore that, a statement has failed: {get_reason(cause)}"
        else:
            cause = None
        try:
            is_kept = next(self.attempts, False)
        except Error as error:
            raise make_error("lost-lock", f"{message}\n{error}".strip()) from error
        if not is_kept:
            self.attempts.close()
            raise make_error("lost-lock", message) from cause

    @contextmanager
    def guarding(self) -> Iterator[None]:
        """Check the lock before each lasting change, and release it after the block."""
        with (
            closing(self.attempts),
            self.connection.execute_wrapper(self._execute),
            internals.checking_commits(self.connection, self.check),
        ):
            yield

    def _execute(self, execute: Callable[..., T], sql: object, *args: object) -> T:
        connection = self.connection
        # The commit of a transaction is checked instead of its statements.
        can_roll_back = (
            connection.in_atomic_block and connection.features.can_rollback_ddl
        )
        is_harmless = isinstance(sql, OwnQuery) or _HARMLESS.fullmatch(str(sql))
        if can_roll_back or is_harmless or not self.was_taken:
            return execute(sql, *args)
        self.check()
        # The lock may still be lost, for example while the statement waits for a row.
        with self.backend.migration_lock.committing_separately(str(sql)):
            return execute(sql, *args)


# The migration locks that are taken.
_migration_locks: dict[_Holder, _SessionLock] = {}


def _get_holder(connection: BaseDatabaseWrapper) -> _Holder:
    return _Holder(threading.get_ident(), connection.alias)


@contextmanager
def migration_lock(
    connection: BaseDatabaseWrapper,
    say: Callable[[str], None],
    is_needless: Callable[[], bool] = lambda: False,
) -> Iterator[bool]:
    """Wait until no other process migrates this database, and take the lock.

    ``say`` prints a line of progress. The lock is released at the end of the block, or
    if the process dies. ``MIGRATION_LOCK = False`` turns it off.

    Provides whether the block may migrate. That is false if ``is_needless``, which is
    called again and again while another process has the lock, has ended the wait.

    Raises :class:`LockUnavailable`. If the lock is lost, the connection's next change
    or commit raises ``CommandError``.
    """
    holder = _get_holder(connection)
    # A migration that calls "migrate" runs under the lock of the outer command.
    if holder in _migration_locks or not conf.get("MIGRATION_LOCK"):
        yield True
        return
    # A failure to connect has nothing to do with the lock.
    connection.ensure_connection()
    lock = _SessionLock(get_backend(connection))
    with lock.guarding():
        if not lock.try_to_take():
            say("Another process is migrating this database. Waiting for it to finish.")
            # The server may close the connection while it is idle.
            connection.close()
            while not lock.try_to_take():
                if is_needless():
                    yield False
                    return
                time.sleep(_RETRY_INTERVAL)
        _migration_locks[holder] = lock
        try:
            yield True
        finally:
            del _migration_locks[holder]


def claim(recorder: Recorder, migration: Migration, *, is_applied: bool) -> None:
    """Make sure that no other process applies or reverts a migration, or has done so.

    ``is_applied`` is the state of the migration that the plan expects. Call this at the
    start of the migration's transaction: it blocks other processes until that
    transaction ends, even if the migration lock is lost in the meantime.

    Raises ``CommandError`` if the lock is lost, or the migration is in another state.
    """
    connection = recorder.connection
    lock = _migration_locks.get(_get_holder(connection))
    if lock:
        # Python code may have effects that the check of the commit can't prevent.
        lock.check()
    get_backend(connection).migration_lock.lock_history()
    is_recorded = recorder.is_recorded(migration)
    if is_recorded != is_applied:
        verb = "reverted" if is_applied else "applied"
        raise make_error(
            "concurrent-migration",
            f"Another process has {verb} {migration}. Run the command again.",
        )
