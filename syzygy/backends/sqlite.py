"""SQLite."""

import os
import re
import sqlite3
import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, Self, TextIO

from django.core.files import locks
from django.db import OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import Field, Model

from syzygy.backends.base import Backend, Column
from syzygy.backends.editor import Editor
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Access, Statement, TableSize
from syzygy.utils import internals
from syzygy.utils.internals import Fragment
from syzygy.utils.sql.locks import Blocks, Lock, Work
from syzygy.utils.sql.text import PLACEHOLDER, parse

DATABASE_LOCK = Lock(Blocks.WRITES, "database lock")

# The migration lock is a work lock with this name.
_MIGRATION_LOCK = "migrate"

_FIND_OBJECTS = (
    "SELECT type, name, sql FROM sqlite_master WHERE tbl_name = %s AND sql IS NOT NULL"
)
_FIND_COLUMN = (
    'SELECT NOT "notnull", dflt_value FROM pragma_table_xinfo(%s) WHERE name = %s'
)
_FIND_COLUMNS = "SELECT name, hidden FROM pragma_table_xinfo(%s)"
_FIND_INDEXED_COLUMNS = "SELECT name FROM pragma_index_info(%s)"
_FIND_VIEWS = "SELECT name FROM sqlite_master WHERE type = 'view'"
_FIND_SYNC_TRIGGERS = (
    "SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND name LIKE %s || '%%'"
)
_FIND_BYTES = """
    SELECT sum(pgsize) FROM dbstat JOIN sqlite_master USING (name) WHERE tbl_name = %s
"""
# A trigger can't change the row that is being written, only write it again. ``old`` and
# ``new`` are each a SyncedSide.
_CREATE_INSERT_TRIGGER = (
    "CREATE TRIGGER {name} AFTER INSERT ON {table} BEGIN "
    "UPDATE {table} SET {new.assignments} "
    "WHERE rowid = NEW.rowid AND {new.is_missing}; "
    "UPDATE {table} SET {old.assignments} "
    "WHERE rowid = NEW.rowid AND NOT ({new.is_missing}) AND {old.is_missing}; "
    "END"
)
_CREATE_UPDATE_TRIGGER = (
    "CREATE TRIGGER {name} AFTER UPDATE ON {table} BEGIN "
    "UPDATE {table} SET {new.assignments} "
    "WHERE rowid = NEW.rowid AND {old.was_written}; "
    "UPDATE {table} SET {old.assignments} "
    "WHERE rowid = NEW.rowid AND NOT {old.was_written} AND {new.was_written}; "
    "END"
)
# An integer or a string.
_LITERAL = re.compile(r"-?\d+|'(?:[^']|'')*'")
# How Django ends the name of an index for db_index, unique_together or index_together.
_GENERATED_NAME = re.compile(r"[0-9a-f]{8}(_uniq|_idx)?$")


class _SchemaObject(NamedTuple):
    """A row of ``sqlite_master``. ``sql`` is the statement that creates the object."""

    kind: str  # "table", "index", "trigger" or "view".
    name: str
    sql: str


class _UnknownColumn(Field):
    """A column that has no field in the model."""

    # The SQL that defines the column, without its name.
    definition = ""

    def db_type(self, connection: BaseDatabaseWrapper) -> str:
        return self.definition


