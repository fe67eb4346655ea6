"""Lock timeouts and retries.

A statement that waits for the lock of a table blocks every query that comes after it.
So the statement waits only briefly, and is then retried. In a transaction, the whole
transaction is retried, unless it has run Python code of the project.

A transaction without the project's code or SQL gets the timeout once. In any other, it
is set and reset around each such statement, so that the rest runs as with Django.

A user's SQL may have transactions or table locks of its own. It gets the timeout too,
but no transaction around it, and nothing that it may have committed is retried.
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
from typing import Any, TypeVar

from django.core.management import CommandError
from django.db import DatabaseError, InternalError, OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.analysis.sql.locks import locks_shared_table, locks_table
from syzygy.analysis.sql.text import parse, unquote
from syzygy.analysis.sql.transactions import Scope, TransactionControl, get_control
from syzygy.database.backends import errors
from syzygy.database.backends.base import Backend, Blocker
from syzygy.stages.recipes import RISK_WITHOUT_LOCK
from syzygy.utils import internals
from syzygy.utils.output import say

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
# Only an attempt that fails within this many seconds changes the order of the locks.
# After a slower one, a table would stay locked during the slow work, and PostgreSQL
# would end a client that has waited for a second as the victim of a deadlock.
_REORDER_WITHIN = 0.7


class LockNotGranted(CommandError):
    """A lock wasn't granted, and retrying hasn't helped or isn't safe."""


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
    # Whether its SQL may have committed part of the migration.
    has_committed: bool = False
    # The time.monotonic() after which no statement is retried, once the migration isn't
    # repeatable.
    deadline: float | None = None
    # The LOCK statements that precede its operations. See LockTimeouts._reorder().
    first_locks: list[str] = field(default_factory=list)
    # The time.monotonic() at which the last attempt began to take locks.
    began: float = 0

    @property
    def is_repeatable(self) -> bool:
        """Whether a rollback reverts all that the migration has done so far."""
        return not self.started_code and not self.has_committed

    def take_first_locks(self, backend: Backend) -> None:
        """Take the locks that earlier attempts have failed to get."""
        self.began = time.monotonic()
        for statement in self.first_locks:
            backend.execute_ddl(statement)

    def note_code(self, description: str) -> None:
        """Note that Python code of the project is about to run."""
        if not self.started_code:
            self.started_code = description


class OwnTransactions:
    """Tracks the transactions and table locks that users' SQL opens by itself."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.connection = backend.connection
        # What the SQL has opened on MySQL, whose drivers don't report it.
        self._open_scopes: set[Scope] = set()
        # The statement that resets a timeout which is set for the SQL, or "".
        self._reset_sql = ""
        # Such a statement that has run in a transaction, which may yet be rolled back.
        self._uncommitted_reset_sql = ""

    @property
    def is_open(self) -> bool:
        """Whether the SQL has an open transaction, or on MySQL has locked tables."""
        return bool(self._open_scopes) or self.backend.locks.has_own_transaction()

    @property
    def has_locked_tables(self) -> bool:
        """Whether the SQL is between LOCK TABLES and UNLOCK TABLES."""
        return Scope.TABLE_LOCKS in self._open_scopes

    def track(
        self,
        run: Callable[[], T],
        control: TransactionControl,
        context: dict[str, Any],
        *,
        has_timeout: bool,
    ) -> T:
        """Call ``run``, and note the scopes. ``context`` is the execute wrapper's."""
        if self.backend.locks.reports_own_transactions:
            return run()
        if control.commits_midway:
            # Any of the statements may be the one that fails.
            self._open_scopes |= control.opens
        result = run()
        if control.commits_midway and (has_timeout or control.opens):
            # The driver returns after the first statement. Django would ignore that a
            # later one has failed, or has timed out.
            while context["cursor"].nextset():
                pass
        self._open_scopes = (self._open_scopes | control.opens) - control.closes
        return result

    @contextmanager
    def limiting_lock_waits(
        self, seconds: float, control: TransactionControl
    ) -> Iterator[None]:
        """Set a lock timeout, unless it is 0, until the SQL leaves nothing open."""
        if seconds and not self._reset_sql:
            self._reset_sql = self.backend.locks.set_lock_timeout(
                seconds, spans_commits=control.commits_midway
            )
        try:
            yield
        except DatabaseError:
            self._reset_after_error()
            raise
        if not self.is_open:
            self._reset_timeout()

    @contextmanager
    def cleaning_up(self) -> Iterator[None]:
        """Leave no timeout behind the block, and after an error no transaction."""
        try:
            yield
        except BaseException:
            if self.is_open:
                # With Django, the end of the process does this. Here, other statements
                # follow, which must not commit half of the transaction.
                self._open_scopes.clear()
                self.backend.locks.roll_back_own_transaction()
            self._reset_sql = self._reset_sql or self._uncommitted_reset_sql
            self._reset_after_error()
            raise
        finally:
            self._uncommitted_reset_sql = ""
        # Python code may have ended its transaction through the driver.
        self._open_scopes.clear()
        self._reset_timeout()

    def _reset_timeout(self) -> None:
        reset_sql = self._reset_sql
        if not reset_sql:
            return
        self._reset_sql = ""
        if self.connection.in_atomic_block:
            self._uncommitted_reset_sql = reset_sql
        self.backend.execute(reset_sql)

    def _reset_after_error(self) -> None:
        """Reset the timeout, unless that has to wait for the end of a transaction."""
        if self.connection.in_atomic_block or self.is_open:
            return
        if self._reset_sql and self.connection.is_usable():
            self._reset_timeout()


