"""Run migrations with a short lock timeout, and retry when it expires.

While a statement such as ALTER TABLE waits for a table lock, every later query on that
table queues behind it. To keep that queue short, the statement gives up quickly and
tries again. If it's in a transaction, the whole transaction is retried, unless it has
already run the project's Python code (such as a ``RunPython``).

If a transaction contains none of the project's own code or SQL, the timeout is set once
at the start. Otherwise, it's set and reset around each statement that locks a table, so
that everything else runs just as it would under Django.

The user's SQL may manage its own transactions or table locks. It gets the timeout too,
but it isn't wrapped in a transaction, and anything it may have committed is never
retried.
"""

import random
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from threading import Timer
from typing import Any

from django.core.management import CommandError
from django.db import DatabaseError, InternalError, OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.encoding import force_str

from syzygy.analysis.sql.locks import locks_shared_table, locks_table
from syzygy.analysis.sql.text import parse, unquote
from syzygy.analysis.sql.transactions import TransactionControl, get_control
from syzygy.database.backends import errors
from syzygy.database.backends.base import Backend, Blocker
from syzygy.database.backends.own_transactions import OwnTransactions
from syzygy.stages.recipes import RISK_WITHOUT_LOCK
from syzygy.utils import internals
from syzygy.utils.output import say

# How long a migration keeps retrying, in seconds.
GIVE_UP_AFTER = 600
# How long a migration keeps retrying, in seconds, once the project's Python code has
# run in its transaction. This limit is shorter because that code may have locked rows.
GIVE_UP_AFTER_CODE = 10
# How many seconds a session may sit idle while holding a table lock before the server
# terminates it.
IDLE_SECONDS = 25
# The longest pause between two attempts, in seconds, before jitter is applied.
_MAX_PAUSE = 2
# A statement is reported as slow this many seconds after its lock timeout has passed.
_SLOW_AFTER = 0.3
# If an atomic migration fails to get a lock within this many seconds of starting, its
# next attempt takes that lock first. See LockTimeouts._reorder().
#
# Slower migrations aren't reordered, since the table would stay locked during their
# slow work. Holding it that long could also make the application's queries fail: once a
# query has waited a second for the table, PostgreSQL checks for a deadlock, and aborts
# the query if the migration is in turn waiting for a lock that its transaction holds.
_REORDER_WITHIN = 0.7


class LockNotGranted(CommandError):
    """A lock couldn't be acquired, and retrying either didn't help or isn't safe."""


class Handling(Enum):
    """How a statement runs. ``LockTimeouts.choose_handling()`` lists the cases."""

    AS_WRITTEN = auto()
    UNCHANGED = auto()
    UNDER_SET_TIMEOUT = auto()
    WITHOUT_TIMEOUT = auto()
    RETRY_IN_TRANSACTION_OF_CODE = auto()
    RETRY_IN_SAVEPOINT = auto()
    RETRY_TRANSACTION = auto()
    RETRY_STATEMENT = auto()


@dataclass
class RunningMigration:
    """What the retry logic needs to know about the migration that's running."""

    name: str
    # Whether Syzygy runs it in one transaction.
    is_atomic: bool
    # Whether it contains the project's Python code, which could pause for any length of
    # time.
    may_be_slow: bool
    # The tables that it has created so far.
    new_tables: Collection[str]
    # A description of the first Python code from the project that the migration ran,
    # such as a RunPython. This is "" until such code starts.
    started_code: str = ""
    # Whether its SQL may have committed part of the migration.
    has_committed: bool = False
    # The time.monotonic() value after which blocked statements stop being retried. It
    # only applies once the migration can't be restarted; see is_repeatable.
    deadline: float | None = None
    # LOCK statements to run before its operations. See LockTimeouts._reorder().
    first_locks: list[str] = field(default_factory=list)
    # The time.monotonic() value when the latest attempt started taking locks.
    began: float = 0

    @property
    def is_repeatable(self) -> bool:
        """Whether the migration can safely be rolled back and started again.

        That's the case if a rollback would erase all of its effects so far.
        """
        return not self.started_code and not self.has_committed

    def take_first_locks(self, backend: Backend) -> None:
        """Start by taking the locks that earlier attempts failed to get."""
        self.began = time.monotonic()
        for statement in self.first_locks:
            backend.execute_ddl(statement)

    def note_code(self, description: str) -> None:
        """Record that the project's Python code is about to run."""
        if not self.started_code:
            self.started_code = description


