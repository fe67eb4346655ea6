"""Checks a backfill of NULLs before it runs outside of its migration's transaction.

When a column of a large table becomes required, its NULLs are replaced in batches, and
each batch commits. If a constraint rejected the result afterwards, nothing could
restore the NULLs. So the constraints are first evaluated on the rows as the backfill
would leave them.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, cast

from django.db import IntegrityError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import (
    BaseConstraint,
    CheckConstraint,
    Count,
    Exists,
    Expression,
    F,
    Field,
    ForeignKey,
    GeneratedField,
    JSONField,
    Model,
    OrderBy,
    Q,
    UniqueConstraint,
)
from django.db.models.expressions import ExpressionList, RawSQL
from django.db.models.functions import Coalesce

from syzygy.backends import get_backend
from syzygy.rows.batches import Rows, escape_percent
from syzygy.rows.fields import get_column
from syzygy.rows.violations import Violation


class CannotCheck(Exception):
    """No query can tell whether a constraint accepts the rows.

    The argument is the name of the constraint.
    """


def check_backfill(
    connection: BaseDatabaseWrapper,
    model: type[Model],
    values: Mapping[Field, str],
    *,
    reads_rows: bool,
) -> None:
    """Raise ``IntegrityError`` if replacing NULLs would violate a constraint.

    ``model`` is as the migration leaves it. ``values`` maps fields of the model to the
    SQL that replaces their NULLs. Without ``reads_rows``, the function only finds out
    whether the server accepts the queries. It never changes a row.

    Raises :class:`CannotCheck` for a constraint of an unknown class, or on a field
    whose value after the backfill can't be simulated.
    """
    current_rows = model._base_manager.using(connection.alias).order_by()
    if not reads_rows:
        current_rows = current_rows.extra(where=["1 = 0"])
    backfilled_rows = _simulate_backfill(current_rows, values)

    opaque_names = _get_opaque_names(connection, model, values)
    for violation in _get_violations(current_rows, opaque_names):
        raise CannotCheck(violation.description)

    for violation in _get_violations(backfilled_rows, _get_names(values)):
        if violation.rows.exists():
            raise _make_error(model, values, violation.description)

    for field, sql in values.items():
        constraint = _find_rejecting_constraint(connection, current_rows, field, sql)
        if constraint:
            raise _make_error(model, values, constraint)


def _get_names(fields: Collection[Field]) -> set[str]:
    """Return the names by which a constraint can refer to these fields."""
    names = set()
    for field in fields:
        names.add(field.name)
        names.add(field.attname)
    return names


def _simulate_backfill(current_rows: Rows, values: Mapping[Field, str]) -> Rows:
    """Return a query in which the fields have their new values instead of NULL."""
    rows = current_rows.all()
    for field, sql in values.items():
        output_field = field
        if field.is_relation:
            output_field = cast("ForeignKey", field).target_field
        column = field.get_col(rows.query.get_initial_alias())
        value = Coalesce(column, _as_expression(sql), output_field=output_field)
        # Conditions and F() look for an annotation first, so the annotation takes the
        # place of the field.
        for name in _get_names([field]):
            rows.query.add_annotation(value, name, select=False)
    return rows


def _get_opaque_names(
    connection: BaseDatabaseWrapper, model: type[Model], backfilled: Collection[Field]
) -> set[str]:
    """Return the names of the fields whose new values the simulation can't provide."""
    backfilled_names = _get_names(backfilled)
    opaque_names = set()
    # No annotation takes the place of a generated field.
    for field in model._meta.local_fields:
        if _is_generated_from(field, backfilled_names):
            opaque_names.add(field.name)
    # MySQL's COALESCE turns JSON into text.
    if get_backend(connection).coalesces_json_to_text:
        for field in backfilled:
            if isinstance(field, JSONField):
                opaque_names.add(field.name)
    return opaque_names


def _is_generated_from(field: Field, names: set[str]) -> bool:
    """Return whether a field is generated from one of the fields with these names."""
    if not field.generated:
        return False
    expression = cast("GeneratedField", field).expression
    sources = Q(ExpressionList(expression)).referenced_base_fields
    return not names.isdisjoint(sources)


