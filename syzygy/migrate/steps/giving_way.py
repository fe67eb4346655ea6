"""Roll back a data migration that keeps the application's queries waiting.

Nobody can predict how long a ``RunPython`` or ``RunSQL`` will hold its locks, so watch
for the queries that wait for them. Only one transaction is watched, and it's only
rolled back while it contains all of the work, so that a rerun repeats nothing that was
committed. ``WatchFromOutside`` does that on PostgreSQL, and ``WatchBetweenStatements``
on MySQL and MariaDB.
"""

import atexit
import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from copy import copy
from functools import partial
from threading import Event, Lock, Thread

from django.db import Error, OperationalError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration, RunPython
from django.db.migrations.operations.base import Operation

from syzygy import third_party
from syzygy.database.backends import errors, get_backend, timeouts
from syzygy.database.backends.base import Backend, Waiters
from syzygy.diagnostics import DiagnosedError, make_error
from syzygy.migrate.steps.connection_use import reporting_use
from syzygy.migrate.steps.resume.outline import Outline, Recovery, get_recovery
from syzygy.migrate.steps.resume.progress import Place
from syzygy.stages.recipes import CHOOSE_RECIPE
from syzygy.utils.output import say_once

LIMIT_SECONDS = 10
POLL_SECONDS = 0.25
# The clock starts once this many transactions have had to wait. One or two are more
# likely to be a backup or a leftover worker than a site that has stalled.
CROWD = 3

_REMAINS = (
    "The migration isn't recorded, but those that ran before it stay applied. Any "
    "effects of its code outside the database, such as mail or files, remain, and a "
    "rerun will repeat them."
)
_USE_BATCHES = (
    "Change the rows in batches with Backfill or for_each_batch(), in a migration that "
    'has "atomic = False" and no other operations. Keep any others in the same order, '
    f"in migrations before and after it. {CHOOSE_RECIPE}"
)
_ALLOW_LOCK = (
    "To let queries wait until the migration finishes, run the command with "
    '"--allow-long-locks" at a quiet time.'
)
_ALLOW_OWN_LOCK = f'{_ALLOW_LOCK} You can also set "allow_long_locks = True" on it.'
# SQL that asks about the previous statement, which mustn't be one of Syzygy's. A word
# in backticks is just a name, such as a column called error_count.
_READS_LAST_RESULT = re.compile(
    r"(?i)(?<!`)\b((ROW|WARNING|ERROR)_COUNT|FOUND_ROWS|DIAGNOSTICS|SHOW)\b"
)
# Held while a second connection is open, or waits for a slot in a pooler. Otherwise, a
# series of quick migrations could add one such connection each.
_second_connection = Lock()
# Migrations don't wait for that connection, but exiting in the middle of its TLS
# handshake could crash the process.
atexit.register(_second_connection.acquire, timeout=POLL_SECONDS)