class LockTimeouts:
    """An execute wrapper that sets a lock timeout for statements that lock a table.

    The ``statement`` attribute holds the latest such statement, so that the session
    blocking it can be found. Statements on ``exempt_tables`` don't get a timeout.
    """

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.connection = backend.connection
        self.locks = backend.locks
        self._timeout = self.locks.get_lock_timeout() or 0.0
        self.exempt_tables: set[str] = set()
        self.give_up_after: float = GIVE_UP_AFTER
        self.statement = ""
        self.own_transactions = OwnTransactions(backend)
        self.reports_delays = True
        # Whether the database had no tables when the command began.
        self.is_database_new = False
        self._is_retrying = False
        # Whether the timeouts are already set for the rest of the current transaction.
        self._is_transaction_limited = False
        # The running migrations. This is a stack because a migration can call
        # "migrate".
        self._migrations: list[RunningMigration] = []
        self._is_in_callers_transaction = self.connection.in_atomic_block

    @property
    def timeout(self) -> float:
        """The lock timeout for ``statement`` in seconds, or 0 for no limit."""
        if self.exempt_tables:
            statements = parse(self.statement, self.connection.vendor)
            tables = {unquote(parsed.table) for parsed in statements if parsed.table}
            if tables and tables <= self.exempt_tables:
                return 0
        return self._timeout

    def __call__[T](self, execute: Callable[..., T], query: object, *args: Any) -> T:
        """Run a statement, applying a lock timeout and retries where appropriate."""
        connection = self.connection
        run: Callable[[], T] = partial(execute, query, *args)
        sql = _get_text(query, connection)
        in_transaction = connection.in_atomic_block or self.own_transactions.is_open
        control = get_control(sql, connection.vendor, in_transaction=in_transaction)
        handling = self.choose_handling(sql, control)
        if handling is Handling.AS_WRITTEN:
            return self._run_as_written(run, sql, control, context=args[-1])
        if handling is Handling.UNCHANGED:
            return run()
        if handling is Handling.UNDER_SET_TIMEOUT:
            self.statement = sql
            with self._reporting_delay(sql):
                return run()

        run = self._watch(run, sql)
        if handling is Handling.WITHOUT_TIMEOUT:
            return run()
        self.statement = sql
        match handling:
            case Handling.RETRY_IN_TRANSACTION_OF_CODE:
                return self._retry_in_transaction_of_code(run)
            case Handling.RETRY_IN_SAVEPOINT:
                return self.retry(partial(self._limit_in_savepoint, run))
            case Handling.RETRY_TRANSACTION:
                return self.limit(run)
            case Handling.RETRY_STATEMENT:
                return self._retry_statement(run)

    def choose_handling(self, sql: str, control: TransactionControl) -> Handling:
        """Decide how to run a statement. The first matching case wins.

        ===============================================  ============================
        Case                                             Handling
        ===============================================  ============================
        The user's SQL manages its own transactions      AS_WRITTEN
        No table is locked, or the database is new       UNCHANGED
        ``atomic()`` has set the timeout already         UNDER_SET_TIMEOUT
        Its transaction couldn't recover from a timeout  WITHOUT_TIMEOUT
        The project's code has opened the transaction    RETRY_IN_TRANSACTION_OF_CODE
        Syzygy's transaction has run the project's code  RETRY_IN_SAVEPOINT
        The caller can repeat the whole transaction      RETRY_TRANSACTION
        Anything else: the statement commits by itself   RETRY_STATEMENT
        ===============================================  ============================

        RETRY_IN_SAVEPOINT also applies once the migration's SQL may have committed part
        of its work.

        On MySQL, DDL commits any open transaction, so UNDER_SET_TIMEOUT and the first
        three RETRY cases never apply. Those statements get RETRY_STATEMENT, even in a
        transaction that the project's code opened.
        """
        if self._must_run_as_written(control):
            return Handling.AS_WRITTEN
        if self.is_database_new or not locks_table(sql, self.connection.vendor):
            return Handling.UNCHANGED
        if self._is_transaction_limited:
            return Handling.UNDER_SET_TIMEOUT
        in_transaction = self.locks.is_in_transaction()
        if in_transaction and not self._handles_timeout(sql):
            return Handling.WITHOUT_TIMEOUT
        can_roll_back = self.connection.features.can_rollback_ddl
        if in_transaction and not self._is_retrying:
            if can_roll_back:
                return Handling.RETRY_IN_TRANSACTION_OF_CODE
            return Handling.RETRY_STATEMENT
        if self._find_unrepeatable():
            return Handling.RETRY_IN_SAVEPOINT
        if in_transaction and can_roll_back:
            return Handling.RETRY_TRANSACTION
        return Handling.RETRY_STATEMENT

    def _must_run_as_written(self, control: TransactionControl) -> bool:
        """Return whether it's unsafe to wrap the SQL in a transaction and retry it."""
        if self.own_transactions.is_open:
            return True
        if control.leaves_open or control.commits_midway:
            return True
        if not self.connection.in_atomic_block:
            # Outside atomic(), the SQL is safe to retry. That's true even for a script
            # that consists of a single BEGIN ... COMMIT transaction.
            return False
        if control.ends_transaction:
            return True
        has_committed = any(migration.has_committed for migration in self._migrations)
        return has_committed and self.locks.has_left_transaction()

    def _run_as_written[T](
        self,
        run: Callable[[], T],
        sql: str,
        control: TransactionControl,
        context: dict[str, Any],
    ) -> T:
        """Run SQL without wrapping it in a transaction, as the user manages their own.

        This is for SQL that opens or closes the user's transaction or table locks, and
        for SQL that runs while they're open.
        """
        connection = self.connection
        may_time_out = not connection.in_atomic_block or self._handles_timeout(sql)
        has_timeout = may_time_out and locks_shared_table(sql, connection.vendor)
        if has_timeout:
            self.statement = sql
            if self.locks.timeout_keeps_transaction and not control.commits_midway:
                run = partial(self.retry, run)
        timeout = self.timeout if has_timeout else 0
        with self.own_transactions.limiting_lock_waits(timeout, control):
            if control.commits_midway or not connection.in_atomic_block:
                self._note_commit()
            with self._reporting_delay(sql) if has_timeout else nullcontext():
                result = self.own_transactions.track(
                    run, control, context, has_timeout=has_timeout
                )
            if control.ends_transaction:
                self._note_commit()
        return result

    def _note_commit(self) -> None:
        for migration in self._migrations:
            migration.has_committed = True
        if self.connection.features.can_rollback_ddl:
            # A COMMIT in the user's SQL destroys the savepoint that Django's schema
            # editor created inside Syzygy's transaction. Make Django forget that
            # savepoint so that it doesn't try to release it later.
            internals.forget_savepoints(self.connection)

    def _watch[T](self, execute: Callable[[], T], sql: str) -> Callable[[], T]:
        """Wrap ``execute`` so that it warns if the statement is slow.

        In a transaction, the wrapper may also set an idle timeout. The server then ends
        the session if the process freezes, so that its locks aren't held forever.
        """
        # Skip the idle limit if the project's code may run, since the server can't tell
        # slow code from a frozen process.
        may_be_idle = self.locks.is_in_transaction() and self._may_be_slow()

        def run() -> T:
            if self.connection.in_atomic_block and not may_be_idle:
                self.locks.limit_idle_time(IDLE_SECONDS)
            with self._reporting_delay(sql):
                return execute()

        return run

    def _handles_timeout(self, sql: str) -> bool:
        """Return whether the current transaction could recover if ``sql`` timed out."""
        if self._is_retrying:
            return True
        if not self.locks.can_retry_in_transaction(sql):
            return False
        if self._is_in_callers_transaction or not self._migrations:
            return False
        return bool(self._migrations[-1].started_code)

    def _retry_in_transaction_of_code[T](self, run: Callable[[], T]) -> T:
        """Call ``run`` with a lock timeout in a transaction opened by project code."""
        # The transaction holds its locks between retries, which may block clients. Mark
        # the migration as atomic during this call, so that _may_keep_waiting() applies
        # its stricter limits, such as GIVE_UP_AFTER_CODE.
        self._migrations.append(replace(self._migrations[-1], is_atomic=True))
        try:
            return self.retry(partial(self._limit_in_savepoint, run))
        finally:
            self._migrations.pop()

    def _retry_statement[T](self, run: Callable[[], T]) -> T:
        """Call ``run`` with a lock timeout, for a statement that autocommits."""
        if self.locks.timeout_needs_transaction:
            try:
                return self.retry(partial(self.limit, run))
            except InternalError as error:
                # If the statement can't run in a transaction, fall through and run it
                # without one. Only the server can tell for sure, since it depends on
                # the kind of table and on installed extensions.
                if errors.get_code(error) not in errors.ACTIVE_TRANSACTION:
                    raise
        return self.retry(partial(self._limit_without_transaction, run))

    def _may_be_slow(self) -> bool:
        """Return whether the current transaction may include the project's code."""
        # Syzygy's own transactions always run inside retry(). Assume that any other
        # transaction runs the project's code, since a signal receiver could have opened
        # it, for example.
        if self._is_in_callers_transaction or not self._is_retrying:
            return True
        return any(migration.may_be_slow for migration in self._migrations)

    def _find_unrepeatable(self) -> RunningMigration | None:
        """Return the running atomic migration that can't be restarted, if any."""
        for migration in self._migrations:
            if migration.is_atomic and not migration.is_repeatable:
                return migration
        return None

    def _limit_without_transaction[T](self, run: Callable[[], T]) -> T:
        if not self.timeout:
            return run()
        with self.locks.limiting_lock_waits(self.timeout):
            return run()

    def _limit_in_savepoint[T](self, run: Callable[[], T]) -> T:
        with transaction.atomic(self.connection.alias):
            return self.limit(run)

    @contextmanager
    def _reporting_delay(self, sql: str) -> Iterator[None]:
        """Print a message if the block takes longer than the lock timeout."""
        if not self.reports_delays:
            yield
            return
        one_line = " ".join(sql.split())
        excerpt = one_line[:150]
        message = f"This statement is slow and may block other queries: {excerpt}"
        # The timer's thread needs this thread's context variables for its output.
        context = copy_context()
        timer = Timer(self.timeout + _SLOW_AFTER, context.run, args=[say, message])
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def limit[T](self, run: Callable[[], T]) -> T:
        """Call ``run`` with the lock timeout, and return its result.

        Raise ``OperationalError`` if the timeout expires.
        """
        if not self.timeout:
            return run()
        with (
            transaction.atomic(self.connection.alias, savepoint=False),
            self.locks.limiting_lock_waits(self.timeout),
        ):
            return run()

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Run the block in a transaction whose timeouts are set once, at the start.

        The block must not run any of the project's code or SQL, and the caller is
        responsible for retrying it. This does nothing on MySQL, which can't roll back
        DDL.
        """
        # Only set the timeouts in an outermost transaction. In a nested one, they would
        # outlast the block and stay in effect until the outer transaction ended.
        is_outermost = self.connection.autocommit and not self.own_transactions.is_open
        is_wanted = is_outermost and not self.is_database_new
        with self.backend.ddl.migration_transaction(sees_commits=False):
            if is_wanted and self.connection.in_atomic_block:
                self.locks.limit_idle_time(IDLE_SECONDS)
                if self.timeout:
                    self.locks.set_local_lock_timeout(self.timeout)
                self._is_transaction_limited = True
            try:
                yield
            finally:
                self._is_transaction_limited = False

    def run_migration(
        self, run: Callable[[], None], migration: RunningMigration
    ) -> None:
        """Call ``run``, retrying an atomic migration for as long as that's safe.

        Raise :class:`LockNotGranted` if the migration can't get a lock.
        """

        def attempt() -> None:
            self._migrations.append(migration)
            self.statement = ""
            try:
                with self.own_transactions.cleaning_up():
                    run()
            except LockNotGranted as error:
                if not migration.is_repeatable:
                    error.add_note(_describe_stop(migration))
                raise
            except OperationalError as error:
                if errors.get_code(error) not in errors.LOCK_NOT_GRANTED:
                    raise
                if migration.is_repeatable:
                    self._reorder(migration)
                    raise
                cause = self._investigate(error).description
                message = f"Gave up waiting for a lock. {cause}"
                raise LockNotGranted(
                    f"{message}\n{_describe_stop(migration)}"
                ) from error
            finally:
                self._migrations.pop()

        if migration.is_atomic:
            self.retry(attempt)
        else:
            # A non-atomic migration's statements are retried individually.
            attempt()

    def _reorder(self, migration: RunningMigration) -> None:
        """Make the next attempt start with the lock that this one failed to get.

        Suppose the migration locks table A and then B, while clients write to B and
        then A. The clients hold B while they wait for A, so retrying in the same order
        would keep failing.
        """
        seconds = time.monotonic() - migration.began
        if not migration.is_atomic or seconds > _REORDER_WITHIN:
            return
        if self.statement in migration.first_locks:
            failed = [self.statement]
        else:
            failed = self.locks.get_early_lock_sql(self.statement)
        others = [lock for lock in migration.first_locks if lock not in failed]
        migration.first_locks = failed + others

    def retry[T](self, run: Callable[[], T]) -> T:
        """Call ``run`` until it gets its locks, and return its result.

        Raise :class:`LockNotGranted` after ``give_up_after`` seconds.

        A transaction that has already run the project's code (such as a ``RunPython``)
        can't be restarted. In that case, ``run`` must use a savepoint, so that a
        timeout only rolls back the blocked statement. The transaction then keeps its
        earlier locks between attempts, so the ``OperationalError`` is re-raised if
        those locks block the application's queries, if there's a deadlock, or after
        ``GIVE_UP_AFTER_CODE`` seconds.
        """
        with internals.replacing(self, "_is_retrying", value=True):
            return self._retry(run)

    def _retry[T](self, run: Callable[[], T]) -> T:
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
                blocker = self._investigate(error)
                if time.monotonic() > deadline:
                    message = f"Gave up waiting for a lock. {blocker.description}"
                    raise LockNotGranted(message) from error
            attempts += 1
            if attempts == 1:
                say(f"Waiting for a lock. {blocker.description}")
            pause = min(_MAX_PAUSE, attempts**2 / 10)
            jitter = random.uniform(0.5, 1.5)  # noqa: S311 - it's no secret
            time.sleep(pause * jitter)
            blocker.wait(self.backend, attempts, deadline)

    def _may_keep_waiting(self, error: OperationalError) -> bool:
        """Return whether it's safe to retry while keeping the locks already held."""
        if self.own_transactions.is_open:
            # A deadlock rolls back the transaction's earlier statements too, so
            # retrying just this one would be wrong.
            return errors.get_code(error) not in errors.DEADLOCK
        migration = self._find_unrepeatable()
        if migration is None:
            return True
        # In a deadlock, the other session is waiting for a lock that this transaction
        # would keep holding, so a retry can't help.
        if errors.get_code(error) in errors.DEADLOCK:
            return False
        if migration.deadline is None:
            migration.deadline = time.monotonic() + GIVE_UP_AFTER_CODE
        if time.monotonic() >= migration.deadline:
            return False
        return not self.locks.blocks_clients(migration.new_tables)

    def _investigate(self, timeout: OperationalError) -> Blocker:
        """Find out what's blocking the statement, and cancel it if it's autovacuum."""
        if errors.get_code(timeout) in errors.DEADLOCK:
            return Blocker("The server detected a deadlock with another session.")
        if self.own_transactions.is_open:
            # Don't slip a query in between the statements of the user's transaction.
            return Blocker("Another session holds it.")
        try:
            blocker = self.locks.find_blocker(self.statement)
            if blocker is None:
                return Blocker("The table is constantly in use.")
            self.locks.cancel_autovacuum(blocker.table)
        except DatabaseError as error:
            if errors.is_cancellation(error):
                raise
            reason = errors.get_reason(error)
            return Blocker(f"Couldn't tell which session holds the lock: {reason}")
        return replace(blocker, description=" ".join(blocker.description.split()))