class SQLiteEditor(Editor):
    """Keeps the objects that a model doesn't declare when Django copies its table.

    On SQLite, Django alters most columns by creating the table again from the model,
    and loses everything else in the process. A rollout must not lose its sync triggers
    that way. A temporary change, for which Django wouldn't have copied the table at
    all, also keeps the columns and indexes that the model doesn't declare: raw SQL or a
    newer release has added them. So does a migration that overtakes SQL which drops
    such a column.
    """

    def __enter__(self) -> Self:
        """Begin to edit. Foreign key checks stay enabled if SQL is only collected."""
        if self.collect_sql:
            return BaseDatabaseSchemaEditor.__enter__(self)
        return super().__enter__()

    def __exit__(self, *exception: Any) -> None:
        """Run or collect the deferred statements."""
        if self.collect_sql:
            BaseDatabaseSchemaEditor.__exit__(self, *exception)
        else:
            super().__exit__(*exception)

    def column_sql(
        self, model: type[Model], field: Field, include_default: bool = False
    ) -> Fragment | tuple[None, None]:
        """Return the definition of a column, and its parameters."""
        if isinstance(field, _UnknownColumn):
            return field.definition, []
        return super().column_sql(model, field, include_default)

    @property
    def _backend(self) -> Backend:
        return SQLiteBackend(self.connection)

    @property
    def _keeps_undeclared_objects(self) -> bool:
        options = self.syzygy_options
        return options.is_temporary or options.precedes_dropped_column

    def copy_table(
        self, run: Callable[[], None], model: type[Model], new_field: Field | None
    ) -> None:
        """Copy a table, and restore its triggers and the indexes unknown to Django."""
        table = model._meta.db_table
        unknown_columns = []
        if self._keeps_undeclared_objects:
            unknown_columns = self._find_unknown_columns(model)
        kept_objects = self._find_objects_to_keep(model, unknown_columns)
        if self.collect_sql:
            kept_objects = self._without_dropped_triggers(kept_objects)
            has_extras = bool(kept_objects or unknown_columns)
            self._note_uncertain_objects(table, has_extras=has_extras)

        # Another field may have added the new field to the model already. Django would
        # then try to copy a column that doesn't exist yet.
        if new_field:
            internals.remove_model_field(model, new_field.name)
        with _with_fields(model, unknown_columns), self._ignoring_views():
            run()
        self._restore_objects(table, kept_objects)

    def _find_objects_to_keep(
        self, model: type[Model], unknown_columns: list[_UnknownColumn]
    ) -> dict[str, str]:
        """Return the SQL of the triggers and indexes to restore, by their names."""
        table = model._meta.db_table
        kept_objects = {}
        for kind, name, sql in _read_objects(self._backend, table):
            if kind == "index":
                is_kept = self._keeps_index(model, name, unknown_columns)
            else:
                is_kept = kind == "trigger"
            if is_kept:
                kept_objects[name] = sql
        return kept_objects

    def _without_dropped_triggers(self, objects: dict[str, str]) -> dict[str, str]:
        """Return the objects without the triggers that the plan drops earlier."""
        planned_triggers = self.syzygy_options.forecast.triggers
        remaining = {}
        for name, sql in objects.items():
            still_exists = planned_triggers.get(name, True)
            if still_exists:
                remaining[name] = sql
        return remaining

    def _note_uncertain_objects(self, table: str, *, has_extras: bool) -> None:
        """Add a caveat if planned statements may change which objects are restored.

        ``has_extras`` tells whether the table now has objects or columns to keep.
        """
        forecast = self.syzygy_options.forecast
        planned = forecast.get_statements(table)
        adds_trigger = any(other.matches("^CREATE TRIGGER") for other in planned)
        if adds_trigger or (planned and has_extras):
            caveat = f"the triggers and indexes of {table} are looked up later"
            forecast.add_caveat(caveat)

    def _restore_objects(self, table: str, objects: dict[str, str]) -> None:
        """Create those of the objects that the copy of a table doesn't have."""
        existing_names = set()
        # If SQL is only collected, the catalog still shows the original table.
        if not self.collect_sql:
            existing_objects = _read_objects(self._backend, table)
            existing_names = {existing.name for existing in existing_objects}
        for name, sql in objects.items():
            if name not in existing_names:
                self.execute(sql, None)

    @contextmanager
    def _ignoring_views(self) -> Iterator[None]:
        """Let SQLite rename the copy, although a view uses the dropped original."""
        self.connection.connection.execute("PRAGMA legacy_alter_table = ON")
        try:
            yield
        finally:
            self.connection.connection.execute("PRAGMA legacy_alter_table = OFF")

    def _keeps_index(
        self, model: type[Model], name: str, unknown_columns: list[_UnknownColumn]
    ) -> bool:
        """Return whether an index has to be restored after its table is copied."""
        if not self._keeps_undeclared_objects:
            return False
        if name in _get_declared_names(model):
            return False  # Django creates the index itself.
        indexed_columns = self._backend.query_values(_FIND_INDEXED_COLUMNS, name)
        if any(field.db_column in indexed_columns for field in unknown_columns):
            return True
        is_named_by_django = _GENERATED_NAME.search(name)
        return not is_named_by_django

    def _find_unknown_columns(self, model: type[Model]) -> list[_UnknownColumn]:
        """Return a field for each column of a table that its model doesn't declare."""
        table = model._meta.db_table
        declared_fields = model._meta.local_concrete_fields
        known_columns = {str(field.column).lower() for field in declared_fields}
        dropped_columns = self.syzygy_options.forecast.dropped_columns
        columns = self._backend.query_rows(_FIND_COLUMNS, table)
        create_table = self._read_create_table_sql(table)
        definitions = _split_columns(create_table)
        fields = []
        # There may be more definitions than columns: in CREATE TABLE, the table's
        # constraints follow the columns.
        for column, definition in zip(columns, definitions, strict=False):
            name, is_generated = column
            is_known = name.lower() in known_columns
            is_dropped = (table, name) in dropped_columns
            if is_known or is_dropped:
                continue
            field = _UnknownColumn(db_column=name)
            field.definition = definition
            internals.set_field_options(field, {"generated": bool(is_generated)})
            fields.append(field)
        return fields

    def _read_create_table_sql(self, table: str) -> str:
        """Return the statement that creates a table, or "" if there is no table."""
        for schema_object in _read_objects(self._backend, table):
            if schema_object.kind == "table":
                return schema_object.sql
        return ""


