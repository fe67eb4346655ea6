"""Set lock and statement timeouts, and find the sessions that block a migration."""

import string
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from django.db import DatabaseError, transaction

from syzygy.database.backends import errors
from syzygy.database.backends.base import Backend, Blocker, Locks
from syzygy.database.backends.postgresql import advisory_locks, analyzer
from syzygy.utils.redaction import describe_query

# Find the oldest transaction that holds a lock on any table named in a statement.
# Return a description of the transaction, its query, and the table. If the current role
# isn't allowed to see the transaction's details, the description has no age and the
# query is "<insufficient privilege>".
_FIND_BLOCKER = """
    SELECT concat(
        'Process ', pid, ' has been using ', relation::regclass,
        ' for ' || round(extract(epoch FROM now() - xact_start)) || ' seconds'
    ), coalesce(query, ''), relation::regclass
    FROM pg_locks
    JOIN pg_stat_activity USING (pid)
    JOIN pg_class c ON c.oid = relation
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND granted
        AND relkind IN ('r', 'p') AND strpos(%s, format('"%%s"', relname)) > 0
    ORDER BY xact_start LIMIT 1
"""
# Find the locks held by this session that block writes, except on the tables given as a
# parameter. The LEFT JOIN keeps the locks on dropped tables, which no longer appear in
# pg_class. Locks on indexes, sequences, and TOAST tables are skipped, because it's
# enough to look at the tables that those objects belong to.
_FIND_OWN_LOCKS = """
    SELECT relation
    FROM pg_locks
    LEFT JOIN pg_class c ON c.oid = relation
    WHERE pid = pg_backend_pid() AND locktype = 'relation'
        AND mode IN (
            'ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'
        )
        AND coalesce(relkind, 'r') NOT IN ('i', 'I', 'S', 't')
        AND NOT EXISTS (
            SELECT FROM unnest(%s::text[]) AS name WHERE to_regclass(name) = relation
        )
"""
_FIND_TIME_LIMITS = """
    SELECT name, setting FROM pg_settings WHERE name = ANY(%s) AND setting <> '0'
"""
_IDLE_TIMEOUT = "idle_in_transaction_session_timeout"
# The units in which SHOW reports a duration.
_SECONDS_PER_UNIT = {"": 0.001, "ms": 0.001, "s": 1, "min": 60, "h": 3600, "d": 86400}
_IN_TRANSACTION = {2, 3}  # libpq's PQTRANS_INTRANS and PQTRANS_INERROR.


