"""SQLite."""

import os
import re
import sqlite3
import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from django.core.files import locks
from django.db import OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import Field, Model

from syzygy import internals
from syzygy.backends.base import SHADOW_INDEX_PREFIX, Backend, Column, SyncedSide
from syzygy.backends.editor import Editor
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Access, Blocks, Lock, Statement, TableSize, Work

DATABASE_LOCK = Lock(Blocks.WRITES, "database lock")

_FIND_OBJECTS = (
    "SELECT type, name, sql FROM sqlite_master WHERE tbl_name = %s AND sql IS NOT NULL"
)
_FIND_COLUMN = (
    'SELECT NOT "notnull", dflt_value FROM pragma_table_xinfo(%s) WHERE name = %s'
)
_FIND_SYNC_TRIGGERS = (
    "SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND name LIKE %s || '%%'"
)
_FIND_BYTES = """
    SELECT sum(pgsize) FROM dbstat JOIN sqlite_master USING (name) WHERE tbl_name = %s
"""
_LITERAL = re.compile(r"-?\d+|'(?:[^']|'')*'")
# How Django ends the name of an index for db_index, unique_together or index_together.
_GENERATED_NAME = re.compile(r"[0-9a-f]{8}(_uniq|_idx)?$")
# A string, a quoted name, a comment, a word, or any other character.
_TOKEN = re.compile(
    r"""'[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]|--[^\n]*|/\*.*?\*/|\w+|.""", re.DOTALL
)


class _UnknownColumn(Field):
    """A column without a field in the model. ``definition`` is its SQL, without the name."""

    definition = ""

    def db_type(self, connection: BaseDatabaseWrapper) -> str:
        return self.definition


class SQLiteEditor(Editor):
    """Keeps what a table has beyond its model when Django copies the table.

    SQLite alters most columns by creating the table again from the model, and Django
    loses everything else in the process. A rollout must not lose its sync triggers that
    way. A temporary change, for which Django wouldn't have copied the table at all,
    also keeps the columns and indexes that the model doesn't declare: SQL or a newer
    release has added them.
    """

    def __enter__(self) -> Self:
        """Begin to edit. Merely collecting SQL leaves the foreign key checks alone."""
        if self.collect_sql:
            return BaseDatabaseSchemaEditor.__enter__(self)
        return super().__enter__()

    def __exit__(self, *exception: Any) -> None:
        """Run or collect the deferred statements."""
        if self.collect_sql:
            BaseDatabaseSchemaEditor.__exit__(self, *exception)
        else:
            super().__exit__(*exception)

    def column_sql(self, model: Any, field: Any, include_default: bool = False) -> Any:
        """Return the definition of a column, and its parameters."""
        if isinstance(field, _UnknownColumn):
            return field.definition, []
        return super().column_sql(model, field, include_default)

    def copy_table(
        self, run: Callable[[], None], model: type[Model], new_field: Field | None
    ) -> None:
        """Copy a table, and restore its triggers and the indexes that Django doesn't know."""
        table = model._meta.db_table
        unknown = (
            self._find_unknown_columns(model)
            if self.syzygy_options.is_temporary
            else []
        )
        kept = {
            name: sql
            for kind, name, sql in self._query_rows(_FIND_OBJECTS, table)
            if kind == "trigger"
            or (kind == "index" and self._keeps_index(model, name, unknown))
        }
        if self.collect_sql:
            kept = self._foresee_kept_objects(
                table, kept, has_unknown_columns=bool(unknown)
            )
        # Another field may have added it. SQLite would copy a missing column.
        if new_field:
            internals.remove_model_field(model, new_field.name)
        with _with_fields(model, unknown), self._ignoring_views():
            run()
        objects = [] if self.collect_sql else self._query_rows(_FIND_OBJECTS, table)
        existing = {name for _, name, _ in objects}
        for name, sql in kept.items():
            if name not in existing:
                self.execute(sql, None)

    def _foresee_kept_objects(
        self, table: str, kept: dict[str, str], *, has_unknown_columns: bool
    ) -> dict[str, str]:
        """Return the objects that outlast the planned statements, and note what is uncertain."""
        forecast = self.syzygy_options.forecast
        dropped_triggers = {
            name for name, exists in forecast.triggers.items() if not exists
        }
        kept = {name: sql for name, sql in kept.items() if name not in dropped_triggers}
        planned = forecast.statements.get(table, ())
        adds_objects = any(
            statement.matches("^CREATE TRIGGER") or SHADOW_INDEX_PREFIX in statement.sql
            for statement in planned
        )
        has_extras = kept or has_unknown_columns
        if adds_objects or (planned and has_extras):
            forecast.add_caveat(
                f"the triggers and indexes of {table} are looked up later"
            )
        return kept

    def _query_rows(self, sql: str, *params: object) -> list[Any]:
        return SQLiteBackend(self.connection).query_rows(sql, *params)

    @contextmanager
    def _ignoring_views(self) -> Iterator[None]:
        """Let SQLite rename the copy, although a view refers to the dropped original."""
        self.connection.connection.execute("PRAGMA legacy_alter_table = ON")
        try:
            yield
        finally:
            self.connection.connection.execute("PRAGMA legacy_alter_table = OFF")

    def _keeps_index(
        self, model: type[Model], name: str, unknown: list[_UnknownColumn]
    ) -> bool:
        if name.startswith(SHADOW_INDEX_PREFIX):
            return True
        declared = {
            index.name for index in (*model._meta.indexes, *model._meta.constraints)
        }
        if not self.syzygy_options.is_temporary or name in declared:
            return False
        columns = self._query_rows("SELECT name FROM pragma_index_info(%s)", name)
        has_unknown_column = any((field.db_column,) in columns for field in unknown)
        return has_unknown_column or not _GENERATED_NAME.search(name)

    def _find_unknown_columns(self, model: Any) -> list[_UnknownColumn]:
        table = model._meta.db_table
        known = {field.column.lower() for field in model._meta.local_concrete_fields}
        dropped = self.syzygy_options.forecast.dropped_columns
        columns = self._query_rows(
            "SELECT name, hidden FROM pragma_table_xinfo(%s)", table
        )
        objects = self._query_rows(_FIND_OBJECTS, table)
        create = next((sql for kind, _, sql in objects if kind == "table"), "")
        fields = []
        # The columns come first in CREATE TABLE, and the table's constraints after
        # them.
        for (name, is_generated), definition in zip(
            columns, _split_columns(create), strict=False
        ):
            if name.lower() not in known and (table, name) not in dropped:
                field: Any = _UnknownColumn(db_column=name)
                field.definition = definition
                field.generated = bool(is_generated)
                fields.append(field)
        return fields


