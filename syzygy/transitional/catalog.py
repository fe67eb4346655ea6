"""Checks the temporary changes in the journal against the catalog of the database."""

from typing import Any

from django.core.management.commands import inspectdb
from django.db import models
from django.db.models import Field, Model

from syzygy.backends.base import Backend, Column
from syzygy.journal import Kind, TemporaryChange
from syzygy.stages.fields import can_hold, get_kind
from syzygy.transitional.defaults import (
    NULL,
    Purpose,
    TemporaryExpression,
    TemporaryValue,
)
from syzygy.transitional.differences import build_type


def read_default(
    backend: Backend, temporary: TemporaryChange, field: Field
) -> TemporaryValue | TemporaryExpression:
    """Return the temporary default of a field. SQLite and MySQL have to repeat it."""
    purpose = Purpose(temporary.definition["purpose"])
    column = backend.read_default(temporary.key.table, temporary.key.column, field)
    if column is None or column.default is None or temporary.definition["is_null"]:
        return TemporaryValue(NULL, purpose)
    if column.is_sql:
        expression = models.Func(template=column.default.replace("%", "%%%%"))
        return TemporaryExpression(expression, purpose)
    return TemporaryValue(column.default, purpose)


def find_discrepancy(
    backend: Backend, temporary: TemporaryChange, model: Any, part: Any
) -> str | None:
    """Return what the catalog has in place of a temporary change, or ``None`` if they agree.

    ``model`` is the declared model. ``part`` is the name of its field, or a tuple with
    the name of its constraint or the fields of its unique set.
    """
    kind = temporary.key.kind
    if kind is Kind.DROPPED_CONSTRAINT:
        _, constraints = backend.read_table(model._meta.db_table)
        return "the constraint exists" if temporary.key.column in constraints else None
    if kind is Kind.DROPPED_UNIQUE_TOGETHER:
        columns = [model._meta.get_field(name).column for name in part]
        return "the constraint exists" if _is_unique(backend, model, columns) else None
    field = model._meta.get_field(part)
    if field.many_to_many:
        _, constraints = backend.read_table(field.remote_field.through._meta.db_table)
        keys = [
            constraint
            for constraint in constraints.values()
            if constraint["foreign_key"]
        ]
        return "the join table has both foreign keys" if len(keys) > 1 else None
    column = backend.read_column(temporary.key.table, temporary.key.column)
    if column is None:
        return "the column doesn't exist"
    return _compare_column(backend, temporary, field, column)


def _compare_column(
    backend: Backend, temporary: TemporaryChange, field: Any, column: Column
) -> str | None:
    kind = temporary.key.kind
    if kind is Kind.TEMPORARY_DEFAULT:
        if column.default is None and not temporary.definition["is_null"]:
            return "the column has no default"
    elif kind is Kind.DROPPED_NOT_NULL and not column.is_nullable:
        return "the column is NOT NULL"
    elif kind is Kind.DROPPED_UNIQUE and _is_unique(
        backend, field.model, [field.column]
    ):
        return "the column is unique"
    elif kind is Kind.DROPPED_FOREIGN_KEY and _has_foreign_key(backend, field):
        return "the column has a foreign key constraint"
    elif kind is Kind.WIDENED_COLUMN and _is_narrower(
        backend, field, temporary.definition
    ):
        return "the column has a smaller type"
    return None


def _is_unique(backend: Backend, model: type[Model], columns: list[str]) -> bool:
    """Return whether a constraint that the model's ``Meta`` doesn't name makes columns unique."""
    _, constraints = backend.read_table(model._meta.db_table)
    named = {constraint.name for constraint in model._meta.constraints}
    return any(
        constraint["unique"]
        and constraint["columns"] == columns
        and (backend.has_unique_constraints_as_indexes or not constraint["index"])
        for name, constraint in constraints.items()
        if name not in named and not name.startswith("syzygy_")
    )


def _has_foreign_key(backend: Backend, field: Field) -> bool:
    _, constraints = backend.read_table(field.model._meta.db_table)
    return any(
        constraint["foreign_key"] and constraint["columns"] == [field.column]
        for constraint in constraints.values()
    )


def _is_narrower(backend: Backend, field: Field, definition: dict[str, Any]) -> bool:
    """Return whether a column is known not to have the widened type."""
    columns, _ = backend.read_table(field.model._meta.db_table)
    is_array = "base_field" in definition  # inspectdb doesn't know these.
    if not backend.has_sized_types or is_array or field.column not in columns:
        return False
    table = field.model._meta.db_table
    name, options, _ = inspectdb.Command().get_field_type(
        backend.connection, table, columns[field.column]
    )
    options.pop("db_collation", None)
    actual = getattr(models, name)(**options)
    expected_class = getattr(models, definition["type"])
    expected = build_type(expected_class(), definition)
    return get_kind(actual) == get_kind(expected) and not can_hold(actual, expected)