class SQLiteBackend(Backend):
    """See :class:`~syzygy.backends.base.Backend` for what each method does."""

    editor_class = SQLiteEditor
    sql_create_triggers = (_CREATE_UPDATE_TRIGGER, _CREATE_INSERT_TRIGGER)
    has_sized_types = False
    sql_is_same = "{} IS {}"
    sql_assign = "{} = {}"
    sql_random_uuid = {"char(32)": "lower(hex(randomblob(16)))"}
    conversion_warning = (
        "No client can write to the database while SQLite copies {table}."
    )
    scratch_database = "file:syzygy_rehearsal_{}?mode=memory&cache=shared"

    @contextmanager
    def migration_transaction(self, *, sees_commits: bool) -> Iterator[None]:
        if self.connection.in_atomic_block:
            yield
            return
        # The schema editor needs the foreign key checks disabled before any transaction
        # begins.
        with (
            self.connection.constraint_checks_disabled(),
            transaction.atomic(self.connection.alias),
        ):
            yield

    def read_column(self, table: str, name: str) -> Column | None:
        rows = self.query_rows(_FIND_COLUMN, table, name)
        if not rows:
            return None
        is_nullable, default = rows[0]
        if default == "NULL":
            default = None
        return Column(is_nullable=bool(is_nullable), default=default, is_sql=True)

    def read_default(self, table: str, name: str, field: Field) -> Column | None:
        column = self.read_column(table, name)
        if column is None or column.default is None:
            return column
        if not _LITERAL.fullmatch(column.default):
            return column
        # If a literal were set again as an expression, it would get parentheses.
        value = self.query_value(f"SELECT {column.default}")
        return replace(column, default=value, is_sql=False)

    def read_size(self, table: str) -> TableSize | None:
        if table not in self.connection.introspection.table_names():
            return None
        quoted_table = self.quote(table)
        row_count = self.query_value(f"SELECT COUNT(*) FROM {quoted_table}")
        try:
            total_bytes = self.query_value(_FIND_BYTES, table)
        except OperationalError as error:  # SQLite can be compiled without dbstat.
            if "dbstat" not in str(error):
                raise
            total_bytes = None
        return TableSize(
            row_count, data_bytes=total_bytes or 0, total_bytes=total_bytes
        )

    def is_large(self, table: str) -> bool:
        return False  # SQLite has no online DDL, so the size decides nothing.

    def find_views(self, table: str, column: str | None) -> list[str]:
        views = []
        for view in self.query_values(_FIND_VIEWS):
            read_columns = self._find_read_columns(view, table)
            if not read_columns:
                continue
            if column is None or column in read_columns:
                views.append(view)
        return sorted(views)

    def _find_read_columns(self, view: str, table: str) -> set[str]:
        """Return the columns of a table that a view reads.

        SQLite asks the authorizer about each column while it prepares a query.
        """
        columns = set()

        def authorize(action: int, owner: str, column: str, *context: object) -> int:
            if action == sqlite3.SQLITE_READ and owner == table:
                columns.add(column)
            return sqlite3.SQLITE_OK

        session = self.connection.connection
        session.set_authorizer(authorize)
        try:
            session.execute(f"SELECT * FROM {self.quote(view)} LIMIT 0")
        except sqlite3.OperationalError as error:
            # A view that is already broken can't be broken by this migration.
            if not str(error).startswith("no such "):
                raise
        finally:
            session.set_authorizer(None)
        return columns

    def analyze(self, statement: Statement, forecast: Forecast) -> list[Access]:
        table = statement.table
        if table.startswith("new__"):  # Django's name for the copy of a table.
            table = table.removeprefix("new__")
            work = Work.REWRITE
        elif statement.matches(r"^ALTER TABLE .* DROP COLUMN\b"):
            work = Work.REWRITE
        elif statement.matches(r"^(UPDATE|DELETE|CREATE (UNIQUE )?INDEX)\b"):
            work = Work.SCAN
        else:
            work = Work.NONE
        return [Access(table, DATABASE_LOCK, work)]

    def get_is_stored_sql(
        self, column: str, value: str, cast: str, *, is_text: bool
    ) -> str:
        # A cast doesn't always give what an assignment stores.
        return f"({column} IS ({value}) OR {column} IS ({cast}))"

    def find_triggers(self, table: str) -> list[str]:
        objects = _read_objects(self, table)
        return [name for kind, name, _ in objects if kind == "trigger"]

    def has_sync_triggers(self, name: str) -> bool:
        return bool(self.query_rows(_FIND_SYNC_TRIGGERS, name))

    def attempt_migration_lock(self) -> Generator[bool, None, None]:
        return self.attempt_work_locks([_MIGRATION_LOCK])

    def attempt_work_locks(self, names: Sequence[str]) -> Generator[bool, None, None]:
        # Each lock is a lock on a file beside the database.
        paths = [self._get_lock_path(name) for name in names]
        while True:
            with ExitStack() as held_locks:
                if _lock_all(paths, held_locks):
                    # Another process can lock a new file if one of these is removed.
                    file_ids = _read_file_ids(paths)
                    while True:
                        yield _read_file_ids(paths) == file_ids
            yield False

    def describe_migration_lock_holder(self) -> str | None:
        path = self._get_lock_path(_MIGRATION_LOCK)
        if not path.exists():
            return None
        with path.open() as file:
            is_free = locks.lock(file, locks.LOCK_SH | locks.LOCK_NB)
        if is_free:
            return None
        return f"held by the process that has {path} open"

    def _get_lock_path(self, name: str) -> Path:
        databases = self.query_rows("PRAGMA database_list")
        _, _, database_path = databases[0]
        if not database_path:
            # The database is in memory, so only this process's threads can use it.
            file_name = f"{os.getpid()}-{self.connection.alias}"
            database_path = f"{tempfile.gettempdir()}/{file_name}"
        return Path(f"{database_path}-{name}-lock")


