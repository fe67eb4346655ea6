"""Lock timeouts and retries.

A statement that waits for the lock of a table blocks every query that comes after it.
So the statement waits only briefly, and is then retried.
"""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import copy_context
from functools import partial
from threading import Timer
from typing import TypeVar

from django.core.management import CommandError
from django.db import DatabaseError, OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.backends import errors
from syzygy.backends.base import Backend, Blocker
from syzygy.output import say
from syzygy.sql.locks import locks_table, refuses_transaction

T = TypeVar("T")

# Seconds until a migration stops retrying.
GIVE_UP_AFTER = 600
# The longest pause between two attempts, in seconds, before jitter is applied.
_MAX_PAUSE = 2
# A statement is reported as slow this many seconds after its lock timeout has passed.
_SLOW_AFTER = 0.3


class LockNotGranted(CommandError):
    """A table's lock wasn't granted in ``GIVE_UP_AFTER`` seconds of retrying."""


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
        self._is_retrying = False

    def __call__(self, execute: Callable[..., T], sql: str, *args: object) -> T:
        """Run a statement of the connection."""
        vendor = self.connection.vendor
        if not locks_table(str(sql), vendor):
            return execute(sql, *args)

        def run() -> T:
            with self._reporting_delay(sql):
                return execute(sql, *args)

        in_transaction = self.connection.in_atomic_block
        # A timeout would abort the transaction, and no caller would retry it.
        if in_transaction and not self._is_retrying:
            return run()
        self.statement = sql
        if in_transaction and self.connection.features.can_rollback_ddl:
            # The caller retries the whole transaction.
            return self.limit(run)
        if refuses_transaction(str(sql), vendor):
            return self.retry(partial(self._limit_without_transaction, run))
        return self.retry(partial(self.limit, run))

    @contextmanager
    def _reporting_delay(self, sql: str) -> Iterator[None]:
        """Print a message if the block takes longer than the lock timeout."""
        one_line = " ".join(sql.split())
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

    def _limit_without_transaction(self, run: Callable[[], T]) -> T:
        if not self.timeout:
            return run()
        with self.backend.limiting_lock_waits(self.timeout):
            return run()

    def retry(self, run: Callable[[], T]) -> T:
        """Call ``run`` until it gets its locks, and return its result.

        Raises :class:`LockNotGranted` after ``give_up_after`` seconds.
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
                attempts += 1
                self._handle_timeout(error, deadline, is_first=attempts == 1)
            pause = min(_MAX_PAUSE, attempts**2 / 10)
            jitter = random.uniform(0.5, 1.5)  # noqa: S311 - it's no secret
            time.sleep(pause * jitter)

    def _handle_timeout(
        self, timeout: OperationalError, deadline: float, *, is_first: bool
    ) -> None:
        """Cancel any autovacuum, and name the blocking session after the first timeout.

        Raises :class:`LockNotGranted` if ``time.monotonic()`` is past ``deadline``.
        """
        try:
            blocker = self.backend.find_blocker(self.statement)
            if blocker is not None:
                self.backend.cancel_autovacuum(blocker.table)
        except DatabaseError as error:
            reason = errors.get_reason(error)
            description = f"The session that holds the lock is unknown: {reason}"
        else:
            description = _describe_blocker(blocker)
        if time.monotonic() > deadline:
            message = f"Gave up waiting for a lock. {description}"
            raise LockNotGranted(message) from timeout
        if is_first:
            say(f"Waiting for a lock. {description}")


def _describe_blocker(blocker: Blocker | None) -> str:
    if blocker is None:
        return "The table is constantly in use."
    return " ".join(blocker.description.split())


def lock_timeouts(backend: Backend) -> AbstractContextManager[object]:
    """Give the statements of a connection lock timeouts, if the server has them."""
    if not backend.has_lock_timeout:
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
