"""The backend for PostgreSQL."""

import re
import string
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from django.db import DatabaseError, NotSupportedError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Model

from syzygy.backends import errors
from syzygy.backends.base import (
    Backend,
    Blocker,
    Column,
    FoundTables,
    Gap,
    LogPosition,
    Progress,
    Remedy,
    SyncedSide,
)
from syzygy.backends.forecast import Forecast
from syzygy.backends.postgresql import (
    advisory_locks,
    locks,
    predictions,
    privileges,
    statistics,
    tenant_schemas,
    triggers,
)
from syzygy.backends.postgresql.editor import PostgreSQLEditor
from syzygy.backends.statements import Access, Obstacle, Statement, TableSize
from syzygy.stages.table_changes import TableChange
from syzygy.utils import internals
from syzygy.utils.internals import Constraints
from syzygy.utils.sql.text import SQL
from syzygy.utils.sql.transactions import Control, get_control

# The catalog.

# Lower OIDs belong to the server's own tables.
_FIND_ANY_TABLE = "SELECT 1 FROM pg_class WHERE relkind = 'r' AND oid >= 16384 LIMIT 1"
_FIND_COLUMN = """
    SELECT NOT attnotnull, pg_get_expr(adbin, adrelid)
    FROM pg_attribute
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attrelid = to_regclass(%s) AND attname = (parse_ident(%s))[1]::name
"""
_FIND_KEY_COLUMNS = """
    SELECT attname
    FROM pg_constraint
    JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY(conkey)
    WHERE conrelid = to_regclass(%s) AND contype = 'p'
    ORDER BY array_position(conkey, attnum)
"""
_FIND_DERIVED_CONSTRAINTS = """
    SELECT derived.conname
    FROM pg_constraint derived
    JOIN pg_constraint own
        ON (own.oid, own.conrelid) = (derived.conparentid, derived.conrelid)
    WHERE own.conrelid = to_regclass(%s)
"""
# Either estimate of the rows may be too low: reltuples is as old as the last ANALYZE,
# and the count of live rows starts again when the statistics are reset. Values of
# more than about 2 kB are stored in the TOAST table, if the table has one.
_FIND_SIZE = """
    SELECT
        sum(greatest(reltuples, pg_stat_get_live_tuples(oid)))::bigint,
        sum(
            pg_relation_size(oid) + coalesce(pg_relation_size(reltoastrelid), 0)
        )::bigint,
        sum(pg_total_relation_size(oid))::bigint
    FROM pg_class, to_regclass(%s) AS target
    WHERE relkind = 'r'
        AND (oid = target OR oid IN (SELECT relid FROM pg_partition_tree(target)))
"""
_FIND_VIEWS = """
    SELECT DISTINCT rule.ev_class::regclass::text
    FROM pg_depend dep
    JOIN pg_rewrite rule
        ON (dep.classid, dep.objid) = ('pg_rewrite'::regclass, rule.oid)
    LEFT JOIN pg_attribute att
        ON (att.attrelid, att.attnum) = (dep.refobjid, dep.refobjsubid)
    WHERE (dep.refclassid, dep.refobjid) = ('pg_class'::regclass, to_regclass(%s))
        AND rule.ev_type = '1'
        AND (%s::text IS NULL OR att.attname = %s::name)
"""
# The schema of django_migrations, whether it is the first on the search path, and which
# of some tables it has. A new tenant has no django_migrations yet, and the search path
# would lead to that of the public schema.
_FIND_BESIDE_HISTORY = """
    SELECT nspname, nspname = current_schema(), ARRAY(
        SELECT relname::text FROM pg_class
        WHERE relnamespace = pg_namespace.oid AND relname = ANY(%s::name[])
    )
    FROM pg_namespace
    WHERE nspname = coalesce(
        %s::name,
        (
            SELECT nspname FROM pg_class
            JOIN pg_namespace ON pg_namespace.oid = relnamespace
            WHERE pg_class.oid = to_regclass('django_migrations')
        ),
        current_schema()
    )
"""
# A table without any pages has no rows to hide. That is the case in a new database.
_FIND_RESTRICTED_ROLE = """
    SELECT current_user
    FROM pg_class
    WHERE oid = to_regclass(%s)
        AND row_security_active(oid)
        AND (relhassubclass OR pg_relation_size(oid) > 0)
"""

