"""Lock timeouts and retries.

A statement that waits for the lock of a table blocks every query that comes after it.
So the statement waits only briefly, and is then retried. In a transaction, the whole
transaction is retried, unless it has run Python code of the project.
"""

import random
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from threading import Timer
from typing import TypeVar

from django.core.management import CommandError
from django.db import DatabaseError, OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.backends import errors
from syzygy.backends.base import Backend, Blocker
from syzygy.utils.output import say
from syzygy.utils.sql.locks import locks_table, refuses_transaction

T = TypeVar("T")

# Seconds until a migration stops retrying.
GIVE_UP_AFTER = 600
# The same after Python code has run in the transaction, which may have locked rows.
GIVE_UP_AFTER_CODE = 10
# Seconds until the server ends a session that holds a table's lock, and sends nothing.
IDLE_SECONDS = 25
# The longest pause between two attempts, in seconds, before jitter is applied.
_MAX_PAUSE = 2
# A statement is reported as slow this many seconds after its lock timeout has passed.
_SLOW_AFTER = 0.3


class LockNotGranted(CommandError):
    """A lock wasn't granted, and retrying hasn't helped or isn't safe."""


@dataclass
class RunningMigration:
    """What the retries have to know about the migration that is running."""

    name: str
    # Whether Syzygy runs it in one transaction.
    is_atomic: bool
    # Whether it has Python code of the project, which may pause for any time.
    may_be_slow: bool
    # The tables that it has created so far.
    new_tables: Collection[str]
    # The description of the first such code that has started, or "".
    started_code: str = ""
    # The time.monotonic() after which no statement that follows that code is retried.
    deadline: float | None = None

    def note_code(self, description: str) -> None:
        """Note that Python code of the project is about to run."""
        if not self.started_code:
            self.started_code = description


