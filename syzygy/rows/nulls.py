"""Checks a backfill of NULLs before it runs outside of its migration's transaction.

When a column of a large table becomes required, its NULLs are replaced in batches, and
each batch commits. If a constraint rejected the result afterwards, nothing could bring
the NULLs back. So the constraints are first evaluated on the rows as they are going to
be.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from django.db import IntegrityError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import (
    CheckConstraint,
    Count,
    Exists,
    F,
    JSONField,
    Model,
    OrderBy,
    Q,
    UniqueConstraint,
)
from django.db.models.expressions import ExpressionList, RawSQL
from django.db.models.functions import Coalesce

from syzygy.backends import get_backend
from syzygy.rows.batches import Rows


class CannotCheck(Exception):
    """No query can tell whether a constraint accepts the rows. The argument is its name."""


def check_backfill(
    connection: BaseDatabaseWrapper,
    model: Any,
    values: Mapping[Any, str],
    *,
    reads_rows: bool,
) -> None:
    """Raise ``IntegrityError`` if replacing NULLs would violate a constraint. Changes nothing.

    ``model`` is as the migration leaves it. ``values`` maps fields of the model to the
    SQL that replaces their NULLs. Raises :class:`CannotCheck` for a constraint of an
    unknown class. Without ``reads_rows``, it only finds out whether the server accepts
    the queries.
    """
    table = model._base_manager.using(connection.alias).order_by()
    if not reads_rows:
        table = table.extra(where=["1 = 0"])
    rows = table.all()
    for field, sql in values.items():
        output_field = field.target_field if field.is_relation else field
        column = field.get_col(rows.query.get_initial_alias())
        value = Coalesce(column, _as_expression(sql), output_field=output_field)
        # Conditions and F() look for an annotation first, so it takes the place of the
        # field.
        for name in {field.name, field.attname}:
            rows.query.add_annotation(value, name, select=False)
    names = {name for field in values for name in (field.name, field.attname)}
    # Nothing takes the place of a generated field, and MySQL's COALESCE turns JSON into
    # text.
    opaque = {
        field.name for field in model._meta.local_fields if _is_derived(field, names)
    }
    if get_backend(connection).coalesces_json_to_text:
        opaque |= {field.name for field in values if isinstance(field, JSONField)}
    for description, _ in _find_violations(table, opaque):
        raise CannotCheck(description)
    for description, violations in _find_violations(rows, names):
        if violations.exists():
            raise _violation(model, values, description)
    for field, sql in values.items():
        if constraint := _check_value(connection, table, field, sql):
            raise _violation(model, values, constraint)


def _is_derived(field: Any, names: set[str]) -> bool:
    """Return whether a field is generated from one of the fields with these names."""
    if not field.generated:
        return False
    return not names.isdisjoint(
        Q(ExpressionList(field.expression)).referenced_base_fields
    )


def _find_violations(rows: Rows, names: set[str]) -> Iterator[tuple[str, Rows]]:
    """Yield each constraint that involves these fields, with the rows that violate it."""
    options = rows.model._meta
    unique_sets = [(field.name,) for field in options.local_fields if field.unique]
    for fields in [*unique_sets, *options.unique_together]:
        if not names.isdisjoint(fields):
            duplicates = _find_duplicates(rows, [F(name) for name in fields])
            yield f"the uniqueness of {', '.join(fields)}", duplicates
    for constraint in options.constraints:
        condition = getattr(constraint, "condition", None) or Q()
        expressions = _get_expressions(constraint)
        referenced = Q(condition, ExpressionList(*expressions)).referenced_base_fields
        if names.isdisjoint(referenced):
            continue
        if isinstance(constraint, CheckConstraint):
            yield (
                constraint.name,
                rows.alias(syzygy_holds=condition).filter(syzygy_holds=False),
            )
        elif isinstance(constraint, UniqueConstraint):
            nulls_distinct = constraint.nulls_distinct is not False
            yield (
                constraint.name,
                _find_duplicates(rows.filter(condition), expressions, nulls_distinct),
            )
        else:
            raise CannotCheck(constraint.name)


def _get_expressions(constraint: Any) -> list[Any]:
    """Return what a constraint compares between rows, without any ordering or operators."""
    expressions = []
    for part in (
        *getattr(constraint, "fields", ()),
        *getattr(constraint, "expressions", ()),
    ):
        expression = part[0] if isinstance(part, (list, tuple)) else part
        # An ordering and an operator class wrap the expression, and are only valid in
        # an index.
        while isinstance(expression, OrderBy) or type(expression).__name__ == "OpClass":
            expression = expression.get_source_expressions()[0]
        expressions.append(F(expression) if isinstance(expression, str) else expression)
    return expressions


def _find_duplicates(
    rows: Rows, expressions: list[Any], nulls_distinct: bool = True
) -> Rows:
    keys = {
        f"syzygy_key_{number}": expression
        for number, expression in enumerate(expressions)
    }
    rows = rows.annotate(**keys)
    if nulls_distinct:
        rows = rows.filter(**{f"{key}__isnull": False for key in keys})
    groups: Any = rows.values(*keys).annotate(syzygy_count=Count("*"))
    return groups.filter(syzygy_count__gt=1)  # type: ignore[no-any-return]


def _check_value(
    connection: BaseDatabaseWrapper, table: Rows, field: Any, sql: str
) -> str | None:
    """Return the constraint of a field's own column that rejects its default, if one does."""
    empty = table.filter(**{f"{field.attname}__isnull": True})
    if field.is_relation and field.db_constraint:
        parents = field.related_model._base_manager.using(connection.alias)
        parent = parents.filter(**{field.target_field.attname: _as_expression(sql)})
        if empty.filter(~Exists(parent)).exists():
            return f"the foreign key {field.name}"
    if check := field.db_parameters(connection)["check"]:
        row = f"SELECT {sql} AS {connection.ops.quote_name(field.column)}"
        if get_backend(connection).query_rows(
            f"SELECT 1 FROM ({row}) AS filled WHERE NOT ({check})"
        ):
            return f"the check {check}" if empty.exists() else None
    return None


def _as_expression(sql: str) -> RawSQL:
    return RawSQL(sql.replace("%", "%%"), ())


def _violation(
    model: type[Model], values: Mapping[Any, str], constraint: str
) -> IntegrityError:
    table = model._meta.db_table
    columns = ", ".join(f"{table}.{field.column}" for field in values)
    return IntegrityError(
        f"Replacing the NULLs in {columns} with the default would violate {constraint}. "
        "The NULLs were left as they are."
    )