def _read_objects(backend: Backend, table: str) -> list[_SchemaObject]:
    """Return a table itself, its triggers, and its explicitly created indexes."""
    rows = backend.query_rows(_FIND_OBJECTS, table)
    return [_SchemaObject(*row) for row in rows]


def _get_declared_names(model: type[Model]) -> set[str]:
    """Return the names of the indexes and constraints in a model's ``Meta``."""
    options = model._meta
    declarations = [*options.indexes, *options.constraints]
    return {declaration.name for declaration in declarations}


def _lock_all(paths: Sequence[Path], held_locks: ExitStack) -> bool:
    """Lock the files in order. Stop and return ``False`` if one isn't free."""
    for path in paths:
        is_locked = held_locks.enter_context(_try_to_lock(path))
        if not is_locked:
            return False
    return True


@contextmanager
def _try_to_lock(path: Path) -> Iterator[bool]:
    """Try to lock a file, and provide whether that succeeded.

    After a success, the file is removed at the end of the block.
    """
    with path.open("w") as file:
        is_locked = locks.lock(file, locks.LOCK_EX | locks.LOCK_NB)
        # The previous holder may have removed the file since it was opened.
        if not is_locked or _is_removed(file):
            yield False
            return
        try:
            yield True
        finally:
            if not _is_removed(file):
                with suppress(PermissionError):  # Windows keeps a file that is open.
                    path.unlink()


def _read_file_ids(paths: Sequence[Path]) -> list[int]:
    """Return the inode numbers of those files that exist."""
    return [path.stat().st_ino for path in paths if path.exists()]


def _is_removed(file: TextIO) -> bool:
    status = os.fstat(file.fileno())
    return status.st_nlink == 0


@contextmanager
def _with_fields(model: type[Model], fields: list[_UnknownColumn]) -> Iterator[None]:
    """Add fields to a model until the end of the block."""
    names = []
    for number, field in enumerate(fields):
        name = f"syzygy_unknown_{number}"
        field.contribute_to_class(model, name)
        names.append(name)
    try:
        yield
    finally:
        for name in names:
            internals.remove_model_field(model, name)


def _split_columns(create_table: str) -> Iterator[str]:
    """Yield each definition in a CREATE TABLE statement, without its first word.

    For a column, the first word is its name.
    """
    if not create_table:
        return
    [statement] = parse(create_table, "sqlite")
    _, _, remainder = statement.masked.partition("(")
    definitions, _, _ = remainder.rpartition(")")
    for definition in statement.split_list(definitions):
        without_name = re.sub(rf"^({PLACEHOLDER}|[\w$]+) ?", "", definition.masked)
        yield statement.unmask(without_name)