# The body of a sync trigger. ``old`` and ``new`` are each a SyncedSide.
_SYNC_TRIGGER_CODE = (
    "IF (CASE TG_OP WHEN 'INSERT' THEN {new.is_missing} ELSE {old.was_written} END) "
    "THEN {new.assignments}; "
    "ELSIF (CASE TG_OP WHEN 'INSERT' THEN {old.is_missing} ELSE {new.was_written} END) "
    "THEN {old.assignments}; "
    "END IF"
)

# Other sessions and slow statements.

# The oldest transaction that has a lock on a table of a statement, and that table. The
# server shows the age and the query only to some roles.
_FIND_BLOCKER = """
    SELECT concat(
        'Process ', pid, ' has been using ', relation::regclass,
        ' for ' || round(extract(epoch FROM now() - xact_start)) || ' seconds',
        ': ', left(query, 60)
    ), relation::regclass
    FROM pg_locks
    JOIN pg_stat_activity USING (pid)
    JOIN pg_class c ON c.oid = relation
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND granted
        AND relkind IN ('r', 'p') AND strpos(%s, format('"%%s"', relname)) > 0
    ORDER BY xact_start LIMIT 1
"""
# This session's locks that block writes, except on the listed tables. A dropped table
# has no row in pg_class. Indexes, sequences and TOAST tables go with their tables.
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
_IDLE_TIMEOUT = "idle_in_transaction_session_timeout"
# The units in which SHOW reports a duration.
_SECONDS_PER_UNIT = {"": 0.001, "ms": 0.001, "s": 1, "min": 60, "h": 3600, "d": 86400}
# The index build is found by its table, because behind a pooler the process differs
# from statement to statement.
_FIND_PROGRESS = """
    SELECT
        phase,
        coalesce(tuples_done::float / nullif(tuples_total, 0),
            blocks_done::float / nullif(blocks_total, 0)),
        nullif(current_locker_pid, 0),
        concat(
            'Process ', current_locker_pid, ' has had it open',
            ' for ' || round(extract(epoch FROM now() - xact_start)) || ' seconds',
            ': ' || left(query, 60)
        )
    FROM pg_stat_progress_create_index progress
    LEFT JOIN pg_stat_activity locker ON locker.pid = current_locker_pid
    WHERE progress.datname = current_database() AND relid = %s::oid
"""
_FIND_TIME_LIMITS = """
    SELECT name, setting FROM pg_settings WHERE name = ANY(%s) AND setting <> '0'
"""
_FIND_QUERIES = """
    SELECT query, sum(calls)
    FROM pg_stat_statements
    JOIN pg_database d ON d.oid = dbid
    WHERE datname = current_database() AND query ~* %s
    GROUP BY query
"""
# The error codes if pg_stat_statements isn't installed, or isn't loaded.
_NO_STATISTICS = {*errors.UNDEFINED_TABLE, "55000"}

_CHANGES_ROWS = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE)\b", re.IGNORECASE)
_IN_TRANSACTION = {2, 3}  # libpq's PQTRANS_INTRANS and PQTRANS_INERROR.

# Replicas.

_FIND_START_TIME = "SELECT extract(epoch FROM pg_postmaster_start_time())"
# Standbys receive only the part of the log that is flushed. An asynchronous commit is
# flushed a moment later.
_FIND_LOG_POSITION = """
    SELECT CASE current_setting('synchronous_commit')
        WHEN 'off' THEN pg_current_wal_insert_lsn() ELSE pg_current_wal_flush_lsn()
    END::text
"""
_HAS_REPLAYED = """
    SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn WHERE pg_is_in_recovery()
"""


def _to_milliseconds(seconds: float) -> int:
    return max(1, round(seconds * 1000))  # 0 would disable a timeout.


def _parse_seconds(setting: str) -> float:
    """Return the seconds of a duration as SHOW reports it, such as "5min" or "0"."""
    unit = setting.lstrip(string.digits)
    number = setting.removesuffix(unit)
    return int(number) * _SECONDS_PER_UNIT[unit]


