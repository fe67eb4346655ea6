"""The SQL that builds indexes and constraints of large tables without a long lock.

Each is built before its migration, under a temporary name that stands for Django's
statement. The migration only gives it its own name. To support another statement, add
it to :func:`get_recipe`.

The names of tables and columns in this module are quoted.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, NamedTuple, TypeAlias

from django.db.backends.utils import split_identifier

from syzygy.backends.base import PREBUILT_PREFIX, Backend
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import unquote

# The names of the shadow columns that take the place of columns, by table and column.
ShadowColumns: TypeAlias = Mapping[tuple[str, str], str]

# The parameters are a temporary name and a table. A table that was renamed since is
# still found.
_FIND_OBJECTS = """
    SELECT drop_sql, is_valid FROM (
        SELECT conname, conrelid::regclass,
            format('ALTER TABLE %%s DROP CONSTRAINT %%I', conrelid::regclass, conname), convalidated
        FROM pg_constraint WHERE coninhcount = 0
        UNION ALL
        SELECT proname, tgrelid::regclass,
            format('DROP FUNCTION %%s CASCADE', tgfoid::regproc), tgenabled = 'A'
        FROM pg_proc p JOIN pg_trigger ON tgfoid = p.oid
        UNION ALL
        SELECT attname, attrelid::regclass,
            format('ALTER TABLE %%s DROP COLUMN %%I', attrelid::regclass, attname), true
        FROM pg_attribute JOIN pg_class c ON c.oid = attrelid AND relkind = 'r'
        UNION ALL
        SELECT relname, indrelid::regclass,
            format('DROP INDEX CONCURRENTLY IF EXISTS %%s', oid::regclass), indisvalid
        FROM pg_class JOIN pg_index ON indexrelid = oid
    ) AS found (name, owner, drop_sql, is_valid)
    WHERE name = %s::name AND (owner = to_regclass(%s) OR pg_table_is_visible(owner))