def _get_text(query: object, connection: BaseDatabaseWrapper) -> str:
    """Return the text of a query that was passed to ``cursor.execute()``.

    The drivers also accept bytes, and psycopg accepts objects from its ``sql`` module.
    """
    if hasattr(query, "as_string"):
        return str(query.as_string(connection.connection))
    return force_str(query, errors="replace")


def _describe_stop(migration: RunningMigration) -> str:
    """Explain why a migration wasn't retried, what state it's in, and what to do."""
    if migration.has_committed:
        return (
            f"{migration.name} wasn't retried because its SQL manages its own "
            "transactions. Anything it committed remains; the rest was rolled back.\n"
            "You can rerun the command, but that may repeat the committed work. To "
            "avoid this error, move the blocked statement to a migration of its "
            "own, without BEGIN and COMMIT."
        )
    if migration.is_atomic:
        outcome = (
            "All its changes to this database were rolled back, but any other effects "
            "of the code remain."
        )
    else:
        outcome = "Only the failed statement or transaction was rolled back."
    return (
        f"{migration.name} wasn't retried because its Python code has run "
        f"({migration.started_code}). {outcome}\n"
        "You can rerun the command, but that may run the code again. To avoid this "
        "error, move the code to a migration of its own and have it change only a "
        f"few rows per transaction.\n{RISK_WITHOUT_LOCK}"
    )


