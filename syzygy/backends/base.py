"""The questions that Syzygy asks of a database server."""

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

from django.db import NotSupportedError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy import conf, internals
from syzygy.backends.editor import PLAIN_TEMPLATES, Editor, EditorOptions, Template
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Access, Blocks, Lock, Statement, TableSize, Work
from syzygy.internals import Constraints

# A smaller table is altered in milliseconds, which isn't worth the statements of online
# DDL.
LARGE_TABLE_BYTES = 1_000_000
# How the names of objects begin that are built ahead of their migration.
PREBUILT_PREFIX = "syzygy_ahead_"
# How the names of the indexes on the shadow column of a renamed column begin.
SHADOW_INDEX_PREFIX = "syzygy_copy_"
# The name of the empty table on which a statement is tried.
PROBE_TABLE = "syzygy_probe"

ROW_LOCKS = Lock(Blocks.CHANGED_ROWS, "row locks")
NO_LOCK = Lock(Blocks.NOTHING, "")  # It sorts before every other lock.
# A query that may read any table. It prolongs the locks that its transaction holds
# already.
UNKNOWN_WORK = Access("", NO_LOCK, Work.SCAN, "a query runs while the lock is held")


@dataclass(frozen=True)
class Column:
    """A column as the catalog has it. ``default`` is SQL if ``is_sql``, and otherwise a value."""

    is_nullable: bool
    default: Any
    is_sql: bool


@dataclass(frozen=True)
class Progress:
    """How far a statement has come, as far as the server tells. ``fraction`` is of its ``phase``.

    ``blocker`` describes the session that it waits for, and ``blocker_id`` is the
    number of that.
    """

    phase: str = ""
    fraction: float | None = None
    blocker_id: int | None = None
    blocker: str = ""


class Table(NamedTuple):
    """The columns and the constraints of a table by their names, as Django's introspection has."""

    columns: dict[str, Any]
    constraints: Constraints


@dataclass(frozen=True)
class SyncedSide:
    """The columns that one release writes, as the SQL of a sync trigger refers to them.

    ``assignments`` computes them from the other side. ``was_written`` is the condition
    that an UPDATE has written them, and ``is_missing`` that an INSERT has left them
    out.
    """

    assignments: str
    was_written: str
    is_missing: str


class FilePosition(NamedTuple):
    """A position in MySQL's binary log, on a server without GTIDs."""

    file: str
    offset: int


# How far a primary has written its log. The text is PostgreSQL's LSN, or a set of
# GTIDs.
LogPosition: TypeAlias = str | FilePosition