"""
_SET_NOT_NULL = re.compile(".*ALTER COLUMN (.+) SET NOT NULL")


class CatalogObject(NamedTuple):
    """An object with a temporary name.

    ``is_valid`` tells that an index or a constraint is complete, or that a trigger is
    enabled.
    """

    drop_sql: str
    is_valid: bool


@dataclass(frozen=True)
class Build:
    """An index or a constraint to build. ``name`` is what it is called in the end.

    ``validation`` is the statement that reads the rows. A constraint is first added
    without that, by its ``preparation``. ``not_null_column`` is the column for whose
    NOT NULL a check stands. The ``partitions`` inherit the constraint, and are
    validated first.
    """

    table: str
    temporary_name: str
    name: str
    validation: str
    preparation: str | None = None
    not_null_column: str | None = None
    partitions: Sequence[str] = ()

    @property
    def is_index(self) -> bool:
        """Whether it is an index."""
        return self.preparation is None

    @property
    def can_reject_writes(self) -> bool:
        """Whether it restricts the rows of its table."""
        return not self.validation.startswith("CREATE INDEX")


class Recipe(NamedTuple):
    """What to build in place of a statement, and the SQL that the migration runs to ``finish``."""

    builds: list[Build]
    finish: list[str]


def get_temporary_name(sql: str) -> str:
    """Return the name that stands for a statement until its migration runs."""
    return PREBUILT_PREFIX + sha256(sql.encode()).hexdigest()[:20]


def find_objects(
    backend: Backend, table: str, temporary_name: str
) -> list[CatalogObject]:
    """Return the objects that have a temporary name, in the order in which they can be dropped."""
    return [
        CatalogObject(*row)
        for row in backend.query_rows(_FIND_OBJECTS, temporary_name, table)
    ]


def exists(backend: Backend, forecast: Forecast, table: str) -> bool:
    """Return whether the catalog has a table, perhaps under the name that the plan changes."""
    current = backend.quote(forecast.get_current_name(unquote(table)))
    return backend.query_value("SELECT to_regclass(%s)", current) is not None


def find_column_number(backend: Backend, table: str, column: str) -> int | None:
    """Return the ``attnum`` of a column, or ``None`` if there is none. The names are unquoted."""
    sql = """
        SELECT attnum FROM pg_attribute
        WHERE attrelid = to_regclass(%s) AND attname = (parse_ident(%s))[1]::name
    """
    number: int | None = backend.query_value(
        sql, backend.quote(table), backend.quote(column)
    )
    return number


def get_drop_column_sql(table: str, column: str) -> str:
    """Return the statement that drops a column."""
    return f"ALTER TABLE {table} DROP COLUMN {column}"


def get_lock_sql(tables: list[str]) -> str:
    """Return the statement that locks tables exclusively, in this order."""
    return f"LOCK TABLE {', '.join(tables)}"


def get_analyze_sql(table: str, columns: list[str]) -> str:
    """Return the statement that collects the statistics of columns."""
    return f"ANALYZE {table} ({', '.join(columns)})"


def get_validation_sql(table: str, constraint: str) -> str:
    """Return the statement that validates a constraint, unless that has been done."""
    return f"ALTER TABLE {table} VALIDATE CONSTRAINT {constraint}"


def get_recipe(
    editor: Any, template: str, parts: Mapping[str, str], shadow_columns: ShadowColumns
) -> Recipe | None:
    """Return how to build what a statement of Django's creates, or ``None`` if it takes no time.

    ``editor`` has Django's templates.
    """
    parts = _use_shadow_columns(parts, shadow_columns)
    sql = template % parts
    table = parts["table"]
    name = parts.get("name", "")
    temporary_name = get_temporary_name(sql)
    renamed = {**parts, "name": temporary_name}
    alter = f"ALTER TABLE {table}"
    validation = get_validation_sql(table, temporary_name)
    preparation = column = None
    if (
        template.startswith("CREATE ")
        and " INDEX " in template
        and "CONCURRENTLY" not in template
    ):
        validation = _concurrently(template % renamed)
        finish = [f"ALTER INDEX {_qualify(table, temporary_name)} RENAME TO {name}"]
    elif template == editor.sql_create_unique:
        validation = _concurrently(editor.sql_create_unique_index % renamed)
        using_index = f"UNIQUE USING INDEX {temporary_name}{parts['deferrable']}"
        finish = [f"{alter} ADD CONSTRAINT {name} {using_index}"]
    elif template in {editor.sql_create_fk, editor.sql_create_check}:
        preparation = f"{template % renamed} NOT VALID"
        finish = [f"{alter} RENAME CONSTRAINT {temporary_name} TO {name}"]
    elif match := _SET_NOT_NULL.fullmatch(parts.get("changes", "")):
        # With a valid check to this effect, SET NOT NULL doesn't read the table.
        column = match[1]
        name = f"{column} IS NOT NULL"
        preparation = (
            f"{editor.sql_create_check % {**renamed, 'check': name}} NOT VALID"
        )
        finish = [sql, f"{alter} DROP CONSTRAINT {temporary_name}"]
    else:
        return None
    # It has the column's name by then.
    for (_, original), shadow in shadow_columns.items():
        name = name.replace(shadow, original)
        finish = [statement.replace(shadow, original) for statement in finish]
    return Recipe(
        [Build(table, temporary_name, name, validation, preparation, column)], finish
    )


def _concurrently(create_index: str) -> str:
    return create_index.replace(" INDEX ", " INDEX CONCURRENTLY ", 1)


def _qualify(table: str, index: str) -> str:
    """Return the name of an index with the schema of its table."""
    schema, _ = split_identifier(table)
    return f'"{schema}".{index}' if schema else index


def _use_shadow_columns(
    parts: Mapping[str, str], shadow_columns: ShadowColumns
) -> dict[str, str]:
    """Return the parts of a statement, with shadow columns in place of their columns."""
    parts = dict(parts)
    for (table, column), shadow in shadow_columns.items():
        for name in parts.keys() - {"table", "to_table", "name"}:
            owner = parts.get("to_table" if name == "to_column" else "table")
            if owner == table:
                parts[name] = parts[name].replace(column, shadow)
    return parts