class LockTimeouts:
    """An execute wrapper that sets a lock timeout for statements that lock a table.

    ``timeout`` is in seconds, and 0 means no limit. ``statement`` is the last statement
    that got the timeout. It is used to find the blocking session.
    """

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.connection = backend.connection
        self.timeout = backend.get_lock_timeout() or 0.0
        self.give_up_after: float = GIVE_UP_AFTER
        self.statement = ""
        self.reports_delays = True
        self._is_retrying = False
        # There are several if a migration calls "migrate".
        self._migrations: list[RunningMigration] = []
        self._is_in_callers_transaction = self.connection.in_atomic_block

    def __call__(self, execute: Callable[..., T], sql: str, *args: object) -> T:
        """Run a statement of the connection."""
        vendor = self.connection.vendor
        if not locks_table(str(sql), vendor):
            return execute(sql, *args)

        in_transaction = self.connection.in_atomic_block
        # The server can't tell a process that is frozen from code that is slow.
        may_be_idle = in_transaction and self._may_be_slow()

        def run() -> T:
            if self.connection.in_atomic_block and not may_be_idle:
                self.backend.limit_idle_time(IDLE_SECONDS)
            with self._reporting_delay(sql):
                return execute(sql, *args)

        # A timeout would abort the transaction, and no caller would retry it.
        if in_transaction and not self._is_retrying:
            return run()
        self.statement = sql
        if self._find_unrepeatable():
            return self.retry(partial(self._limit_in_savepoint, run))
        if in_transaction and self.connection.features.can_rollback_ddl:
            # The caller retries the whole transaction.
            return self.limit(run)
        if refuses_transaction(str(sql), vendor):
            return self.retry(partial(self._limit_without_transaction, run))
        return self.retry(partial(self.limit, run))

    def _may_be_slow(self) -> bool:
        """Return whether the open transaction may include code of the project."""
        # Syzygy retries its own transactions. Others may be those of signal receivers.
        if self._is_in_callers_transaction or not self._is_retrying:
            return True
        return any(migration.may_be_slow for migration in self._migrations)

    def _find_unrepeatable(self) -> RunningMigration | None:
        """Return the migration whose open transaction has run code of the project."""
        for migration in self._migrations:
            if migration.is_atomic and migration.started_code:
                return migration
        return None

    def _limit_in_savepoint(self, run: Callable[[], T]) -> T:
        with transaction.atomic(self.connection.alias):
            return self.limit(run)

    @contextmanager
    def _reporting_delay(self, sql: str) -> Iterator[None]:
        """Print a message if the block takes longer than the lock timeout."""
        if not self.reports_delays:
            yield
            return
        one_line = " ".join(str(sql).split())
        excerpt = one_line[:150]
        message = f"This statement is slow, and may block other queries: {excerpt}"
        # The timer's thread needs this thread's context variables for its output.
        context = copy_context()
        timer = Timer(self.timeout + _SLOW_AFTER, context.run, args=[say, message])
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def limit(self, run: Callable[[], T]) -> T:
        """Call ``run`` with the lock timeout, and return its result.

        Raises ``OperationalError`` if the timeout expires.
        """
        if not self.timeout:
            return run()
        with (
            transaction.atomic(self.connection.alias, savepoint=False),
            self.backend.limiting_lock_waits(self.timeout),
        ):
            return run()

    def run_migration(
        self, run: Callable[[], None], migration: RunningMigration
    ) -> None:
        """Call ``run``, and retry an atomic migration until its Python code starts.

        Raises :class:`LockNotGranted` if the migration can't get a lock.
        """

        def attempt() -> None:
            self._migrations.append(migration)
            try:
                run()
            except LockNotGranted as error:
                if migration.started_code:
                    error.add_note(_describe_stop(migration))
                raise
            except OperationalError as error:
                is_about_lock = errors.get_code(error) in errors.LOCK_NOT_GRANTED
                if not (is_about_lock and migration.started_code):
                    raise
                cause = self._investigate(error)
                message = f"Gave up waiting for a lock. {cause}"
                raise LockNotGranted(
                    f"{message}\n{_describe_stop(migration)}"
                ) from error
            finally:
                self._migrations.pop()

        if migration.is_atomic:
            self.retry(attempt)
        else:
            # Each statement is retried by itself.
            attempt()

    def _limit_without_transaction(self, run: Callable[[], T]) -> T:
        if not self.timeout:
            return run()
        with self.backend.limiting_lock_waits(self.timeout):
            return run()

    def retry(self, run: Callable[[], T]) -> T:
        """Call ``run`` until it gets its locks, and return its result.

        Raises :class:`LockNotGranted` after ``give_up_after`` seconds. In a transaction
        that has run code of the project, ``run`` has to use a savepoint, and its
        ``OperationalError`` is raised as soon as waiting would harm clients.
        """
        was_retrying = self._is_retrying
        self._is_retrying = True
        try:
            return self._retry(run)
        finally:
            self._is_retrying = was_retrying

    def _retry(self, run: Callable[[], T]) -> T:
        deadline = time.monotonic() + self.give_up_after
        attempts = 0
        while True:
            try:
                return run()
            except OperationalError as error:
                if errors.get_code(error) not in errors.LOCK_NOT_GRANTED:
                    raise
                if not self._may_keep_waiting(error):
                    raise
                attempts += 1
                self._handle_timeout(error, deadline, is_first=attempts == 1)
            pause = min(_MAX_PAUSE, attempts**2 / 10)
            jitter = random.uniform(0.5, 1.5)  # noqa: S311 - it's no secret
            time.sleep(pause * jitter)

    def _may_keep_waiting(self, error: OperationalError) -> bool:
        """Return whether clients can bear the locks that stay during a retry."""
        migration = self._find_unrepeatable()
        if migration is None:
            return True
        # In a deadlock, the other session waits for a lock that the transaction keeps.
        if errors.get_code(error) in errors.DEADLOCK:
            return False
        if migration.deadline is None:
            migration.deadline = time.monotonic() + GIVE_UP_AFTER_CODE
        if time.monotonic() >= migration.deadline:
            return False
        return not self.backend.blocks_clients(migration.new_tables)

    def _handle_timeout(
        self, timeout: OperationalError, deadline: float, *, is_first: bool
    ) -> None:
        """Cancel any autovacuum, and name the blocking session after the first timeout.

        Raises :class:`LockNotGranted` if ``time.monotonic()`` is past ``deadline``.
        """
        cause = self._investigate(timeout)
        if time.monotonic() > deadline:
            message = f"Gave up waiting for a lock. {cause}"
            raise LockNotGranted(message) from timeout
        if is_first:
            say(f"Waiting for a lock. {cause}")

    def _investigate(self, timeout: OperationalError) -> str:
        """Cancel any autovacuum, and return why a lock wasn't granted."""
        if errors.get_code(timeout) in errors.DEADLOCK:
            return "The server has detected a deadlock with another session."
        try:
            blocker = self.backend.find_blocker(self.statement)
            if blocker is not None:
                self.backend.cancel_autovacuum(blocker.table)
        except DatabaseError as error:
            if errors.is_cancellation(error):
                raise
            reason = errors.get_reason(error)
            return f"The session that holds the lock is unknown: {reason}"
        return _describe_blocker(blocker)


