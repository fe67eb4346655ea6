"""MySQL and MariaDB."""

import re
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

from django.core.management import CommandError
from django.db import DatabaseError, ProgrammingError
from django.db.models import CharField, TextField

from syzygy.backends import errors
from syzygy.backends.base import (
    PROBE_TABLE,
    Backend,
    Column,
    LogPosition,
    Progress,
    SyncedSide,
)
from syzygy.backends.forecast import Forecast
from syzygy.backends.mysql import binlog, locks, online, probe
from syzygy.backends.mysql.editor import MySQLEditor
from syzygy.backends.mysql.online import Algorithm
from syzygy.backends.statements import Access, Statement, TableSize
from syzygy.output import say

_FIND_COLUMN = """
    SELECT is_nullable = 'YES', column_default,
        extra LIKE '%%DEFAULT_GENERATED%%' OR version() LIKE '%%MariaDB%%'
    FROM information_schema.columns
    WHERE table_schema = database() AND table_name = %s AND column_name = %s
"""
_FIND_SIZE = """
    SELECT table_rows, data_length, data_length + index_length FROM information_schema.tables
    WHERE table_schema = database() AND table_name = %s AND table_type <> 'VIEW'
"""
_FIND_LARGEST_SIZE = """
    SELECT max(data_length) FROM information_schema.tables WHERE table_schema = database()
"""
_FIND_VIEWS = """
    SELECT table_name, view_definition, database() FROM information_schema.views
    WHERE locate(%s, view_definition) > 0
"""
_FIND_TIMESTAMPS = """
    SELECT column_name FROM information_schema.columns
    WHERE table_schema = database() AND table_name = %s AND lower(extra) LIKE '%%on update%%'
"""
_FIND_TRIGGERS = """
    SELECT trigger_name FROM information_schema.triggers
    WHERE trigger_schema = database() AND event_object_table = %s
"""
_FIND_SYNC_TRIGGERS = """
    SELECT 1 FROM information_schema.triggers
    WHERE trigger_schema = database() AND trigger_name LIKE concat(%s, '%%')
"""
# The oldest transaction of another session. The query requires the PROCESS privilege.
_FIND_BLOCKER = """
    SELECT concat(
        'Process ', trx_mysql_thread_id, ' has been using a table for ',
        timestampdiff(SECOND, trx_started, now()), ' seconds: ', left(coalesce(trx_query, ''), 60)
    )
    FROM information_schema.innodb_trx
    WHERE trx_mysql_thread_id <> connection_id() ORDER BY trx_started LIMIT 1
"""
# When its digest table is full, the Performance Schema counts all other queries in one
# row, whose digest and text are NULL.
_FIND_QUERIES = """
    SELECT coalesce(digest_text, 'SELECT ...'), count_star
    FROM performance_schema.events_statements_summary_by_digest
    WHERE last_seen > now() - INTERVAL %s SECOND
    AND (digest IS NULL OR (schema_name = database() AND digest_text REGEXP %s))
"""
_MIGRATION_LOCK = "CONCAT('syzygy:', SHA2(DATABASE(), 224))"
_WORK_LOCK = "CONCAT('syzygy:', SHA2(CONCAT(DATABASE(), ' ', %s), 224))"

_CHANGED_TABLE = re.compile(
    r"\b(?:TABLE|VIEW|ON)\s+(?:IF\s+(?:NOT\s+)?EXISTS\s+)?(`[^`]+`|[^\s(]+)",
    re.IGNORECASE,
)
# The errors of SHOW CREATE TABLE if the table doesn't exist yet, or if _CHANGED_TABLE
# has matched a word in a RunSQL that isn't a table name (1064: syntax error, 1103:
# incorrect table name).
_NO_TABLE = {*errors.UNDEFINED_TABLE, 1064, 1103}
_NEEDS_SUPER_PRIVILEGE = 1419


