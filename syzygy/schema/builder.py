"""Builds indexes and constraints of big tables on PostgreSQL, without a long lock.

Each is built before the migration, under a temporary name that stands for Django's statement. The
migration only gives it its own name. If a run is killed, the next one finds what it has built.

:mod:`~syzygy.schema.online` builds what Django's statements make, :mod:`~syzygy.schema.twins` what
a column has. To build what another statement does, add its template to :meth:`Builder.plan`.
"""

import re
from collections.abc import Callable
from hashlib import sha256
from typing import Any, NamedTuple

from django.db import IntegrityError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import split_identifier

from syzygy.schema import fetch
from syzygy.schema.waits import get_patience

PREFIX = "syzygy_ahead_"

# The parameters are a pattern of names, and twice the table; without one, all in the search path.
_FIND_BUILT = """
    SELECT name, owner::text, statement, is_valid, column_name FROM (
        SELECT conname, conrelid::regclass,
        format('ALTER TABLE %%s DROP CONSTRAINT %%I', conrelid::regclass, conname), convalidated, ''
        FROM pg_constraint UNION ALL
        SELECT proname, tgrelid::regclass,
        format('DROP FUNCTION %%s CASCADE', tgfoid::regproc), tgenabled = 'A', ''
        FROM pg_proc p JOIN pg_trigger ON tgfoid = p.oid UNION ALL
        SELECT split_part(description, ' ', 1), attrelid::regclass,
        format('ALTER TABLE %%s DROP COLUMN %%I', attrelid::regclass, attname), true, attname::text
        FROM pg_attribute JOIN pg_description ON (objoid, objsubid) = (attrelid, attnum) UNION ALL
        SELECT relname, indrelid::regclass,
        format('DROP INDEX CONCURRENTLY %%s', oid::regclass), indisvalid, ''
        FROM pg_class JOIN pg_index ON indexrelid = oid
    ) AS found (name, owner, statement, is_valid, column_name)
    WHERE name ~ %s AND (owner = to_regclass(%s) OR %s::text IS NULL AND pg_table_is_visible(owner))
"""


class Built(NamedTuple):
    """An object that was built ahead of its migration, and has a temporary name.

    A column has that name in its comment, and ``column`` is its own name. ``is_valid`` tells that
    an index or a constraint is complete, or that a trigger is enabled.
    """

    name: str
    table: str
    drop_sql: str
    is_valid: bool
    column: str

    @property
    def is_new_column(self) -> bool:
        """Whether it is a column that a migration adds, rather than a shadow column."""
        return bool(self.column) and not self.column.startswith(PREFIX)


def read_table(connection: BaseDatabaseWrapper, options: Any) -> tuple[dict[str, Any], Any]:
    """Return the columns and the constraints of a table: none if it is in another schema."""
    look, table = connection.introspection, options.db_table
    with connection.cursor() as cursor:
        if table not in look.table_names(cursor):
            return {}, {}
        columns = {each.name: each for each in look.get_table_description(cursor, table)}
        found = look.get_constraints(cursor, table).items()
        # What an interrupted run has built isn't there yet.
        return columns, {name: each for name, each in found if not name.startswith(PREFIX)}


class Step(NamedTuple):
    """A statement that Django is going to run: what identifies it, its text, and its parts."""

    key: str
    sql: str
    template: str
    parts: dict[str, Any]

    def get(self, name: str) -> str:
        """Return the SQL of a part, such as "table"."""
        return str(self.parts.get(name, ""))


class Work(NamedTuple):
    """How to build what a statement makes.

    ``new`` is its temporary name, and ``name`` its own. ``build`` has the statements that build it,
    ``finish`` those that are left for the migration.
    """

    table: str
    new: str
    name: str
    build: list[str]
    finish: list[str]