class PostgreSQLLocks(Locks):
    """Manage lock timeouts and find blocking sessions.

    Behind a pooler, timeouts are only ever set for the current transaction, since a
    session-level setting could leak to another client.
    """

    # PostgreSQL checks for deadlocks after one second. A shorter timeout makes the
    # migration release its locks before a client can be aborted as a deadlock victim.
    default_lock_timeout = 0.2
    timeout_needs_transaction = True
    reports_own_transactions = True

    @contextmanager
    def limiting_lock_waits(self, seconds: float) -> Iterator[None]:
        if not self.connection.in_atomic_block:
            with self.limiting_all_lock_waits(seconds):
                yield
            return
        original = _read_lock_timeout(self.backend)
        self.set_local_lock_timeout(seconds)
        yield
        # Restore the original timeout, unless the user's SQL changed it in the block.
        # After an error, there's no need to restore it because the rollback does.
        if _read_lock_timeout(self.backend) == _to_milliseconds(seconds):
            self.backend.execute(f"SET LOCAL lock_timeout = {original}")

    @contextmanager
    def limiting_all_lock_waits(self, seconds: float) -> Iterator[None]:
        if advisory_locks.has_pooler(self.backend):
            # Don't set a timeout. Behind a pooler, a session-level setting could leak
            # to another client.
            yield
            return
        limits = {"lock_timeout": _read_lock_timeout(self.backend)}
        with _changing_session_limits(self.backend, limits, _to_milliseconds(seconds)):
            yield

    def set_local_lock_timeout(self, seconds: float) -> None:
        # Use SET LOCAL because a pooler may hand this session to another client.
        self.backend.execute(f"SET LOCAL lock_timeout = {_to_milliseconds(seconds)}")

    def set_lock_timeout(self, seconds: float, *, spans_commits: bool) -> str:
        in_transaction = self.has_own_transaction() or (
            self.connection.in_atomic_block and not self.has_left_transaction()
        )
        lasts_long_enough = in_transaction and not spans_commits
        if not lasts_long_enough and not advisory_locks.has_pooler(self.backend):
            original = _read_lock_timeout(self.backend)
            milliseconds = _to_milliseconds(seconds)
            self.backend.execute(f"SET SESSION lock_timeout = {milliseconds}")
            return f"SET SESSION lock_timeout = {original}"
        if in_transaction:
            self.set_local_lock_timeout(seconds)
        return ""

    def is_in_transaction(self) -> bool:
        # User code may have called set_autocommit(False) instead of using atomic().
        return self.connection.in_atomic_block or not self.connection.autocommit

    def has_own_transaction(self) -> bool:
        connection = self.connection
        if connection.connection is None or not connection.autocommit:
            return False
        return connection.connection.info.transaction_status in _IN_TRANSACTION

    def has_left_transaction(self) -> bool:
        # After a raw COMMIT inside atomic(), psycopg 3 begins a new transaction, but
        # psycopg2 doesn't notice and carries on without one.
        driver_connection = self.connection.connection
        if not type(driver_connection).__module__.startswith("psycopg2"):
            return False
        return driver_connection.info.transaction_status not in _IN_TRANSACTION

    def roll_back_own_transaction(self) -> None:
        # Use the driver's cursor. Django's may send other statements first, such as
        # setting a tenant's search path, and those fail in an aborted transaction.
        with self.connection.connection.cursor() as cursor:
            cursor.execute("ROLLBACK")

    def limit_idle_time(self, seconds: int) -> None:
        # Use SHOW and SET because, unlike SELECT, they don't take a snapshot. This may
        # run just before a LOCK TABLE in the same transaction. Under REPEATABLE READ,
        # taking the snapshot now would hide any changes that other sessions commit
        # while that statement waits for its lock.
        setting = self.backend.query_value(f"SHOW {_IDLE_TIMEOUT}")
        if not 0 < _parse_seconds(setting) <= seconds:
            self.backend.execute(f"SET LOCAL {_IDLE_TIMEOUT} = '{seconds}s'")

    def blocks_clients(self, new_tables: Collection[str]) -> bool:
        ignored = [self.quote(table) for table in ("django_migrations", *new_tables)]
        try:
            with self.backend.optional():
                return bool(self.backend.query_rows(_FIND_OWN_LOCKS, ignored))
        except errors.Declined:
            return True  # The hosting provider hides pg_locks, so assume the worst.

    def get_early_lock_sql(self, sql: str) -> list[str]:
        return analyzer.get_early_lock_sql(self.backend, sql)

    def find_blocker(self, statement: str) -> Blocker | None:
        with transaction.atomic(self.connection.alias):
            # The query looks for quoted names, which handwritten SQL often lacks.
            tables = analyzer.find_named_tables(self.backend, statement)
            tables |= analyzer.find_tables_of_dropped_indexes(self.backend, statement)
            names = " ".join([statement, *map(self.quote, tables)])
            rows = self.backend.query_rows(_FIND_BLOCKER, names)
        if not rows:
            return None
        description, query, table = rows[0]
        return Blocker(f"{description}: {describe_query(query, 'postgresql')}", table)

    def cancel_autovacuum(self, table: str) -> None:
        # Autovacuum gives up its lock once another session has waited a second for it,
        # so request a conflicting lock. Waiting in this mode doesn't block any queries.
        lock_sql = f"LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE"
        try:
            with transaction.atomic(self.connection.alias):
                self.backend.execute("SET LOCAL lock_timeout = '5s'")
                self.backend.execute(lock_sql)
        except DatabaseError as error:
            # Ignore a timeout, since the caller goes on to wait for this table and
            # reports who has it locked. Also ignore a permission error. The table may
            # be one that a foreign key merely points to, and belong to another role.
            expected_codes = errors.LOCK_NOT_GRANTED | errors.ACCESS_DENIED
            if errors.get_code(error) not in expected_codes:
                raise

    def get_block_writes_sql(self, table: str) -> list[str]:
        return [f"LOCK TABLE {self.quote(table)} IN SHARE ROW EXCLUSIVE MODE"]


@contextmanager
def without_time_limits(backend: Backend, *, is_atomic: bool) -> Iterator[None]:
    """Turn off the role's timeouts so that they don't cancel slow work in the block.

    This is for work that processes a whole table, such as building an index. Pass
    ``is_atomic=True`` if the block is allowed to run in a transaction.
    """
    names = ["statement_timeout", "transaction_timeout"]
    # Outside a transaction, turn off lock_timeout too. It would cancel CREATE INDEX
    # CONCURRENTLY while that statement waits for older transactions to finish.
    if not is_atomic:
        names.append("lock_timeout")
    limits = dict(backend.query_rows(_FIND_TIME_LIMITS, names))
    if not limits:
        yield
    elif is_atomic:
        with transaction.atomic(backend.connection.alias):
            for name in limits:
                backend.execute(f"SET LOCAL {name} = 0")
            yield
    elif advisory_locks.has_pooler(backend):
        # A session-level setting could leak to another client, so keep the timeouts.
        yield
    else:
        with _changing_session_limits(backend, limits, milliseconds=0):
            yield


@contextmanager
def _changing_session_limits(
    backend: Backend, limits: Mapping[str, object], milliseconds: int
) -> Iterator[None]:
    """Set session timeouts to ``milliseconds`` for the duration of the block.

    ``limits`` maps each timeout's name to the value to restore afterward.
    """
    for name in limits:
        backend.execute(f"SET SESSION {name} = {milliseconds}")
    try:
        yield
    finally:
        if backend.connection.is_usable():
            for name, original in limits.items():
                backend.execute(f"SET SESSION {name} = {original}")


def _read_lock_timeout(backend: Backend) -> int:
    """Return the session's lock timeout in milliseconds, or 0 for no limit."""
    setting = backend.query_value("SHOW lock_timeout")
    return round(_parse_seconds(setting) * 1000)


def _to_milliseconds(seconds: float) -> int:
    return max(1, round(seconds * 1000))  # 0 would disable a timeout.


def _parse_seconds(setting: str) -> float:
    """Convert a duration reported by SHOW, such as "5min" or "0", to seconds."""
    unit = setting.lstrip(string.digits)
    number = setting.removesuffix(unit)
    return int(number) * _SECONDS_PER_UNIT[unit]