class MySQLBackend(Backend):
    """See :class:`~syzygy.backends.base.Backend` for what each method does."""

    editor_class = MySQLEditor
    has_lock_timeout = True
    default_lock_timeout = 1  # The server accepts only whole seconds.
    has_replication = True
    backfills_online = True
    enforces_online_ddl = True
    resumes_operations = True
    coalesces_json_to_text = True
    has_recent_query_statistics = True
    blocking_changes = frozenset(
        {
            "add-constraint",
            "alter-key",
            "compute",
            "convert-fields",
            "exclude",
            "narrow",
            "widen",
        }
    )
    # A collation may ignore case.
    sql_is_same = "CAST({} AS BINARY) <=> CAST({} AS BINARY)"
    sql_random_uuid = {"uuid": "uuid()", "char(32)": "replace(uuid(), '-', '')"}
    long_lock_advice = (
        "To copy a table without blocking writes, make the change with pt-online-schema-change "
        '(gh-ost can\'t handle foreign keys), and record the migration with "migrate --fake".'
    )
    conversion_warning = (
        "Writes to {table} may wait for a second while its columns and triggers change."
    )

    @property
    def is_mariadb(self) -> bool:
        """Whether the server is MariaDB."""
        return bool(getattr(self.connection, "mysql_is_mariadb", False))

    @property
    def can_rename_checked_column(self) -> bool:  # type: ignore[override]  # It is never assigned.
        return self.is_mariadb

    def interpolate(self, sql: str, params: Sequence[Any]) -> str:
        with self.connection.cursor() as cursor:
            return str(cursor.mogrify(sql, params))

    def count_rows(self, query: str, timeout: float) -> int:
        count = f"COUNT(*) FROM ({query}) AS found"
        if self.is_mariadb:
            sql = f"SET STATEMENT max_statement_time = {timeout} FOR SELECT {count}"
        else:
            sql = f"SELECT /*+ MAX_EXECUTION_TIME({round(timeout * 1000)}) */ {count}"
        return int(self.query_value(sql))

    def get_exchange_sql(
        self, editor: Any, table: str, column: str, other: str
    ) -> list[str]:
        # One statement is atomic.
        renames = (
            f"RENAME COLUMN {column} TO {other}, RENAME COLUMN {other} TO {column}"
        )
        return [f"ALTER TABLE {table} {renames}"]

    def read_definition(self, statement: str) -> str:
        match = _CHANGED_TABLE.search(statement)
        if not match:
            return ""
        try:
            [(_, definition, *_)] = self.query_rows(f"SHOW CREATE TABLE {match[1]}")
        except ProgrammingError as error:
            if errors.get_code(error) not in _NO_TABLE:
                raise
            return ""
        return re.sub(r" AUTO_INCREMENT=\d+", "", definition)

    def read_column(self, table: str, name: str) -> Column | None:
        for is_nullable, text, is_sql in self.query_rows(_FIND_COLUMN, table, name):
            default = None if is_sql and text == "NULL" else text
            if default and is_sql and not self.is_mariadb:
                # MySQL escapes the quotes once more.
                default = re.sub(r"\\(.)", r"\1", default)
            return Column(bool(is_nullable), default, bool(is_sql))
        return None

    def read_default(self, table: str, name: str, field: Any) -> Column | None:
        column = self.read_column(table, name)
        has_text_default = (
            isinstance(field, (CharField, TextField)) and field.has_default()
        )
        if column and column.default is not None and has_text_default:
            default = field.get_default()
            if not str(default).isascii():  # information_schema garbles it.
                return replace(column, default=default, is_sql=False)
        return column

    def read_size(self, table: str) -> TableSize | None:
        for row in self._query_statistics(_FIND_SIZE, table):
            return TableSize(*(int(number or 0) for number in row))
        return None

    def read_largest_size(self) -> int:
        [(size,)] = self._query_statistics(_FIND_LARGEST_SIZE)
        return int(size or 0)

    def _query_statistics(self, sql: str, *params: Any) -> list[Any]:
        if self.is_mariadb:
            return self.query_rows(sql, *params)
        # By default, MySQL answers with what it has cached up to a day ago.
        self.execute("SET SESSION information_schema_stats_expiry = 0")
        rows = self.query_rows(sql, *params)
        self.execute("SET SESSION information_schema_stats_expiry = DEFAULT")
        return rows

    def find_views(self, table: str, column: str | None) -> list[str]:
        # The server stores a definition with each table as `database`.`table`, followed
        # by its alias, and with each column qualified by the table's name or alias.
        views = []
        for name, definition, database in self.query_rows(_FIND_VIEWS, f"`{table}`"):
            qualified = f"`{database}`.`{table}`"
            if qualified not in definition:
                continue
            aliases = re.findall(rf"{re.escape(qualified)} (`[^`]+`)", definition)
            prefixes = [f"`{table}`", *aliases]
            references = [f"{prefix}.`{column}`" for prefix in prefixes]
            if column is None or any(
                reference in definition for reference in references
            ):
                views.append(name)
        return sorted(views)

    def analyze(self, statement: Statement, forecast: Forecast) -> list[Access]:
        prober = (
            self._prober if self._is_worth_probing(statement.table, forecast) else None
        )
        access = locks.analyze(statement, forecast, prober)
        return [access] if access else []

    def get_online_sql(self, statement: Statement, forecast: Forecast) -> str:
        sql = statement.sql
        if not online.takes_algorithm(sql) or online.checks_foreign_key(sql):
            return sql
        try:
            answer = self._prober.probe(statement, forecast).answer
        except probe.CannotProbe:
            return sql  # The plan has the reason, from analyze().
        return answer.add_to(sql) if isinstance(answer, Algorithm) else sql

    @cached_property
    def _prober(self) -> probe.Prober:
        return probe.Prober(self)

    def _is_worth_probing(self, table: str, forecast: Forecast) -> bool:
        return self.is_large(forecast.get_current_name(table)) and not forecast.creates(
            table
        )

    def prepare_backfill(self) -> None:
        # The server scans the whole table for (a, b) > (1, 2). Make Django write the
        # equivalent a > 1 OR a = 1 AND b > 2, which can use the index.
        self.connection.features.supports_tuple_lookups = False

    def find_automatic_timestamps(self, table: str) -> list[str]:
        return [column for (column,) in self.query_rows(_FIND_TIMESTAMPS, table)]

    def get_is_stored_sql(
        self, column: str, value: str, cast: str, *, is_text: bool
    ) -> str:
        if is_text:  # Regardless of the column's collation and character set.
            as_bytes = "CAST(CONVERT({} USING utf8mb4) AS BINARY)".format
            return f"{as_bytes(column)} <=> {as_bytes(value)}"
        # A cast doesn't always give what an assignment stores.
        return f"({column} <=> ({value}) OR {column} <=> ({cast}))"

    def store_temporarily(self, columns: Mapping[str, str], query: str) -> None:
        definitions = [f"{name} {definition}" for name, definition in columns.items()]
        # Managed servers often set sql_require_primary_key.
        definitions.append("syzygy_row bigint AUTO_INCREMENT PRIMARY KEY")
        # Without the word TEMPORARY, DROP TABLE would end the transaction.
        self.execute(f"DROP TEMPORARY TABLE IF EXISTS {PROBE_TABLE}")
        self.execute(f"CREATE TEMPORARY TABLE {PROBE_TABLE} ({', '.join(definitions)})")
        self.execute(f"INSERT INTO {PROBE_TABLE} ({', '.join(columns)}) {query}")
        self.execute(f"DROP TEMPORARY TABLE IF EXISTS {PROBE_TABLE}")

    def find_triggers(self, table: str) -> list[str]:
        return [name for (name,) in self.query_rows(_FIND_TRIGGERS, table)]

    def can_see_triggers(self) -> bool:
        grants = [grant for (grant,) in self.query_rows("SHOW GRANTS")]
        return any("TRIGGER" in grant or "ALL PRIVILEGES" in grant for grant in grants)

    def has_sync_triggers(self, name: str) -> bool:
        return bool(self.query_rows(_FIND_SYNC_TRIGGERS, name))

    def get_create_triggers_sql(
        self, table: str, name: str, old: SyncedSide, new: SyncedSide
    ) -> list[str]:
        table = self.quote(table)
        return [
            f"CREATE TRIGGER {name}_0 BEFORE INSERT ON {table} FOR EACH ROW "
            f"IF {new.is_missing} THEN SET {new.assignments}; "
            f"ELSEIF {old.is_missing} THEN SET {old.assignments}; END IF",
            f"CREATE TRIGGER {name} BEFORE UPDATE ON {table} FOR EACH ROW "
            f"IF {old.was_written} THEN SET {new.assignments}; "
            f"ELSEIF {new.was_written} THEN SET {old.assignments}; END IF",
        ]

    def create_triggers(self, table: str, statements: Sequence[str]) -> None:
        try:
            super().create_triggers(table, statements)
        except DatabaseError as error:
            if errors.get_code(error) != _NEEDS_SUPER_PRIVILEGE:
                raise
            raise CommandError(
                "This user may not create triggers while the server writes a binary log. Let an "
                "administrator run this, and run the command again:\n"
                "SET GLOBAL log_bin_trust_function_creators = 1;"
            ) from error
        say(
            f"The sync triggers of {table} run as the account "
            f"{self.query_value('SELECT current_user()')}. Don't drop that account before the "
            "rollout is complete, or each write to the table fails."
        )

    @contextmanager
    def limiting_lock_waits(self, seconds: float, statement: str) -> Iterator[None]:
        timeout = max(1, round(seconds))
        variables = {"lock_wait_timeout": timeout, "innodb_lock_wait_timeout": timeout}
        limits = ", ".join(f"{name} = {value}" for name, value in variables.items())
        defaults = ", ".join(f"{name} = DEFAULT" for name in variables)
        self.execute(f"SET SESSION {limits}")
        try:
            yield
        except BaseException:
            # Django's cursors refuse to work until the failed transaction is rolled
            # back.
            if self.connection.connection and self.connection.is_usable():
                self.connection.connection.cursor().execute(f"SET SESSION {defaults}")
            raise
        self.execute(f"SET SESSION {defaults}")

    def find_work_id(self, table: str) -> int | None:
        return int(self.query_value("SELECT connection_id()"))

    def read_progress(self, work_id: int | None) -> Progress:
        # Only MariaDB has a percentage there, and only for some of the phases.
        percentage = "nullif(progress, 0)" if self.is_mariadb else "NULL"
        sql = f"SELECT state, {percentage} FROM information_schema.processlist WHERE id = %s"
        for phase, percent in self.query_rows(sql, work_id):
            return Progress(
                phase or "", None if percent is None else float(percent) / 100
            )
        return Progress()

    def describe_blocker(self, statement: str) -> str | None:
        description: str | None = self.query_value(_FIND_BLOCKER)
        return description

    def read_query_statistics(
        self, pattern: str, seconds: int
    ) -> dict[str, int] | None:
        try:
            return dict(self.query_rows(_FIND_QUERIES, seconds, pattern))
        except ProgrammingError as error:
            if errors.get_code(error) not in errors.UNDEFINED_TABLE:
                raise
            return None

    def advise_on_truncated_query(self, query: str) -> str | None:
        if not query.startswith("SELECT ") or " FROM " in query:
            return None
        return (
            "To see more next time, start the server with a larger max_digest_length and "
            "performance_schema_digests_size."
        )

    def attempt_migration_lock(
        self, check: Callable[[], None]
    ) -> Generator[bool, None, None]:
        # The connection that migrates holds the lock itself.
        try:
            while True:
                yield self.query_value(f"SELECT GET_LOCK({_MIGRATION_LOCK}, 0)") == 1
        finally:
            # A closed session has already lost its locks. An open session holds the
            # lock once for each successful GET_LOCK(), so a single RELEASE_LOCK()
            # wouldn't be enough.
            if self.connection.connection is not None and self.connection.is_usable():
                self.connection.connection.cursor().execute("DO RELEASE_ALL_LOCKS()")

    def attempt_work_locks(
        self, names: Sequence[str], check: Callable[[], None]
    ) -> Generator[bool, None, None]:
        # The session may have the migration lock too, so each lock is released by its
        # name.
        def release() -> None:
            if self.connection.connection is not None and self.connection.is_usable():
                calls = ", ".join(f"RELEASE_LOCK({_WORK_LOCK})" for _ in names)
                self.connection.connection.cursor().execute(f"DO {calls}", names)

        try:
            while not all(
                self.query_value(f"SELECT GET_LOCK({_WORK_LOCK}, 0)", name)
                for name in names
            ):
                release()
                yield False
            is_own = f"SELECT IS_USED_LOCK({_WORK_LOCK}) = CONNECTION_ID()"
            while True:
                yield bool(self.query_value(is_own, names[0]))
        finally:
            release()

    def describe_migration_lock_holder(self) -> str | None:
        holder = self.query_value(f"SELECT IS_USED_LOCK({_MIGRATION_LOCK})")
        return f"held by connection {holder}" if holder else None

    def find_imitation(self) -> str | None:
        # Their versions are like "8.0.11-TiDB-v8.5.0" and "8.0.40-Vitess".
        match = re.search("TiDB|Vitess", self.query_value("SELECT version()"))
        return match[0] if match else None

    def read_server_id(self) -> str:
        return str(
            self.query_value("SELECT concat_ws(' ', @@server_id, @@hostname, @@port)")
        )

    def read_log_position(self) -> LogPosition:
        return binlog.read_position(self, is_mariadb=self.is_mariadb)

    def has_replayed(self, position: LogPosition) -> bool:
        return binlog.has_replayed(self, position, is_mariadb=self.is_mariadb)