class Builder:
    """Builds on one connection.

    ``made`` has the temporary names that it gave, and ``harmless`` those of the objects that can't
    reject a write. ``twins`` has the names of columns that take the place of others, by table and
    column.
    """

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        self.patience: Any = get_patience(connection)
        self.editor: Any = type(connection).SchemaEditorClass
        self.made: list[str] = []
        self.harmless: set[str] = set()
        self.blocked: set[str] = set()  # The tables that Django's own statements alter.
        self.twins: dict[tuple[str, str], str] = {}

    def plan(self, template: str, parts: dict[str, Any]) -> Work:
        """Return how to build what a statement makes. If that takes no time, nothing is built."""
        editor, parts = self.editor, self._with_twins(parts)
        table, name = parts["table"], parts.get("name", "")
        new, alter = self.name(template % parts), f"ALTER TABLE {table}"
        renamed, validate = {**parts, "name": new}, f"{alter} VALIDATE CONSTRAINT {new}"
        build: list[str] = []
        finish = [template % parts]
        if template.startswith("CREATE ") and " INDEX " in template:
            build = [(template % renamed).replace(" INDEX ", " INDEX CONCURRENTLY ", 1)]
            if not template.startswith("CREATE UNIQUE "):
                self.harmless.add(new)
            schema, _ = split_identifier(table)
            qualified = f'"{schema}".{new}' if schema else new
            finish = [f"ALTER INDEX {qualified} RENAME TO {name}"]
        elif template == editor.sql_create_unique:
            create = editor.sql_create_unique_index % renamed
            build = [create.replace(" INDEX ", " INDEX CONCURRENTLY ", 1)]
            use = f"UNIQUE USING INDEX {new}{parts['deferrable']}"
            finish = [f"{alter} ADD CONSTRAINT {name} {use}"]
        elif template in {editor.sql_create_fk, editor.sql_create_check}:
            build = [f"{template % renamed} NOT VALID", validate]
            finish = [f"{alter} RENAME CONSTRAINT {new} TO {name}"]
        elif found := re.fullmatch(".*ALTER COLUMN (.+) SET NOT NULL", parts.get("changes", "")):
            name = f"{found[1]} IS NOT NULL"
            build = [f"{editor.sql_create_check % {**renamed, 'check': name}} NOT VALID", validate]
            finish.append(f"{alter} DROP CONSTRAINT {new}")
        for (_, column), twin in self.twins.items():  # It has the column's name in the end.
            name, finish = name.replace(twin, column), [s.replace(twin, column) for s in finish]
        return Work(table, new, name, build, finish)

    def _with_twins(self, parts: dict[str, Any]) -> dict[str, str]:
        """Return the parts of a statement, with the twins of its columns."""
        parts = {name: str(part) for name, part in parts.items()}
        for (table, column), twin in self.twins.items():
            for name in parts.keys() - {"table", "to_table", "name"}:
                if parts.get("to_table" if name == "to_column" else "table") == table:
                    parts[name] = parts[name].replace(column, twin)
        return parts

    def build(self, work: Work, before_validation: Callable[[], None] = lambda: None) -> Work:
        """Build it, unless an earlier run has. Raises ``IntegrityError`` if rows are in the way.

        ``before_validation`` is called before the last statement, which reads the existing rows.
        """

        def build() -> None:
            if not self.is_valid(work):
                self.clean([work.new], work.table)
                *preparations, validation = work.build
                for statement in preparations:
                    self.ask(statement)
                before_validation()
                self.ask(validation)

        try:
            self.patience.retry(build)
        except IntegrityError as error:  # It tells the temporary name.
            name = work.name.replace('"', "")
            raise IntegrityError(str(error).replace(work.new, name)) from error
        return work

    def is_valid(self, work: Work) -> bool | None:
        """Return whether it is built and valid; ``None`` if it isn't there."""
        return next((each.is_valid for each in self.find_built(work.new, work.table)), None)

    def find_built(self, pattern: str = f"^{PREFIX}", table: str = "") -> list[Built]:
        """Return the objects whose temporary names match a regular expression."""
        rows = fetch(self.connection, _FIND_BUILT, pattern, table or None, table or None)
        return [Built(*row) for row in rows]

    def clean(self, names: list[str], table: str = "") -> None:
        """Drop the objects that have these temporary names."""
        # Dropping one object can drop others, so look again each time.
        while names and (leftovers := self.find_built("|".join(names), table)):
            self.ask(leftovers[0].drop_sql)

    def name(self, sql: str) -> str:
        """Return the temporary name that stands for a statement until the migration runs."""
        self.made.append(PREFIX + sha256(sql.encode()).hexdigest()[:20])
        return self.made[-1]

    def run(self, *statements: str) -> None:
        """Run statements in a transaction, once others let go of the table."""

        @transaction.atomic(self.connection.alias)
        def run() -> None:
            for statement in statements:
                self.ask(statement)

        self.patience.retry(run)

    def ask(self, sql: str, *params: Any) -> Any:
        """Run a statement, and return the first value of its first row."""
        return next((row[0] for row in fetch(self.connection, sql, *params)), None)