def _get_violations(rows: Rows, names: set[str]) -> Iterator[Violation]:
    """Yield a query for the violating rows of each constraint on these fields."""
    options = rows.model._meta
    unique_fields = [field for field in options.local_fields if field.unique]
    unique_sets = [(field.name,) for field in unique_fields]
    for field_names in [*unique_sets, *options.unique_together]:
        if names.isdisjoint(field_names):
            continue
        description = f"the uniqueness of {', '.join(field_names)}"
        columns = [F(name) for name in field_names]
        yield Violation(description, _get_duplicates(rows, columns))

    for constraint in options.constraints:
        condition = getattr(constraint, "condition", None) or Q()
        expressions = _get_expressions(constraint)
        referenced = Q(condition, ExpressionList(*expressions)).referenced_base_fields
        if names.isdisjoint(referenced):
            continue
        if isinstance(constraint, CheckConstraint):
            checked_rows = rows.alias(syzygy_holds=condition)
            violating_rows = checked_rows.filter(syzygy_holds=False)
        elif isinstance(constraint, UniqueConstraint):
            covered_rows = rows.filter(condition)
            nulls_distinct = constraint.nulls_distinct is not False
            violating_rows = _get_duplicates(
                covered_rows, expressions, nulls_distinct=nulls_distinct
            )
        else:
            raise CannotCheck(constraint.name)
        yield Violation(constraint.name, violating_rows)


def _get_expressions(constraint: BaseConstraint) -> list[Expression | F]:
    """Return what a constraint compares between rows, without ordering or operators."""
    fields = getattr(constraint, "fields", ())
    expressions = getattr(constraint, "expressions", ())
    return [_unwrap(part) for part in (*fields, *expressions)]


def _unwrap(expression: Any) -> Any:
    """Return the plain expression in a field name or an expression of a constraint."""
    # An exclusion constraint pairs each expression with an operator.
    if isinstance(expression, (list, tuple)):
        expression = expression[0]
    while _is_index_wrapper(expression):
        expression = expression.get_source_expressions()[0]
    if isinstance(expression, str):
        return F(expression)
    return expression


def _is_index_wrapper(expression: object) -> bool:
    """Return whether an expression is an ordering or an operator class.

    These wrap another expression, and are valid only in an index.
    """
    if isinstance(expression, OrderBy):
        return True
    return type(expression).__name__ == "OpClass"


def _get_duplicates(
    rows: Rows, expressions: Sequence[Expression | F], *, nulls_distinct: bool = True
) -> Rows:
    """Return a query for the groups of rows in which the expressions are equal."""
    keys = {
        f"syzygy_key_{number}": expression
        for number, expression in enumerate(expressions)
    }
    rows = rows.annotate(**keys)
    if nulls_distinct:
        not_null = {f"{key}__isnull": False for key in keys}
        rows = rows.filter(**not_null)
    groups = rows.values(*keys)
    counted_groups: Rows = groups.annotate(syzygy_count=Count("*"))
    return counted_groups.filter(syzygy_count__gt=1)


def _find_rejecting_constraint(
    connection: BaseDatabaseWrapper, rows: Rows, field: Field, sql: str
) -> str | None:
    """Return the foreign key or the check of a field's column that rejects a value.

    ``sql`` is the value. Nothing rejects it if the column has no NULL to replace.
    """
    null_rows = rows.filter(**{f"{field.attname}__isnull": True})
    if field.is_relation:
        foreign_key = cast("ForeignKey", field)
        if _violates_foreign_key(connection, null_rows, foreign_key, sql):
            return f"the foreign key {field.name}"

    check = field.db_parameters(connection)["check"]
    if check:
        backend = get_backend(connection)
        column = backend.quote(get_column(field))
        fails_check = backend.query_rows(
            f"SELECT 1 FROM (SELECT {sql} AS {column}) AS filled WHERE NOT ({check})"
        )
        if fails_check and null_rows.exists():
            return f"the check {check}"
    return None


def _violates_foreign_key(
    connection: BaseDatabaseWrapper, null_rows: Rows, field: ForeignKey, sql: str
) -> bool:
    """Return whether a row would refer to a missing parent with the value ``sql``."""
    if not field.db_constraint:  # type: ignore[attr-defined]
        return False
    parents = field.related_model._base_manager.using(connection.alias)
    target = field.target_field.attname
    parent = parents.filter(**{target: _as_expression(sql)})
    return null_rows.filter(~Exists(parent)).exists()


def _as_expression(sql: str) -> RawSQL:
    return RawSQL(escape_percent(sql), ())


def _make_error(
    model: type[Model], fields: Collection[Field], constraint: str
) -> IntegrityError:
    table = model._meta.db_table
    columns = ", ".join(f"{table}.{field.column}" for field in fields)
    return IntegrityError(
        f"Replacing the NULLs in {columns} with the default would violate "
        f"{constraint}. The NULLs were left as they are."
    )