class PostgreSQLBackend(Backend):
    """See :class:`~syzygy.backends.base.Backend` for what each method does."""

    editor_class = PostgreSQLEditor
    has_lock_timeout = True
    # The server looks for deadlocks after a second. By then the migration has released
    # its locks.
    default_lock_timeout = 0.2
    has_replication = True
    backfills_online = True
    builds_online = True
    drops_defaults_together = True
    has_unique_constraints_as_indexes = False
    sql_assign = "NEW.{} := {}"
    sql_assignment_separator = "; "
    sql_random_uuid = {"uuid": "gen_random_uuid()"}

    def interpolate(self, sql: str, params: Sequence[object]) -> str:
        operations: Any = self.connection.ops
        return str(operations.compose_sql(sql, params))

    def count_rows(self, query: str, timeout: float) -> int:
        milliseconds = round(timeout * 1000)
        with transaction.atomic(self.connection.alias):
            self.execute(f"SET LOCAL statement_timeout = {milliseconds}")
            count = super().count_rows(query, timeout)
            # Otherwise the timeout would last until the caller's transaction ends.
            transaction.set_rollback(True, self.connection.alias)
        return count

    def migration_transaction(
        self, *, sees_commits: bool
    ) -> AbstractContextManager[object]:
        if sees_commits:
            return self.read_committed()
        return transaction.atomic(self.connection.alias)

    def find_beside_history(self, tables: Sequence[str]) -> FoundTables:
        tenant = tenant_schemas.get_tenant_schema(self)
        rows = self.query_rows(_FIND_BESIDE_HISTORY, list(tables), tenant)
        if not rows:
            return FoundTables(prefix="", names=[])
        schema, is_first, names = rows[0]
        prefix = "" if is_first else f"{self.quote(schema)}."
        return FoundTables(prefix, names)

    def get_grant_sql(self, table: str) -> list[str]:
        return privileges.get_table_sql(self, table)

    def get_search_path_sql(self) -> list[str]:
        names = self.query_values("SELECT unnest(current_schemas(false))")
        if names == ["public"]:
            return []
        path = ", ".join(self.quote(name) for name in names)
        return [f"SET search_path TO {path}"]

    def read_column(self, table: str, name: str) -> Column | None:
        quoted_table = self.quote(table)
        quoted_column = self.quote(name)
        rows = self.query_rows(_FIND_COLUMN, quoted_table, quoted_column)
        if not rows:
            return None
        is_nullable, default = rows[0]
        if default == "NULL":
            default = None
        return Column(is_nullable, default, is_sql=True)

    def select_constraints(
        self, read: Callable[[], Constraints], table: str
    ) -> Constraints:
        constraints = super().select_constraints(read, table)
        foreign_keys = [
            constraint
            for constraint in constraints.values()
            if constraint["foreign_key"]
        ]
        # A foreign key has a derived constraint for each partition that it refers to.
        # These are dropped with the foreign key, so Django would fail to drop them.
        if len(foreign_keys) > 1:
            derived = self.query_values(_FIND_DERIVED_CONSTRAINTS, self.quote(table))
            for name in derived:
                constraints.pop(name, None)
        return constraints

    def has_table(self, table: str) -> bool:
        schema = tenant_schemas.get_tenant_schema(self)
        if schema:
            return tenant_schemas.has_table(self, schema, table)
        return super().has_table(table)

    def is_empty(self) -> bool:
        return not self.query_rows(_FIND_ANY_TABLE)

    def read_size(self, table: str) -> TableSize | None:
        [size] = self.query_rows(_FIND_SIZE, self.quote(table))
        rows, data_bytes, total_bytes = size
        if data_bytes is None:
            return None
        return TableSize(rows, data_bytes, total_bytes)

    def find_key_columns(self, table: str) -> list[str]:
        # Django's introspection finds no table outside of the search path.
        return self.query_values(_FIND_KEY_COLUMNS, self.quote(table))

    def find_views(self, table: str, column: str | None) -> list[str]:
        views = self.query_values(_FIND_VIEWS, self.quote(table), column, column)
        return sorted(views)

    def find_named_tables(self, script: SQL) -> set[str]:
        return locks.find_named_tables(self, script)

    def find_obstacle(self, statement: Statement) -> Obstacle | None:
        return locks.find_obstacle(statement)

    def predict_obstacle(self, change: TableChange) -> Obstacle | None:
        return predictions.predict_obstacle(change)

    def needs_online_ddl(self, change: TableChange) -> bool:
        return predictions.needs_online_ddl(change)

    def find_missing_probe_privilege(self) -> str | None:
        return privileges.find_missing_for_probes(self)

    def advise_on_probes(self) -> list[Remedy]:
        if not self.find_missing_probe_privilege():
            return []
        database = self.query_value("SELECT quote_ident(current_database())")
        return [privileges.make_grant(self, f"TEMPORARY ON DATABASE {database}")]

    def analyze(self, statement: Statement, forecast: Forecast) -> list[Access]:
        return locks.analyze(self, statement, forecast)

    @contextmanager
    def without_time_limits(self, *, is_atomic: bool) -> Iterator[None]:
        names = ["statement_timeout", "transaction_timeout"]
        # CREATE INDEX CONCURRENTLY waits for old transactions as for a lock.
        if not is_atomic:
            names.append("lock_timeout")
        limits = dict(self.query_rows(_FIND_TIME_LIMITS, names))
        if not limits:
            yield
        elif is_atomic:
            with transaction.atomic(self.connection.alias):
                for name in limits:
                    self.execute(f"SET LOCAL {name} = 0")
                yield
        elif self._is_pooled():
            # A setting of the session could reach another client, so the limits stay.
            yield
        else:
            with self._without_session_limits(limits):
                yield

    @contextmanager
    def _without_session_limits(self, limits: Mapping[str, str]) -> Iterator[None]:
        """Disable time limits in the block. ``limits`` has their current settings."""
        for name in limits:
            self.execute(f"SET SESSION {name} = 0")
        try:
            yield
        finally:
            if self.connection.is_usable():
                for name, milliseconds in limits.items():
                    self.execute(f"SET SESSION {name} = {milliseconds}")

    def _is_pooled(self) -> bool:
        return advisory_locks.has_pooler(self)

    def can_interrupt_statements(self) -> bool:
        # Imported here, because the module needs one of the two drivers.
        from django.db.backends.postgresql.psycopg_any import is_psycopg3

        return bool(is_psycopg3)

    def copy_connection(self) -> BaseDatabaseWrapper:
        connection = self.connection.copy()
        options = connection.settings_dict["OPTIONS"]
        options.pop("pool", None)
        # A prepared SELECT keeps its snapshot.
        options.pop("prepare_threshold", None)
        return connection

    def find_work_id(self, table: str) -> int | None:
        sql = "SELECT to_regclass(%s)::oid"
        oid: int | None = self.query_value(sql, self.quote(table))
        return oid

    def read_progress(self, work_id: int | None) -> Progress:
        rows = self.query_rows(_FIND_PROGRESS, work_id)
        if not rows:
            # PostgreSQL reports nothing about VALIDATE CONSTRAINT or a table rewrite.
            return Progress()
        phase, fraction, blocker_id, blocker = rows[0]
        # The columns that don't apply to the current phase keep their last values.
        if phase.startswith("waiting"):
            blocker = " ".join(blocker.split())
            return Progress(phase, blocker_id=blocker_id, blocker=blocker)
        return Progress(phase, fraction)

    def get_analyze_sql(self, table: str) -> list[str]:
        return [f"ANALYZE {self.quote(table)}"]

    def _can_use_read_committed(self) -> bool:
        return True

    @contextmanager
    def refusing_row_waits(self) -> Iterator[None]:
        with self.read_committed():
            # This is enough for the server's internal locks, such as the one to extend
            # a table. It also applies to the foreign keys that are checked on commit.
            self.execute("SET LOCAL lock_timeout = '10ms'")
            yield

    def find_restricted_role(self, table: str) -> str | None:
        role: str | None = self.query_value(_FIND_RESTRICTED_ROLE, self.quote(table))
        return role

    def find_triggers(self, table: str) -> list[str]:
        return self.query_values(triggers.FIND_NAMES, self.quote(table))

    def find_missing_trigger_privilege(self, table: str) -> str | None:
        schema = self._find_history_schema()
        return privileges.find_missing_for_triggers(self, self.quote(table), schema)

    def advise_on_triggers(self, table: str) -> list[Remedy]:
        schema = self._find_history_schema()
        return list(privileges.advise_on_triggers(self, self.quote(table), schema))

    def has_sync_triggers(self, name: str) -> bool:
        return bool(self.query_rows(triggers.FIND_ANYWHERE, name))

    def get_trigger_names(self, name: str) -> list[str]:
        return [name]  # One trigger serves for both INSERT and UPDATE.

    def get_create_triggers_sql(
        self, table: str, name: str, old: SyncedSide, new: SyncedSide
    ) -> list[str]:
        code = _SYNC_TRIGGER_CODE.format(old=old, new=new)
        function = triggers.get_function(self, name)
        create = triggers.get_create_sql(self.quote(table), name, function, code)
        # The function may have outlived its trigger.
        return [
            *self.get_drop_triggers_sql(name),
            *create,
            *privileges.get_function_sql(self, function, self.quote(table)),
        ]

    def get_drop_triggers_sql(self, name: str) -> list[str]:
        function = triggers.get_function(self, name)
        return [f"DROP FUNCTION IF EXISTS {function} CASCADE"]

    def get_refresh_triggers_sql(self) -> list[str]:
        return [triggers.REFRESH]

    @contextmanager
    def limiting_lock_waits(self, seconds: float) -> Iterator[None]:
        if not self.connection.in_atomic_block:
            with self.limiting_all_lock_waits(seconds):
                yield
            return
        original = self._read_lock_timeout()
        self.set_local_lock_timeout(seconds)
        yield
        # After an error, the rollback resets the timeout. One that a user's script has
        # set stays.
        if self._read_lock_timeout() == _to_milliseconds(seconds):
            self.execute(f"SET LOCAL lock_timeout = {original}")

    def set_local_lock_timeout(self, seconds: float) -> None:
        # The setting is local, because a pooler may give the session to another client.
        self.execute(f"SET LOCAL lock_timeout = {_to_milliseconds(seconds)}")

    def _read_lock_timeout(self) -> int:
        """Return the session's lock timeout in milliseconds, or 0 for no limit."""
        setting = self.query_value("SHOW lock_timeout")
        return round(_parse_seconds(setting) * 1000)

    def set_lock_timeout(self, seconds: float, *, spans_commits: bool) -> str:
        in_transaction = self.has_own_transaction() or (
            self.connection.in_atomic_block and not self.has_left_transaction()
        )
        lasts_long_enough = in_transaction and not spans_commits
        if not lasts_long_enough and not self._is_pooled():
            original = self._read_lock_timeout()
            self.execute(f"SET SESSION lock_timeout = {_to_milliseconds(seconds)}")
            return f"SET SESSION lock_timeout = {original}"
        if in_transaction:
            self.set_local_lock_timeout(seconds)
        return ""

    def has_own_transaction(self) -> bool:
        connection = self.connection
        if connection.connection is None or not connection.autocommit:
            return False
        return connection.connection.info.transaction_status in _IN_TRANSACTION

    def has_left_transaction(self) -> bool:
        # psycopg 3 begins another transaction. psycopg2 doesn't notice the COMMIT.
        driver_connection = self.connection.connection
        if not type(driver_connection).__module__.startswith("psycopg2"):
            return False
        return driver_connection.info.transaction_status not in _IN_TRANSACTION

    def roll_back_own_transaction(self) -> None:
        # Django's cursor may send other statements first, such as a tenant's search
        # path, which a failed transaction refuses.
        with self.connection.connection.cursor() as cursor:
            cursor.execute("ROLLBACK")

    @contextmanager
    def limiting_all_lock_waits(self, seconds: float) -> Iterator[None]:
        if self._is_pooled():
            # A setting of the session could reach another client.
            yield
            return
        original = self._read_lock_timeout()
        self.execute(f"SET SESSION lock_timeout = {_to_milliseconds(seconds)}")
        try:
            yield
        finally:
            if self.connection.is_usable():
                self.execute(f"SET SESSION lock_timeout = {original}")

    def limit_idle_time(self, seconds: int) -> None:
        # Unlike SELECT, these statements take no snapshot. With REPEATABLE READ, a
        # snapshot from before LOCK TABLE would hide what the lock has waited for.
        setting = self.query_value(f"SHOW {_IDLE_TIMEOUT}")
        if not 0 < _parse_seconds(setting) <= seconds:
            self.execute(f"SET LOCAL {_IDLE_TIMEOUT} = '{seconds}s'")

    def blocks_clients(self, new_tables: Collection[str]) -> bool:
        ignored = [self.quote(table) for table in ("django_migrations", *new_tables)]
        try:
            with self.optional():
                return bool(self.query_rows(_FIND_OWN_LOCKS, ignored))
        except errors.Declined:
            return True  # The host hides pg_locks.

    def get_early_lock_sql(self, sql: str) -> list[str]:
        return locks.get_early_lock_sql(self, sql)

    def find_blocker(self, statement: str) -> Blocker | None:
        with transaction.atomic(self.connection.alias):
            rows = self.query_rows(_FIND_BLOCKER, statement)
        if not rows:
            return None
        description, table = rows[0]
        return Blocker(description, table)

    def cancel_autovacuum(self, table: str) -> None:
        # Autovacuum releases its lock once another session has waited for a second. The
        # lock that this method waits for blocks no query.
        try:
            with transaction.atomic(self.connection.alias):
                self.execute("SET LOCAL lock_timeout = '5s'")
                self.execute(f"LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE")
        except DatabaseError as error:
            # The caller waits for the same lock, and reports which session has it. A
            # table that a foreign key refers to may belong to another role.
            expected_codes = errors.LOCK_NOT_GRANTED | errors.ACCESS_DENIED
            if errors.get_code(error) not in expected_codes:
                raise

    def read_query_statistics(
        self, pattern: str, seconds: int
    ) -> dict[str, int] | None:
        try:
            with self.savepoint():
                return dict(self.query_rows(_FIND_QUERIES, pattern))
        except DatabaseError as error:
            if errors.get_code(error) not in _NO_STATISTICS:
                raise
            return None

    def advise_on_missing_statistics(self) -> list[Remedy]:
        return list(statistics.advise_on_missing(self))

    def find_gaps_in_statistics(self, models: Sequence[type[Model]]) -> list[Gap]:
        return list(statistics.find_gaps(self))

    def attempt_migration_lock(self) -> Generator[bool, None, None]:
        # The schema is read here, because the lock's connection may have another.
        yield from advisory_locks.attempt(self, self._find_history_schema())

    def committing_separately(self, sql: str) -> AbstractContextManager[object]:
        # DDL with a lock timeout has a transaction already. Other DDL may refuse one.
        if not _CHANGES_ROWS.match(sql):
            return nullcontext()
        # Nor may Django's transaction enclose those of a RunSQL.
        if self.has_own_transaction() or get_control(sql, "postgresql") != Control():
            return nullcontext()
        return transaction.atomic(self.connection.alias)

    def _find_history_schema(self) -> str:
        """Return the schema that has ``django_migrations``, or is going to get it.

        Locks belong to that schema, because logins may differ in their search paths.
        """
        tenant = tenant_schemas.get_tenant_schema(self)
        return str(self.query_value(_FIND_BESIDE_HISTORY, [], tenant) or "")

    def describe_migration_lock_holder(self) -> str | None:
        return advisory_locks.describe_holder(self, self._find_history_schema())

    def get_block_writes_sql(self, table: str) -> list[str]:
        return [f"LOCK TABLE {self.quote(table)} IN SHARE ROW EXCLUSIVE MODE"]

    def lock_migration_history(self) -> None:
        if self.connection.in_atomic_block:
            self.execute('LOCK TABLE "django_migrations" IN SHARE ROW EXCLUSIVE MODE')

    def find_imitation(self) -> str | None:
        version = self.query_value("SELECT version()")
        if "CockroachDB" in version:
            return "CockroachDB"
        return None

    def drop_scratch_database(self) -> None:
        name = self.quote(self.connection.settings_dict["NAME"])
        self.connection.close()
        with internals.cursor_without_database(self.connection) as cursor:
            # A pooler keeps its connections to the database open.
            cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")

    def read_server_id(self) -> str:
        # A standby has the same system identifier as its primary, but it hasn't started
        # in the same microsecond.
        return str(self.query_value(_FIND_START_TIME))

    def read_log_position(self) -> LogPosition:
        return str(self.query_value(_FIND_LOG_POSITION))

    def has_replayed(self, position: LogPosition) -> bool:
        has_replayed = self.query_value(_HAS_REPLAYED, position)
        if has_replayed is None:
            raise NotSupportedError(
                "it isn't a physical standby, so its lag is unknown"
            )
        return bool(has_replayed)