class Clock:
    """Adds up the time for which a migration has kept a crowd waiting.

    It doesn't go by the longest wait, since each client may time out and try again.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._everyone: set[object] = set()
        self._previous: set[object] = set()

    def add(self, seconds: float, waiters: set[object]) -> None:
        """Record who is waiting now, ``seconds`` after the previous look."""
        self._everyone |= waiters
        if len(self._everyone) < CROWD:
            return
        if not waiters.isdisjoint(self._previous):
            self.seconds += seconds
        elif waiters:
            # After a long gap, there's no telling how much of it they've waited.
            self.seconds += min(seconds, LIMIT_SECONDS / 5)
        self._previous = waiters


class Watch:
    """Watches one transaction. Its subclasses decide where and when to poll."""

    # The sentence that tells the user what was rolled back.
    outcome: str

    def __init__(self, backend: Backend, migration: Migration, clock: Clock) -> None:
        self.backend = backend
        self.migration = migration
        self.clock = clock
        self._mark = ""
        self._polled_at = 0.0
        # Why the transaction can't give way, if that's worth telling the user.
        self._problem = ""
        self._has_given_way = False
        self._is_over = Event()
        # Keeps a rollback from overlapping with a commit, on any connection.
        self._deciding = Lock()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the open transaction, and raise ``CommandError`` if it gives way."""
        began = self._polled_at = time.monotonic()
        with reporting_use(self._before_use):
            try:
                self._start()
                yield
            except Exception:
                self._stop()  # The error may arrive before the rollback is recorded.
                if not self._has_given_way:
                    raise
            finally:
                self._stop()
        # Check this even after a normal exit, since the code may swallow its errors.
        if self._has_given_way:
            raise self._make_error()
        if self._problem and time.monotonic() - began >= LIMIT_SECONDS:
            message = "This migration wasn't able to give way to other queries."
            say_once("giving-way", f"{message} {self._problem}")

    def _start(self) -> None:
        try:
            self._mark = self.backend.waiters.mark_transaction()
        except errors.Declined as error:
            self._give_up(error)

    def _stop(self) -> None:
        with self._deciding:
            self._is_over.set()

    def _give_up(self, error: Exception) -> None:
        self._problem = errors.get_reason(error)
        self._stop()

    def _before_use(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        if connection is not self.backend.connection:
            self._stop()  # A rerun might repeat what that connection commits.
        if self._has_given_way:
            raise OperationalError("The migration has given way to other queries.")

    def _poll(self, waiters: Waiters) -> None:
        """Advance the clock, and roll the transaction back if its time is up."""
        waiting = waiters.find(self._mark)
        previous, self._polled_at = self._polled_at, time.monotonic()
        self.clock.add(self._polled_at - previous, waiting)
        with self._deciding:
            if self.clock.seconds >= LIMIT_SECONDS and not self._is_over.is_set():
                waiters.roll_back(self._mark)
                self._has_given_way = True
                self._is_over.set()

    def _make_error(self) -> DiagnosedError:
        is_third_party = third_party.is_third_party(self.migration.app_label)
        return make_error(
            "gave-way",
            f"{self.migration} kept other queries waiting for {LIMIT_SECONDS} seconds.",
            _ALLOW_LOCK if is_third_party else (_USE_BATCHES, _ALLOW_OWN_LOCK),
            reason=f"{self.outcome} {_REMAINS}",
        )


class WatchFromOutside(Watch):
    """Watches an atomic migration from a second connection, in a thread.

    It ends the migration's session, which also stops a long statement or idle code.
    """

    outcome = "All of its operations were rolled back to let them through."

    def _start(self) -> None:
        super()._start()
        if self._is_over.is_set():
            return
        self._problem = "No connection was available to watch it."
        connection = self.backend.server.copy_connection()
        connection.inc_thread_sharing()
        # Connect at once. Later, the waiting clients may have taken every slot.
        Thread(target=self._run, args=[connection], daemon=True).start()

    def _run(self, connection: BaseDatabaseWrapper) -> None:
        waiters = get_backend(connection).waiters
        with _second_connection:
            if self._is_over.is_set():
                return
            try:
                with closing(connection), waiters.observing():
                    self._problem = ""
                    while not self._is_over.wait(POLL_SECONDS):
                        self._poll(waiters)
            except (Error, errors.Declined) as error:
                self._give_up(error)


class WatchBetweenStatements(Watch):
    """Watches a ``RunPython`` from its own connection, before each of its statements.

    A running statement is left to finish, since undoing it can take even longer.
    """

    outcome = (
        "Its RunPython was rolled back to let them through. Any earlier operations in "
        "the file remain, and the next run skips them."
    )

    def _before_use(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        if connection is self.backend.connection and sql and self._is_due(sql):
            try:
                self._poll(self.backend.waiters)
            except errors.Declined as error:
                self._give_up(error)
        super()._before_use(connection, sql)

    def _is_due(self, sql: str) -> bool:
        if self._is_over.is_set() or time.monotonic() < self._polled_at + POLL_SECONDS:
            return False
        if timeouts.is_in_own_transaction(self.backend.connection):
            return False
        return not _READS_LAST_RESULT.search(sql)


def watch_first_code(migration: Migration, outline: Outline, watch: Watch) -> Migration:
    """Return a copy of a migration whose first custom code is watched, if it's Python.

    Any later code comes after a commit, which a rerun would have to repeat.
    """
    is_first = True

    def run(method: Callable[..., None], *args: object) -> None:
        if not watch.backend.connection.in_atomic_block:
            method(*args)  # Django doesn't run this operation in a transaction.
            return
        with watch.watching():
            method(*args)

    def wrap(place: Place, operation: Operation) -> Operation:
        nonlocal is_first
        recovery = get_recovery(operation, is_backward=False)
        if is_first and recovery is Recovery.ASK and isinstance(operation, RunPython):
            operation = copy(operation)
            operation.database_forwards = partial(run, operation.database_forwards)  # type: ignore[method-assign]
        if recovery in {Recovery.ASK, Recovery.REPEAT}:
            is_first = False
        return operation

    return outline.replace_pieces(migration, wrap)
