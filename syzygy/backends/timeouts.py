"""Lock timeouts and retries.

A statement that waits for the lock of a table blocks every query that comes after it.
So it waits only briefly, and is tried again.
"""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import copy_context
from functools import lru_cache, partial
from threading import Timer
from typing import Any, TypeVar

from django.core.management import CommandError
from django.db import DatabaseError, OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.backends import errors
from syzygy.backends.base import Backend
from syzygy.output import say
from syzygy.sql import locks_table

T = TypeVar("T")

# Seconds until a migration stops retrying.
GIVE_UP_AFTER = 600
# Most statements recur, above all with many tenants.
_locks_table = lru_cache(maxsize=256)(locks_table)


class LockNotGranted(CommandError):
    """A migration has retried for ``GIVE_UP_AFTER`` seconds, and hasn't got a table's lock."""


class LockTimeouts:
    """An execute wrapper that gives a lock timeout to each statement that locks a table.

    ``statement`` is the last such statement, by which the session that blocks it is
    found.
    """

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.connection = backend.connection
        self.timeout = backend.get_lock_timeout() or 0.0
        self.give_up_after: float = GIVE_UP_AFTER
        self.statement = ""
        self._is_retrying = False

    def __call__(self, execute: Callable[..., T], sql: str, *args: Any) -> T:
        """Run a statement of the connection."""
        if not _locks_table(str(sql)):
            return execute(sql, *args)

        def run() -> T:
            with self._reporting_delay(sql):
                return execute(sql, *args)

        in_transaction = self.connection.in_atomic_block
        # Nothing would try the transaction again.
        if in_transaction and not self._is_retrying:
            return run()
        self.statement = sql
        if in_transaction and self.connection.features.can_rollback_ddl:
            return self.limit(run)
        return self.retry(partial(self.limit, run))

    @contextmanager
    def _reporting_delay(self, sql: str) -> Iterator[None]:
        beginning = " ".join(sql.split())[:150]
        message = f"This statement is slow, and may block other queries: {beginning}"
        timer = Timer(self.timeout + 0.3, copy_context().run, [say, message])
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def limit(self, run: Callable[[], T]) -> T:
        """Call ``run`` with the lock timeout. Raises ``OperationalError`` if that expires."""
        if not self.timeout:
            return run()
        with (
            transaction.atomic(self.connection.alias, savepoint=False),
            self.backend.limiting_lock_waits(self.timeout, self.statement),
        ):
            return run()

    def retry(self, run: Callable[[], T]) -> T:
        """Call ``run`` until it gets its locks. Raises :class:`LockNotGranted` in the end."""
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
                blocker = self._describe_blocker()
                if time.monotonic() > deadline:
                    raise LockNotGranted(
                        f"Gave up waiting for a lock. {blocker}"
                    ) from error
            attempts += 1
            if attempts == 1:
                say(f"Waiting for a lock. {blocker}")
            pause = min(2, attempts**2 / 10)
            time.sleep(pause * random.uniform(0.5, 1.5))  # noqa: S311 - it's no secret

    def _describe_blocker(self) -> str:
        try:
            description = self.backend.describe_blocker(self.statement)
        except DatabaseError as error:
            return f"The session that holds the lock is unknown: {errors.get_reason(error)}"
        return (
            " ".join(description.split())
            if description
            else "The table is constantly in use."
        )


def lock_timeouts(backend: Backend) -> AbstractContextManager[object]:
    """Give the statements of a connection lock timeouts, if the server has them."""
    if not backend.has_lock_timeout:
        return nullcontext()
    return backend.connection.execute_wrapper(LockTimeouts(backend))


def get_lock_timeouts(connection: BaseDatabaseWrapper) -> LockTimeouts | None:
    """Return the wrapper that :func:`lock_timeouts` has installed, if it has."""
    for wrapper in connection.execute_wrappers:
        if isinstance(wrapper, LockTimeouts):
            return wrapper
    return None


def retry(connection: BaseDatabaseWrapper, run: Callable[[], T]) -> T:
    """Call ``run``, and again each time that a lock timeout expires in it."""
    timeouts = get_lock_timeouts(connection)
    return timeouts.retry(run) if timeouts else run()


@contextmanager
def giving_up_after(connection: BaseDatabaseWrapper, seconds: float) -> Iterator[None]:
    """Stop retrying sooner than usual."""
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        yield
        return
    usual = timeouts.give_up_after
    timeouts.give_up_after = min(seconds, usual)
    try:
        yield
    finally:
        timeouts.give_up_after = usual