class LockTimeouts:
    """An execute wrapper that sets a lock timeout for statements that lock a table.

    ``statement`` is the last such statement. It is used to find the blocking session.
    Statements on the ``exempt_tables`` get no timeout.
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
        # Whether the timeouts are set until the open transaction ends.
        self._is_transaction_limited = False
        # There are several if a migration calls "migrate".
        self._migrations: list[RunningMigration] = []
        self._is_in_callers_transaction = self.connection.in_atomic_block

    @property
    def timeout(self) -> float:
        """The lock timeout of ``statement`` in seconds, or 0 if there is no limit."""
        if self.exempt_tables:
            statements = parse(str(self.statement), self.connection.vendor)
            tables = {unquote(each.table) for each in statements if each.table}
            if tables and tables <= self.exempt_tables:
                return 0
        return self._timeout

    def __call__(self, execute: Callable[..., T], sql: str, *args: Any) -> T:
        """Run a statement of the connection."""
        connection = self.connection
        in_transaction = connection.in_atomic_block or self.own_transactions.is_open
        control = get_control(
            str(sql), connection.vendor, in_transaction=in_transaction
        )
        handling = self.choose_handling(sql, control)
        if handling is Handling.AS_WRITTEN:
            return self._run_as_written(control, execute, sql, *args)
        if handling is Handling.UNCHANGED:
            return execute(sql, *args)
        if handling is Handling.UNDER_SET_TIMEOUT:
            self.statement = sql
            with self._reporting_delay(sql):
                return execute(sql, *args)

        run = self._watch(partial(execute, sql, *args), sql)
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
        """Return how a statement runs. The first case that applies decides.

        ===============================================  ============================
        Case                                             Handling
        ===============================================  ============================
        A user's SQL has transactions of its own         AS_WRITTEN
        It locks no table, or the database is new        UNCHANGED
        ``atomic()`` has set the timeout already         UNDER_SET_TIMEOUT
        Its transaction couldn't recover from a timeout  WITHOUT_TIMEOUT
        The project's code has opened the transaction    RETRY_IN_TRANSACTION_OF_CODE
        Syzygy's transaction has run the project's code  RETRY_IN_SAVEPOINT
        The caller can repeat the whole transaction      RETRY_TRANSACTION
        It commits at once, as all DDL does on MySQL     RETRY_STATEMENT
        ===============================================  ============================
        """
        if self._must_run_as_written(control):
            return Handling.AS_WRITTEN
        if self.is_database_new or not locks_table(str(sql), self.connection.vendor):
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
        """Return whether SQL can't be given a transaction and be retried in it."""
        if self.own_transactions.is_open:
            return True
        if control.leaves_open or control.commits_midway:
            return True
        if not self.connection.in_atomic_block:
            # This includes a script that is one transaction, from BEGIN to COMMIT.
            return False
        if control.ends_transaction:
            return True
        has_committed = any(migration.has_committed for migration in self._migrations)
        return has_committed and self.locks.has_left_transaction()

    def _run_as_written(
        self,
        control: TransactionControl,
        execute: Callable[..., T],
        sql: str,
        *args: Any,
    ) -> T:
        """Run SQL that has, or is part of, a transaction or table locks of its own."""
        connection = self.connection
        may_time_out = not connection.in_atomic_block or self._handles_timeout(sql)
        has_timeout = may_time_out and locks_shared_table(str(sql), connection.vendor)
        run = partial(execute, sql, *args)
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
                    run, control, context=args[-1], has_timeout=has_timeout
                )
            if control.ends_transaction:
                self._note_commit()
        return result

    def _note_commit(self) -> None:
        for migration in self._migrations:
            migration.has_committed = True
        if self.connection.features.can_rollback_ddl:
            # Inside Syzygy's transaction, Django's schema editor has a savepoint.
            internals.forget_savepoints(self.connection)

    def _watch(self, execute: Callable[[], T], sql: str) -> Callable[[], T]:
        """Return a function that also limits the idle time, and reports a delay."""
        # The server can't tell a process that is frozen from code that is slow.
        may_be_idle = self.locks.is_in_transaction() and self._may_be_slow()

        def run() -> T:
            if self.connection.in_atomic_block and not may_be_idle:
                self.locks.limit_idle_time(IDLE_SECONDS)
            with self._reporting_delay(sql):
                return execute()

        return run

    def _handles_timeout(self, sql: str) -> bool:
        """Return whether a statement may time out in the transaction that is open."""
        if self._is_retrying:
            return True
        if not self.locks.can_retry_in_transaction(str(sql)):
            return False
        if self._is_in_callers_transaction or not self._migrations:
            return False
        return bool(self._migrations[-1].started_code)

    def _retry_in_transaction_of_code(self, run: Callable[[], T]) -> T:
        """Call ``run`` with the lock timeout, in a transaction that isn't Syzygy's."""
        # The transaction keeps its locks meanwhile, like that of an atomic migration.
        self._migrations.append(replace(self._migrations[-1], is_atomic=True))
        try:
            return self.retry(partial(self._limit_in_savepoint, run))
        finally:
            self._migrations.pop()

    def _retry_statement(self, run: Callable[[], T]) -> T:
        """Call ``run`` with the lock timeout, for a statement that commits at once."""
        if self.locks.timeout_needs_transaction:
            try:
                return self.retry(partial(self.limit, run))
            except InternalError as error:
                # Only the server knows all statements that refuse a transaction. They
                # depend on the kind of the table, and on extensions.
                if errors.get_code(error) not in errors.ACTIVE_TRANSACTION:
                    raise
        return self.retry(partial(self._limit_without_transaction, run))

    def _may_be_slow(self) -> bool:
        """Return whether the open transaction may include code of the project."""
        # Syzygy retries its own transactions. Others may be those of signal receivers.
        if self._is_in_callers_transaction or not self._is_retrying:
            return True
        return any(migration.may_be_slow for migration in self._migrations)

    def _find_unrepeatable(self) -> RunningMigration | None:
        """Return the migration whose open transaction can't be repeated."""
        for migration in self._migrations:
            if migration.is_atomic and not migration.is_repeatable:
                return migration
        return None

    def _limit_without_transaction(self, run: Callable[[], T]) -> T:
        if not self.timeout:
            return run()
        with self.locks.limiting_lock_waits(self.timeout):
            return run()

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
            self.locks.limiting_lock_waits(self.timeout),
        ):
            return run()

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Run the block in a transaction that gets its timeouts once, at the start.

        The block must have neither code nor SQL of the project, and the caller has to
        retry it. On MySQL, which can't roll back DDL, this does nothing.
        """
        # The timeouts would stay for the rest of an enclosing transaction.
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
        """Call ``run``, and retry an atomic migration for as long as it is repeatable.

        Raises :class:`LockNotGranted` if the migration can't get a lock.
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
            # Each statement is retried by itself.
            attempt()

    def _reorder(self, migration: RunningMigration) -> None:
        """Begin the next attempt with the lock that this one has failed to get.

        Clients that write to two tables in the other order hold the second table while
        they wait for the first.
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
        """Return whether clients can bear the locks that stay during a retry."""
        if self.own_transactions.is_open:
            # A deadlock has rolled back the earlier statements of the transaction.
            return errors.get_code(error) not in errors.DEADLOCK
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
        return not self.locks.blocks_clients(migration.new_tables)

    def _investigate(self, timeout: OperationalError) -> Blocker:
        """Cancel any autovacuum, and return why a lock wasn't granted."""
        if errors.get_code(timeout) in errors.DEADLOCK:
            return Blocker("The server has detected a deadlock with another session.")
        if self.own_transactions.is_open:
            # A query would come between the statements of that transaction.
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
            return Blocker(f"The session that holds the lock is unknown: {reason}")
        return replace(blocker, description=" ".join(blocker.description.split()))