class SQLiteBackend(Backend):
    """See :class:`~syzygy.backends.base.Backend` for what each method does."""

    editor_class = SQLiteEditor
    has_before_triggers = False
    has_sized_types = False
    sql_is_same = "{} IS {}"
    sql_assign = "{} = {}"
    sql_random_uuid = {"char(32)": "lower(hex(randomblob(16)))"}
    conversion_warning = (
        "No client can write to the database while SQLite copies {table}."
    )
    scratch_database = "file:syzygy_rehearsal_{}?mode=memory&cache=shared"

    @contextmanager
    def migration_transaction(self) -> Iterator[None]:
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
        for is_nullable, default in self.query_rows(_FIND_COLUMN, table, name):
            return Column(
                bool(is_nullable), None if default == "NULL" else default, is_sql=True
            )
        return None

    def read_default(self, table: str, name: str, field: Field) -> Column | None:
        column = self.read_column(table, name)
        if column and column.default is not None and _LITERAL.fullmatch(column.default):
            # As an expression, it would come back in parentheses.
            value = self.query_value(f"SELECT {column.default}")
            return replace(column, default=value, is_sql=False)
        return column

    def read_size(self, table: str) -> TableSize | None:
        if table not in self.connection.introspection.table_names():
            return None
        rows = self.query_value(f"SELECT COUNT(*) FROM {self.quote(table)}")
        try:
            total_bytes = self.query_value(_FIND_BYTES, table)
        except OperationalError as error:  # SQLite can be compiled without dbstat.
            if "dbstat" not in str(error):
                raise
            total_bytes = None
        return TableSize(rows, total_bytes or 0, total_bytes)

    def is_large(self, table: str) -> bool:
        return False  # SQLite has no online DDL, so the size decides nothing.

    def find_views(self, table: str, column: str | None) -> list[str]:
        views = []
        for (view,) in self.query_rows(
            "SELECT name FROM sqlite_master WHERE type = 'view'"
        ):
            columns = {
                name for owner, name in self._find_read_columns(view) if owner == table
            }
            if column in columns or (columns and column is None):
                views.append(view)
        return sorted(views)

    def _find_read_columns(self, view: str) -> set[tuple[str, str]]:
        """Return the tables and columns that SQLite asks permission to read for a view."""
        columns = set()

        def authorize(action: int, table: str, column: str, *context: object) -> int:
            if action == sqlite3.SQLITE_READ:
                columns.add((table, column))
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
        work = Work.NONE
        if table.startswith("new__"):  # Django's name for the copy of a table.
            table, work = table.removeprefix("new__"), Work.REWRITE
        elif statement.matches(r"^ALTER TABLE .* DROP COLUMN\b"):
            work = Work.REWRITE
        elif statement.matches(r"^(UPDATE|DELETE|CREATE (UNIQUE )?INDEX)\b"):
            work = Work.SCAN
        return [Access(table, DATABASE_LOCK, work)]

    def get_is_stored_sql(
        self, column: str, value: str, cast: str, *, is_text: bool
    ) -> str:
        # A cast doesn't always give what an assignment stores.
        return f"({column} IS ({value}) OR {column} IS ({cast}))"

    def find_triggers(self, table: str) -> list[str]:
        objects = self.query_rows(_FIND_OBJECTS, table)
        return [name for kind, name, _ in objects if kind == "trigger"]

    def has_sync_triggers(self, name: str) -> bool:
        return bool(self.query_rows(_FIND_SYNC_TRIGGERS, name))

    def get_create_triggers_sql(
        self, table: str, name: str, old: SyncedSide, new: SyncedSide
    ) -> list[str]:
        # A trigger can't change the row that is being written, only write it again.
        table = self.quote(table)
        set_new = f"UPDATE {table} SET {new.assignments} WHERE rowid = NEW.rowid"
        set_old = f"UPDATE {table} SET {old.assignments} WHERE rowid = NEW.rowid"
        on_insert = (
            f"{set_new} AND {new.is_missing}; "
            f"{set_old} AND NOT ({new.is_missing}) AND {old.is_missing};"
        )
        on_update = (
            f"{set_new} AND {old.was_written}; "
            f"{set_old} AND NOT {old.was_written} AND {new.was_written};"
        )
        return [
            f"CREATE TRIGGER {name}_0 AFTER INSERT ON {table} BEGIN {on_insert} END",
            f"CREATE TRIGGER {name} AFTER UPDATE ON {table} BEGIN {on_update} END",
        ]

    def attempt_migration_lock(
        self, check: Callable[[], None]
    ) -> Generator[bool, None, None]:
        return self.attempt_work_locks(["migrate"], check)

    def attempt_work_locks(
        self, names: Sequence[str], check: Callable[[], None]
    ) -> Generator[bool, None, None]:
        # Each lock is a lock on a file beside the database.
        paths = list(map(self._get_lock_path, names))
        while True:
            with ExitStack() as stack:
                if all(stack.enter_context(_try_to_lock(path)) for path in paths):
                    while True:
                        yield True
            yield False

    def describe_migration_lock_holder(self) -> str | None:
        path = self._get_lock_path("migrate")
        if not path.exists():
            return None
        with path.open() as file:
            is_free = locks.lock(file, locks.LOCK_SH | locks.LOCK_NB)
        return None if is_free else f"held by the process that has {path} open"

    def _get_lock_path(self, name: str) -> Path:
        _, _, database = self.query_rows("PRAGMA database_list")[0]
        # It is in memory, so only the threads of this process can use it.
        if not database:
            name_in_process = f"{os.getpid()}-{self.connection.alias}"
            database = f"{tempfile.gettempdir()}/{name_in_process}"
        return Path(f"{database}-{name}-lock")