class Backend:
    """Queries and statements for one connection.

    This class is the backend of servers that Syzygy doesn't support: migrations run
    there as Django writes them. Names of tables and columns are unquoted, unless a
    method says otherwise.
    """

    editor_class: type[Editor] = Editor
    # Whether a statement that locks a table can be given a lock timeout.
    has_lock_timeout = False
    # The default of MIGRATION_LOCK_TIMEOUT, in seconds.
    default_lock_timeout: float | None = None
    # Whether the NULLs of a large table are replaced in batches before it gets NOT
    # NULL.
    backfills_online = False
    # Whether indexes, constraints and type changes are built ahead of their migration.
    builds_online = False
    # Whether a statement can demand to run online, so that the server refuses it
    # otherwise.
    enforces_online_ddl = False
    # Whether an interrupted operation has to be completed, as the server can't roll it
    # back.
    resumes_operations = False
    # Whether a trigger can fill a column before NOT NULL is checked.
    has_before_triggers = True
    # Whether the catalog tells the maximum length and the precision of a column.
    has_sized_types = True
    # Whether Django's unique constraints look like unique indexes to its introspection.
    has_unique_constraints_as_indexes = True
    # Whether a column can be renamed while a check constraint refers to it.
    can_rename_checked_column = True
    # Whether COALESCE returns a JSON value as text.
    coalesces_json_to_text = False
    # Whether the query statistics list only the queries of the last few seconds.
    has_recent_query_statistics = False
    # Whether the server can have replicas.
    has_replication = False

    # The kinds of change that lock a table while the server scans or rewrites it, if
    # Django's SQL runs unchanged. check_migrations estimates locks from these when it
    # has no plan. A kind is the code of a rule, the kind of a change in a RunSQL, or
    # "code" for a RunPython in a transaction.
    blocking_changes: frozenset[str] = frozenset()
    # Those of the blocking changes for which migrate has online DDL.
    online_changes: frozenset[str] = frozenset()

    # How a trigger compares two values, how it sets a column, and what separates two
    # assignments.
    sql_is_same = "{} IS NOT DISTINCT FROM {}"
    sql_assign = "NEW.{} = {}"
    sql_assignment_separator = ", "
    # The default that gives each row a random UUID, by the type of the column.
    sql_random_uuid: Mapping[str, str] = {}
    # What to tell before the columns and triggers of a conversion change on a large
    # table.
    conversion_warning: str | None = None
    # How to change a table without a long lock, where Syzygy can't.
    long_lock_advice = ""
    # The NAME of a database for a rehearsal.
    scratch_database = "syzygy_rehearsal_{}"

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        self.quote = connection.ops.quote_name

    # Running SQL.

    def execute(self, sql: str, *params: Any) -> int:
        """Run a statement, and return the number of rows that it has changed."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql, params or None)
            return int(cursor.rowcount)

    def execute_ddl(self, sql: str) -> None:
        """Run a statement that changes the schema, and log it as Django's schema editor does."""
        extra = {"params": None, "sql": sql}
        internals.schema_logger.debug("%s; (params %r)", sql, None, extra=extra)
        self.execute(sql)

    def execute_all(self, statements: Sequence[str]) -> None:
        """Run statements that change the schema, in one transaction if the server allows it."""
        is_atomic = self.connection.features.can_rollback_ddl
        with transaction.atomic(self.connection.alias) if is_atomic else nullcontext():
            for statement in statements:
                self.execute_ddl(statement)

    def query_rows(self, sql: str, *params: Any) -> list[Any]:
        """Return the rows of a query."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql, params or None)
            return list(cursor.fetchall())

    def query_value(self, sql: str, *params: Any) -> Any:
        """Return the first value in the first row of a query, or ``None`` if it has no rows."""
        rows = self.query_rows(sql, *params)
        return rows[0][0] if rows else None

    def interpolate(self, sql: str, params: Sequence[Any]) -> str:
        """Return a statement, or a part of one, with its parameters in it."""
        editor = self.connection.SchemaEditorClass(self.connection)
        return sql % tuple(map(editor.quote_value, params))

    def count_rows(self, query: str, timeout: float) -> int:
        """Count the rows of a query. Raises ``DatabaseError`` after ``timeout`` seconds."""
        return int(self.query_value(f"SELECT COUNT(*) FROM ({query}) AS found"))

    # Running migrations.

    @contextmanager
    def editing(self, options: EditorOptions) -> Iterator[None]:
        """Make the connection's schema editors follow these options.

        Meanwhile Django doesn't see prebuilt objects, which it would mistake for its
        own.
        """
        original = self.connection.SchemaEditorClass
        # Some templates depend on the version of the server.
        editor = original(self.connection)
        attributes: dict[str, Any] = {"syzygy_options": options}
        for name in PLAIN_TEMPLATES:
            attributes[name] = Template(getattr(editor, name))
        if options.separates_constraints:
            attributes["sql_create_column_inline_fk"] = None
        # The mixin is in place already if a data migration calls "migrate".
        bases = (
            (original,)
            if issubclass(original, Editor)
            else (self.editor_class, original)
        )
        with (
            internals.using_editor(self.connection, type("Editor", bases, attributes)),
            internals.filtering_constraints(self.connection, self.select_constraints),
        ):
            yield

    @contextmanager
    def collecting(self, options: EditorOptions) -> Iterator[Any]:
        """Provide a schema editor that adds its statements to ``options.collected``."""
        with (
            self.editing(options),
            internals.muting_schema_log(),
            self.connection.schema_editor(collect_sql=True, atomic=False) as editor,
        ):
            yield editor

    def get_create_table_sql(self, model: Any) -> list[str]:
        """Return the statements that create the table of a model."""
        options = EditorOptions()
        with self.collecting(options) as editor:
            editor.create_model(model)
        return [statement.sql for statement in options.collected]

    def migration_transaction(self) -> AbstractContextManager[object]:
        """Return the transaction in which an atomic migration runs and is recorded.

        Django's own transaction may end before the migration is recorded.
        """
        return nullcontext()

    def can_enclose_migrations(self) -> bool:
        """Return whether an atomic migration may run inside a transaction that Syzygy begins.

        A schema editor with its own online DDL needs to be outside of any. It either
        begins none, or commits its own halfway. The latter can't be seen, but such an
        editor can't have Syzygy's lock timeouts either, which repeat the whole
        transaction.
        """
        if not self.connection.features.can_rollback_ddl:
            return False
        editor_class = type(self.connection).SchemaEditorClass
        if conf.get("MIGRATION_ONLINE_DDL") or editor_class.__module__.startswith(
            "django."
        ):
            return True
        has_transaction = editor_class(self.connection).atomic_migration
        return has_transaction and self.get_lock_timeout() is not None

    def get_exchange_sql(
        self, editor: Any, table: str, column: str, other: str
    ) -> list[str]:
        """Return the statements that exchange the names of two columns. All names are quoted."""
        renames = [(other, "syzygy_name"), (column, other), ("syzygy_name", column)]
        return [
            editor.sql_rename_column
            % {"table": table, "old_column": old, "new_column": new}
            for old, new in renames
        ]

    def get_grant_sql(self, table: str) -> list[str]:
        """Return the statements that grant on a table what is granted on ``django_migrations``."""
        return []

    def read_definition(self, statement: str) -> str:
        """Return the definition of the table that a statement changes, to compare it later."""
        raise self._unsupported("resuming operations")

    # The catalog.

    def read_table(self, table: str) -> Table:
        """Return the columns and constraints of a table. One in another schema has none."""
        if not self.has_table(table):
            return Table({}, {})
        introspection = self.connection.introspection
        with self.connection.cursor() as cursor:
            columns = introspection.get_table_description(cursor, table)
            constraints = introspection.get_constraints(cursor, table)
        by_name = {column.name: column for column in columns}
        return Table(by_name, self.select_constraints(lambda: constraints, table))

    def select_constraints(
        self, read: Callable[[], Constraints], table: str
    ) -> Constraints:
        """Return those of a table's constraints that Django may take for its own."""
        return {
            name: constraint
            for name, constraint in read().items()
            if not name.startswith(PREBUILT_PREFIX)
        }

    def read_column(self, table: str, name: str) -> Column | None:
        """Return a column of a table, or ``None`` if either doesn't exist."""
        column = self.read_table(table).columns.get(name)
        return Column(column.null_ok, column.default, is_sql=True) if column else None

    def read_default(self, table: str, name: str, field: Any) -> Column | None:
        """Return a column with its default in the form in which it can be set again."""
        return self.read_column(table, name)

    def has_table(self, table: str) -> bool:
        """Return whether a table exists. A tenant's connection sees only its own schema."""
        return table in self.connection.introspection.table_names()

    def read_size(self, table: str) -> TableSize | None:
        """Return the size of a table, or ``None`` if it doesn't exist or the server won't tell."""
        return None

    def read_largest_size(self) -> int:
        """Return the number of bytes in the rows of the largest table."""
        return 0

    def is_large(self, table: str) -> bool:
        """Return whether a table is too large to lock while the server reads all of it."""
        size = self.read_size(table)
        return size is not None and size.data_bytes > LARGE_TABLE_BYTES

    def has_large_table(self) -> bool:
        """Return whether any table is large."""
        return self.read_largest_size() > LARGE_TABLE_BYTES

    def find_key_columns(self, table: str) -> list[str]:
        """Return the columns of a table's primary key."""
        with self.connection.cursor() as cursor:
            return (
                self.connection.introspection.get_primary_key_columns(cursor, table)
                or []
            )

    def find_views(self, table: str, column: str | None) -> list[str]:
        """Return the views that use a column, or any part of a table if ``column`` is ``None``."""
        return []

    def find_obstacle_to_shadow_column(self, table: str, column: str) -> str | None:
        """Return why a column can't get a shadow column beside it, or ``None`` if it can.

        The reason is a clause about the table, such as "it has row-level security".
        """
        # Outside of PostgreSQL, only a trigger can depend on the rows and the columns
        # of a table.
        for name in self.find_triggers(table):
            if not name.startswith("syzygy_"):
                return f"it has the trigger {name}"
        return None

    # What a statement does.

    def analyze(self, statement: Statement, forecast: Forecast) -> list[Access]:
        """Return what a statement does to tables. ``forecast`` has the statements before it."""
        unknown = Lock(Blocks.READS_AND_WRITES, "unknown")
        assumption = f"Syzygy doesn't know the locks of {self.connection.display_name}"
        return [Access(statement.table, unknown, Work.REWRITE, assumption)]

    def get_online_sql(self, statement: Statement, forecast: Forecast) -> str:
        """Return a statement as it is sent for a guarded table, on which a long lock is refused."""
        return statement.sql

    # Slow statements.

    def without_time_limits(self, *, is_atomic: bool) -> AbstractContextManager[object]:
        """Keep the role's limits on the duration of a statement from cancelling an online build.

        With ``is_atomic``, the block may run in a transaction.
        """
        return nullcontext()

    def copy_connection(self) -> BaseDatabaseWrapper:
        """Return a second connection to the same database. The caller closes it."""
        return self.connection.copy()

    def find_work_id(self, table: str) -> int | None:
        """Return the number by which another session finds this one's work on a table."""
        return None

    def read_progress(self, work_id: int | None) -> Progress:
        """Return the progress of another session's statement. See :meth:`find_work_id`."""
        return Progress()

    def get_analyze_sql(self, table: str) -> list[str]:
        """Return the SQL that collects statistics for a new index on an expression."""
        return []

    # Backfills.

    def prepare_backfill(self) -> None:
        """Make the connection ready for queries over ranges of primary keys."""

    def find_restricted_role(self, table: str) -> str | None:
        """Return the session's role if row-level security may hide rows of a table from it."""
        return None

    def find_automatic_timestamps(self, table: str) -> list[str]:
        """Return the columns that the server sets to the current time whenever a row changes."""
        return []

    def get_is_stored_sql(
        self, column: str, value: str, cast: str, *, is_text: bool
    ) -> str:
        """Return the condition that a column holds a value. ``cast`` is the value in its type."""
        return self.sql_is_same.format(column, f"({cast})")

    def store_temporarily(self, columns: Mapping[str, str], query: str) -> None:
        """Insert the rows of a query into a temporary table, to see whether the server takes them.

        ``columns`` has the definition of each column, by its quoted name.
        """
        definitions = ", ".join(
            f"{name} {definition}" for name, definition in columns.items()
        )
        self.execute(f"DROP TABLE IF EXISTS {PROBE_TABLE}")
        self.execute(f"CREATE TEMPORARY TABLE {PROBE_TABLE} ({definitions})")
        self.execute(f"INSERT INTO {PROBE_TABLE} ({', '.join(columns)}) {query}")
        self.execute(f"DROP TABLE IF EXISTS {PROBE_TABLE}")

    # Sync triggers.

    def find_triggers(self, table: str) -> list[str]:
        """Return the names of all triggers on a table."""
        raise self._unsupported("sync triggers")

    def can_see_triggers(self) -> bool:
        """Return whether the catalog shows triggers to this user."""
        return True

    def has_sync_triggers(self, name: str) -> bool:
        """Return whether any table has one of the sync triggers of this name."""
        raise self._unsupported("sync triggers")

    def get_create_triggers_sql(
        self, table: str, name: str, old: SyncedSide, new: SyncedSide
    ) -> list[str]:
        """Return the statements that create the triggers which compute each side from the other.

        The last one creates the trigger that :meth:`find_triggers` lists under
        ``name``.
        """
        raise self._unsupported("sync triggers")

    def get_drop_triggers_sql(self, name: str) -> list[str]:
        """Return the statements that drop the sync triggers of this name, if they exist."""
        return [f"DROP TRIGGER IF EXISTS {name}_0", f"DROP TRIGGER IF EXISTS {name}"]

    def get_refresh_triggers_sql(self) -> list[str]:
        """Return what lets open connections notice that the columns of sync triggers change."""
        return []

    def create_triggers(self, table: str, statements: Sequence[str]) -> None:
        """Run the statements that create sync triggers."""
        for statement in statements:
            self.execute_ddl(statement)

    # Locks and other clients.

    def get_lock_timeout(self) -> float | None:
        """Return for how many seconds a statement waits for a table's lock; ``None``: no limit."""
        if not (self.has_lock_timeout and conf.is_set("MIGRATION_LOCK_TIMEOUT")):
            return self.default_lock_timeout
        timeout: float | None = conf.get("MIGRATION_LOCK_TIMEOUT")
        return timeout

    def limiting_lock_waits(
        self, seconds: float, statement: str
    ) -> AbstractContextManager[object]:
        """Make each statement in the block fail if it waits longer than this for a lock.

        The caller has begun a transaction. ``statement`` is the one that is about to
        run.
        """
        return nullcontext()

    def describe_blocker(self, statement: str) -> str | None:
        """Return which session holds a lock that a statement needs, or ``None`` if none does."""
        return None

    def read_query_statistics(
        self, pattern: str, seconds: int
    ) -> dict[str, int] | None:
        """Return how often each query has run whose text matches a regular expression.

        With ``has_recent_query_statistics``, only the queries of the last ``seconds``
        are listed. Returns ``None`` if the server keeps no statistics. Raises
        ``DatabaseError`` if this user may not read them.
        """
        return None

    def advise_on_truncated_query(self, query: str) -> str | None:
        """Return how to see more of a query if the statistics have cut it off, or else ``None``."""
        return None

    def attempt_migration_lock(
        self, check: Callable[[], None]
    ) -> Generator[bool, None, None]:
        """Try to take the migration lock, and yield whether each attempt has succeeded.

        After a success, each further value tells whether the lock is still held.
        Closing the generator releases it. ``check`` raises an error if the lock is
        lost.
        """
        while True:
            yield True

    def attempt_work_locks(
        self, names: Sequence[str], check: Callable[[], None]
    ) -> Generator[bool, None, None]:
        """Try to take all of these locks or none, as :meth:`attempt_migration_lock` does one.

        The names consist of letters and digits, and have at most 24 characters.
        """
        while True:
            yield True

    def describe_migration_lock_holder(self) -> str | None:
        """Return who holds the migration lock, or ``None`` if it is free."""
        return None

    def lock_migration_history(self) -> None:
        """Keep other processes from recording a migration until the transaction ends."""

    # The server and its replicas.

    def find_imitation(self) -> str | None:
        """Return the name of the server's product if that only poses as the connection's vendor."""
        return None

    def read_server_id(self) -> str:
        """Return a text that is the same for two connections only if they lead to one server."""
        raise self._unsupported("replicas")

    def read_log_position(self) -> LogPosition:
        """Return a position in this primary's log that follows all committed transactions.

        Raises ``DatabaseError`` if the server has no such log, or this user may not see
        it.
        """
        raise self._unsupported("replicas")

    def has_replayed(self, position: LogPosition) -> bool:
        """Return whether this replica has replayed its primary's log up to a position.

        Raises ``DatabaseError`` if the server replays no log, or this user may not see
        how far.
        """
        raise self._unsupported("replicas")

    def _unsupported(self, feature: str) -> NotSupportedError:
        vendor = self.connection.display_name
        return NotSupportedError(f"Syzygy doesn't support {feature} on {vendor}.")