def _describe_stop(migration: RunningMigration) -> str:
    """Return why a migration isn't retried, what state it is in, and what to do."""
    if migration.has_committed:
        return (
            f"{migration.name} isn't retried, because its SQL has transactions of its "
            "own. What the SQL has committed stays, and the rest was rolled back.\n"
            "You can run the command again, which may repeat what was committed. To "
            "avoid this error, move the statement that has waited to a migration of "
            "its own, without BEGIN and COMMIT."
        )
    if migration.is_atomic:
        outcome = (
            "All its changes to this database were rolled back. Any other effects of "
            "the code remain."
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
        f"changes few rows in each transaction.\n{RISK_WITHOUT_LOCK}"
    )


def lock_timeouts(backend: Backend) -> AbstractContextManager[object]:
    """Give the statements of a connection lock timeouts, if the server has them."""
    if not backend.features.has_lock_timeout:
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


def is_in_own_transaction(connection: BaseDatabaseWrapper) -> bool:
    """Return :attr:`OwnTransactions.is_open` for a connection."""
    timeouts = get_lock_timeouts(connection)
    return timeouts is not None and timeouts.own_transactions.is_open


def retry(connection: BaseDatabaseWrapper, run: Callable[[], T]) -> T:
    """Call ``run``, and call it again each time that a lock timeout expires.

    Returns the result of ``run``. Raises :class:`LockNotGranted` if retrying doesn't
    help.
    """
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        return run()
    return timeouts.retry(run)


def retry_atomic(connection: BaseDatabaseWrapper, run: Callable[[], T]) -> T:
    """Like :func:`retry`, with each attempt in :meth:`LockTimeouts.atomic`."""
    timeouts = get_lock_timeouts(connection)
    if timeouts is None:
        return run()
    return timeouts.retry(timeouts.atomic()(run))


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