def _describe_stop(migration: RunningMigration) -> str:
    """Return why a migration isn't retried, what state it is in, and what to do."""
    if migration.is_atomic:
        outcome = (
            "All its changes to this database were rolled back, but no other effects "
            "of the code."
        )
    else:
        outcome = (
            "Only the statement or the transaction that has failed was rolled back."
        )
    return (
        f"{migration.name} isn't retried, because its Python code has run "
        f"({migration.started_code}). {outcome}\n"
        "You can run the command again, which may run the code again. To avoid this "
        "error, split the migration, so that the code has a migration of its own, and "
        "changes few rows in each transaction."
    )


def _describe_blocker(blocker: Blocker | None) -> str:
    if blocker is None:
        return "The table is constantly in use."
    return " ".join(blocker.description.split())


def lock_timeouts(backend: Backend) -> AbstractContextManager[object]:
    """Give the statements of a connection lock timeouts, if the server has them."""
    if not backend.has_lock_timeout:
        return nullcontext()
    # A migration that calls "migrate" shares the retries of the outer command.
    if get_lock_timeouts(backend.connection):
        return nullcontext()
    return backend.connection.execute_wrapper(LockTimeouts(backend))


def get_lock_timeouts(connection: BaseDatabaseWrapper) -> LockTimeouts | None:
    """Return the wrapper that :func:`lock_timeouts` has installed, or ``None``."""
    for wrapper in connection.execute_wrappers:
        if isinstance(wrapper, LockTimeouts):
            return wrapper
    return None


def retry(connection: BaseDatabaseWrapper, run: Callable[[], T]) -> T:
    """Call ``run``, and call it again each time that a lock timeout expires.

    Returns the result of ``run``. Raises :class:`LockNotGranted` if retrying doesn't
    help.
    """
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        return run()
    return timeouts.retry(run)


def run_migration(
    connection: BaseDatabaseWrapper,
    run: Callable[[], None],
    migration: RunningMigration,
) -> None:
    """Call ``run``, with :meth:`LockTimeouts.run_migration` if the server has them."""
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        run()
    else:
        timeouts.run_migration(run, migration)


@contextmanager
def giving_up_after(connection: BaseDatabaseWrapper, seconds: float) -> Iterator[None]:
    """Inside the block, stop retrying after at most ``seconds``."""
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        yield
        return
    previous_limit = timeouts.give_up_after
    timeouts.give_up_after = min(seconds, previous_limit)
    try:
        yield
    finally:
        timeouts.give_up_after = previous_limit


@contextmanager
def expecting_delays(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Inside the block, don't warn that a slow statement may block other queries."""
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        yield
        return
    reported_delays = timeouts.reports_delays
    timeouts.reports_delays = False
    try:
        yield
    finally:
        timeouts.reports_delays = reported_delays
