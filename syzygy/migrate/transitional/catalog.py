"""Check the journal's temporary changes against the actual database schema."""

from collections.abc import Iterable
from typing import Any

from django.core.management.commands import inspectdb
from django.db import models
from django.db.backends.base.introspection import FieldInfo
from django.db.models import Field, Model

from syzygy.analysis.column_types import get_kind, has_capacity_of
from syzygy.analysis.fields import has_computed_default
from syzygy.database.backends.base import Backend, Column, Table
from syzygy.database.journal.records import (
    DefaultPurpose,
    Definition,
    Entry,
    EntryKey,
    EntryKind,
)
from syzygy.database.rows.defaults import (
    NULL,
    TemporaryDefault,
    TemporaryExpression,
    TemporaryValue,
)
from syzygy.database.rows.fields import get_field
from syzygy.migrate.transitional.defaults import is_current_time
from syzygy.migrate.transitional.elements import ElementName, get_model_column
from syzygy.migrate.transitional.translation import build_type


def read_default(backend: Backend, entry: Entry, field: Field) -> TemporaryDefault:
    """Read a field's temporary default from the database's catalog.

    The default is needed because SQLite and MySQL have to restate it whenever they
    alter the column.
    """
    key = entry.key
    definition = entry.definition
    purpose = DefaultPurpose(definition["purpose"])
    column = backend.catalog.read_default(key.table, key.column, field)
    if column is None or column.default is None or definition["is_null"]:
        return TemporaryValue(NULL, purpose)
    default: TemporaryDefault = TemporaryValue(column.default, purpose)
    if column.is_sql:
        # Escape percent signs twice, for the Func template and for query parameters.
        template = column.default.replace("%", "%%%%")
        default = TemporaryExpression(models.Func(template=template), purpose)
    # A timestamp or a unique field gets an expression instead of the function's value.
    is_expression = field.unique or is_current_time(field)
    default.is_computed = has_computed_default(field) and not is_expression
    return default


def find_discrepancy(
    backend: Backend, entry: Entry, model: type[Model], element: ElementName
) -> str | None:
    """Return how the database contradicts a journal entry, or ``None`` if they agree.

    ``model`` is the declared model, and ``element`` names the field, constraint or
    ``unique_together`` item whose temporary change the entry records. The result is a
    clause to use in an error message, such as "the column is NOT NULL".
    """
    key = entry.key
    if isinstance(element, tuple):
        if _has_constraint(backend, key, model, element):
            return "the constraint exists"
        return None

    field = get_field(model, element)
    if field.many_to_many:
        return _compare_join_table(backend, field)
    column = backend.catalog.read_column(key.table, key.column)
    if column is None:
        return "the column doesn't exist"
    return _compare_column(backend, entry, field, column)


def _has_constraint(
    backend: Backend, key: EntryKey, model: type[Model], names: Iterable[str]
) -> bool:
    """Return whether a supposedly dropped constraint or ``unique_together`` exists."""
    if key.kind is EntryKind.DROPPED_CONSTRAINT:
        table = _read_table(backend, model)
        return key.column in table.constraints
    return _is_unique(backend, model, names)


def _compare_column(
    backend: Backend, entry: Entry, field: Field, column: Column
) -> str | None:
    kind = entry.key.kind
    definition = entry.definition
    if kind is EntryKind.TEMPORARY_DEFAULT:
        if column.default is None and not definition["is_null"]:
            return "the column has no default"
    elif kind is EntryKind.DROPPED_NOT_NULL:
        if not column.is_nullable:
            return "the column is NOT NULL"
    elif kind is EntryKind.DROPPED_UNIQUE:
        if _is_unique(backend, field.model, [field.name]):
            return "the column is unique"
    elif kind is EntryKind.DROPPED_FOREIGN_KEY:
        if has_foreign_key(_read_table(backend, field.model), field.column):
            return "the column has a foreign key constraint"
    elif kind is EntryKind.WIDENED_COLUMN and _is_narrower(backend, field, definition):
        return "the column has a smaller type"
    return None


def _read_table(backend: Backend, model: type[Model]) -> Table:
    return backend.catalog.read_table(model._meta.db_table)


def _is_unique(backend: Backend, model: type[Model], names: Iterable[str]) -> bool:
    """Return whether the columns of these fields have a unique constraint.

    The constraints in ``Meta.constraints`` don't count.
    """
    columns = [get_model_column(model, name) for name in names]
    table = _read_table(backend, model)
    declared_names = {constraint.name for constraint in model._meta.constraints}
    for name, constraint in table.constraints.items():
        if name in declared_names:
            continue
        if not constraint["unique"] or constraint["columns"] != columns:
            continue
        if (
            backend.features.has_unique_constraints_as_indexes
            or not constraint["index"]
        ):
            return True
    return False


def has_foreign_key(table: Table, column: str | None) -> bool:
    """Return whether a column has a single-column foreign key constraint."""
    for constraint in table.constraints.values():
        if constraint["foreign_key"] and constraint["columns"] == [column]:
            return True
    return False


def _compare_join_table(backend: Backend, field: Field) -> str | None:
    """Check that a many-to-many table has had a foreign key constraint dropped.

    Return a description of the discrepancy if the table is missing or still has both of
    its foreign keys, and ``None`` otherwise.
    """
    relation: Any = field.remote_field  # The stubs don't know the kind of relation.
    options = relation.through._meta
    if backend.catalog.read_column(options.db_table, options.pk.column) is None:
        return "the join table doesn't exist"
    constraints = _read_table(backend, relation.through).constraints.values()
    if sum(1 for constraint in constraints if constraint["foreign_key"]) > 1:
        return "the join table has both foreign keys"
    return None


def _is_narrower(backend: Backend, field: Field, definition: Definition) -> bool:
    """Return whether a column is definitely narrower than the journal says."""
    table = field.model._meta.db_table
    columns = backend.catalog.read_table(table).columns
    is_array = "base_field" in definition  # inspectdb doesn't recognize arrays.
    if not backend.features.has_sized_types or is_array:
        return False
    if field.column not in columns:
        return False
    actual = _inspect_column(backend, table, columns[field.column])
    expected = build_type(field, definition)
    is_same_kind = get_kind(actual) == get_kind(expected)
    return is_same_kind and not has_capacity_of(actual, expected)


def _inspect_column(backend: Backend, table: str, column: FieldInfo) -> Field:
    """Return a field with the type of a column, as ``inspectdb`` would write it."""
    command = inspectdb.Command()
    class_name, options, _ = command.get_field_type(backend.connection, table, column)
    options.pop("db_collation", None)
    field_class: type[Field] = getattr(models, class_name)
    return field_class(**options)