def lock_timeouts(backend: Backend) -> AbstractContextManager[object]:
    """Apply lock timeouts to a connection's statements, if the server supports them."""
    if not backend.features.has_lock_timeout:
        return nullcontext()
    # If a migration calls "migrate", reuse the outer command's wrapper.
    if get_lock_timeouts(backend.connection):
        return nullcontext()
    return backend.connection.execute_wrapper(LockTimeouts(backend))


def get_lock_timeouts(connection: BaseDatabaseWrapper) -> LockTimeouts | None:
    """Return the wrapper installed by :func:`lock_timeouts`, or ``None``."""
    for wrapper in connection.execute_wrappers:
        if isinstance(wrapper, LockTimeouts):
            return wrapper
    return None


def is_in_own_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the user's SQL has left a transaction or table lock open."""
    timeouts = get_lock_timeouts(connection)
    return timeouts is not None and timeouts.own_transactions.is_open


def retry[T](connection: BaseDatabaseWrapper, run: Callable[[], T]) -> T:
    """Call ``run`` and return its result, retrying whenever a lock timeout expires.

    Raise :class:`LockNotGranted` if retrying doesn't help.
    """
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        return run()
    return timeouts.retry(run)


def retry_atomic[T](connection: BaseDatabaseWrapper, run: Callable[[], T]) -> T:
    """Call ``run`` in a transaction, retrying whenever a lock timeout expires.

    This is :func:`retry` with each attempt wrapped in :meth:`LockTimeouts.atomic`. If
    lock timeouts aren't in use, just call ``run``, without starting a transaction.
    """
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        return run()
    return timeouts.retry(timeouts.atomic()(run))


def run_migration(
    connection: BaseDatabaseWrapper,
    run: Callable[[], None],
    migration: RunningMigration,
) -> None:
    """Call ``run``, via :meth:`LockTimeouts.run_migration` if timeouts are in use."""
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
    limit = min(seconds, timeouts.give_up_after)
    with internals.replacing(timeouts, "give_up_after", limit):
        yield


@contextmanager
def expecting_delays(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Inside the block, don't warn that a slow statement may block other queries."""
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        yield
        return
    with internals.replacing(timeouts, "reports_delays", value=False):
        yield