@contextmanager
def _try_to_lock(path: Path) -> Iterator[bool]:
    """Provide whether a file could be locked. If so, it is removed at the end of the block."""
    with path.open("w") as file:
        is_taken = locks.lock(file, locks.LOCK_EX | locks.LOCK_NB)
        # The previous holder may have removed the file since it was opened.
        if not (is_taken and os.fstat(file.fileno()).st_nlink):
            yield False
            return
        try:
            yield True
        finally:
            with suppress(PermissionError):  # Windows keeps a file that is open.
                path.unlink()


@contextmanager
def _with_fields(model: type[Model], fields: list[_UnknownColumn]) -> Iterator[None]:
    """Add fields to a model until the end of the block."""
    names = [f"syzygy_unknown_{number}" for number in range(len(fields))]
    for name, field in zip(names, fields, strict=True):
        field.contribute_to_class(model, name)
    try:
        yield
    finally:
        for name in names:
            internals.remove_model_field(model, name)


def _split_columns(create_table: str) -> Iterator[str]:
    """Yield each comma-separated definition in a CREATE TABLE statement, without its first word."""
    depth = 0
    words: list[str] = []
    for word in _TOKEN.findall(create_table):
        is_comment = word.startswith(("--", "/*"))
        is_leading_space = not words and not word.strip()
        if depth == 1 and word in {",", ")"}:
            yield "".join(words[1:]).strip()
            words = []
        elif depth >= 1 and not is_comment and not is_leading_space:
            words.append(word)
        if word == "(":
            depth += 1
        elif word == ")":
            depth -= 1
