"""Checks the temporary changes in the journal against the catalog of the database."""

import re
from dataclasses import dataclass
from typing import Any

from django.core.management.commands import inspectdb
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.journal import Kind, TemporaryChange
from syzygy.schema import fetch
from syzygy.schema.builder import read_table
from syzygy.schema.defaults import NULL, Purpose, TemporaryExpression, TemporaryValue
from syzygy.schema.differences import build_type
from syzygy.stages.fields import get_kind, has_room

# Whether a column allows NULL, its default, and whether that is SQL rather than the value itself.
_FIND_COLUMN = {
    "postgresql": """
        SELECT NOT attnotnull, pg_get_expr(adbin, adrelid), TRUE FROM pg_attribute
        LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE attrelid = to_regclass(%s) AND attname = %s::name AND NOT attisdropped
    """,
    "mysql": """
        SELECT is_nullable = 'YES', column_default,
        extra LIKE '%%DEFAULT_GENERATED%%' OR version() LIKE '%%MariaDB%%'
        FROM information_schema.columns
        WHERE table_schema = database() AND table_name = %s AND column_name = %s
    """,
    "sqlite": """
        SELECT NOT "notnull", dflt_value, TRUE FROM pragma_table_xinfo(%s) WHERE name = %s
    """,
}
_SQLITE_LITERAL = re.compile(r"-?\d+|'(?:[^']|'')*'")


@dataclass(frozen=True)
class Column:
    """A column as the catalog has it. ``default`` is SQL if ``is_sql``, and else a value."""

    is_nullable: bool
    default: str | None
    is_sql: bool


def read_column(connection: BaseDatabaseWrapper, table: str, name: str) -> Column | None:
    """Return a column of a table, or ``None`` if either doesn't exist. The names are unquoted."""
    if connection.vendor == "postgresql":
        table = connection.ops.quote_name(table)
    for is_nullable, text, is_sql in fetch(
        connection, _FIND_COLUMN[connection.vendor], table, name
    ):
        default = None if is_sql and text == "NULL" else text
        if default and is_sql and not getattr(connection, "mysql_is_mariadb", True):
            default = re.sub(r"\\(.)", r"\1", default)  # MySQL escapes the quotes once more.
        return Column(bool(is_nullable), default, bool(is_sql))
    return None


def read_default(connection: BaseDatabaseWrapper, temporary: TemporaryChange, field: Any) -> Any:
    """Return the temporary default of a field. SQLite and MySQL have to repeat it."""
    purpose = Purpose(temporary.definition["purpose"])
    column = read_column(connection, temporary.key.table, temporary.key.column)
    if column is None or column.default is None or temporary.definition["is_null"]:
        return TemporaryValue(NULL, purpose)
    is_text = isinstance(field, (models.CharField, models.TextField)) and field.has_default()
    if connection.vendor == "mysql" and is_text and not str(field.get_default()).isascii():
        return TemporaryValue(field.get_default(), purpose)  # information_schema garbles it.
    if connection.vendor == "sqlite" and _SQLITE_LITERAL.fullmatch(column.default):
        [(value,)] = fetch(connection, f"SELECT {column.default}")
        return TemporaryValue(value, purpose)  # An expression would come back in parentheses.
    if column.is_sql:
        return TemporaryExpression(
            models.Func(template=column.default.replace("%", "%%%%")), purpose
        )
    return TemporaryValue(column.default, purpose)


def find_discrepancy(
    connection: BaseDatabaseWrapper, temporary: TemporaryChange, model: Any, part: Any
) -> str | None:
    """Return what the catalog has in place of a temporary change, or ``None`` if they agree.

    ``model`` is the declared model. ``part`` is the name of its field, or a tuple with the name of
    its constraint or the fields of its unique set.
    """
    kind = temporary.key.kind
    if kind is Kind.DROPPED_CONSTRAINT:
        _, constraints = read_table(connection, model._meta)
        return "the constraint exists" if temporary.key.column in constraints else None
    if kind is Kind.DROPPED_UNIQUE_TOGETHER:
        columns = [model._meta.get_field(name).column for name in part]
        return "the constraint exists" if _is_unique(connection, model, columns) else None
    field = model._meta.get_field(part)
    if field.many_to_many:
        _, constraints = read_table(connection, field.remote_field.through._meta)
        keys = [each for each in constraints.values() if each["foreign_key"]]
        return "the join table has both foreign keys" if len(keys) > 1 else None
    column = read_column(connection, temporary.key.table, temporary.key.column)
    if column is None:
        return "the column doesn't exist"
    return _compare_column(connection, temporary, field, column)


def _compare_column(
    connection: BaseDatabaseWrapper, temporary: TemporaryChange, field: Any, column: Column
) -> str | None:
    kind = temporary.key.kind
    if kind is Kind.TEMPORARY_DEFAULT:
        if column.default is None and not temporary.definition["is_null"]:
            return "the column has no default"
    elif kind is Kind.DROPPED_NOT_NULL and not column.is_nullable:
        return "the column is NOT NULL"
    elif kind is Kind.DROPPED_UNIQUE and _is_unique(connection, field.model, [field.column]):
        return "the column is unique"
    elif kind is Kind.DROPPED_FOREIGN_KEY and _has_foreign_key(connection, field):
        return "the column has a foreign key constraint"
    elif kind is Kind.WIDENED_COLUMN and _is_narrower(connection, field, temporary.definition):
        return "the column has a smaller type"
    return None


def _is_unique(connection: BaseDatabaseWrapper, model: Any, columns: list[str]) -> bool:
    """Return whether a constraint that the model's ``Meta`` doesn't name makes columns unique."""
    _, constraints = read_table(connection, model._meta)
    named = {constraint.name for constraint in model._meta.constraints}
    # Django's own is never a mere index on PostgreSQL.
    is_index_enough = connection.vendor != "postgresql"
    return any(
        constraint["unique"]
        and constraint["columns"] == columns
        and (is_index_enough or not constraint["index"])
        for name, constraint in constraints.items()
        if name not in named and not name.startswith("syzygy_")
    )


def _has_foreign_key(connection: BaseDatabaseWrapper, field: Any) -> bool:
    _, constraints = read_table(connection, field.model._meta)
    return any(
        each["foreign_key"] and each["columns"] == [field.column] for each in constraints.values()
    )


def _is_narrower(connection: BaseDatabaseWrapper, field: Any, definition: dict[str, Any]) -> bool:
    """Return whether a column is known not to have the widened type."""
    columns, _ = read_table(connection, field.model._meta)
    # SQLite's types have no sizes, and inspectdb knows no arrays.
    if connection.vendor == "sqlite" or "base_field" in definition or field.column not in columns:
        return False
    table = field.model._meta.db_table
    name, options, _ = inspectdb.Command().get_field_type(connection, table, columns[field.column])
    options.pop("db_collation", None)
    found = getattr(models, name)(**options)
    expected = getattr(models, definition["type"])()
    expected = build_type(expected, definition)
    return get_kind(found) == get_kind(expected) and not has_room(found, expected)
