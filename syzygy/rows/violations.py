"""Finds the rows that violate a constraint which a pending migration adds."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TypeAlias, cast

from django.core.exceptions import FieldDoesNotExist, FieldError
from django.db import DatabaseError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AddConstraint, AlterField, AlterUniqueTogether
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import (
    BaseConstraint,
    CheckConstraint,
    Count,
    DecimalField,
    Field,
    Model,
    Q,
    QuerySet,
    UniqueConstraint,
)
from django.db.models.functions import Length, Round

from syzygy.backends import get_backend
from syzygy.backends.errors import STATEMENT_TIMEOUT, get_code, get_reason
from syzygy.rows.fields import get_field
from syzygy.stages.fields import can_hold, get_kind
from syzygy.stages.ordering import flatten
from syzygy.stages.rules import model_key

# The statement timeout of a count, in seconds, so that a large table doesn't delay the
# rollout.
COUNT_TIMEOUT = 3

Rows: TypeAlias = QuerySet[Model, object]


@dataclass(frozen=True)
class Violation:
    """A query for the rows or groups of duplicates that would fail a migration."""

    description: str
    rows: Rows


def describe_violations(
    app_label: str,
    operations: Iterable[Operation],
    state: ProjectState,
    connection: BaseDatabaseWrapper,
) -> Iterator[str]:
    """Yield a line for each new constraint that existing rows violate.

    Each line has the number of these rows, and a query that finds them. ``state``
    describes the current schema of the database.
    """
    for operation in flatten(operations):
        key = model_key(operation, app_label)
        if key is None or key not in state.models:
            continue
        model = state.apps.get_model(*key)
        if not operation.allow_migrate_model(connection.alias, model):
            continue
        try:
            violations = list(_get_violations(operation, model))
        except (FieldDoesNotExist, FieldError) as error:
            # Another postponed operation adds the field, or gives it this name.
            yield f"Rows that would stop this migration can't be counted yet: {error}"
            continue
        table = model._meta.db_table
        for violation in violations:
            line = _describe(violation, table, connection)
            if line is not None:
                yield line


def find_rounded(old_field: Field, new_field: Field, rows: Rows) -> Rows | None:
    """Return a query for the rows that fewer decimal places would round.

    Databases round these values without an error. Returns ``None`` if the change
    doesn't reduce the decimal places.
    """
    if get_kind(old_field) != "decimal" or get_kind(new_field) != "decimal":
        return None
    old_places = _get_decimal_places(old_field)
    new_places = _get_decimal_places(new_field)
    if new_places >= old_places:
        return None
    name = old_field.name
    is_null = Q((name, None))
    is_exact = Q((name, Round(name, precision=new_places)))
    rounded_rows = rows.exclude(is_null).exclude(is_exact)
    return rounded_rows.values("pk")


def _get_decimal_places(field: Field) -> int:
    return cast("DecimalField", field).decimal_places


def _get_violations(operation: Operation, model: type[Model]) -> Iterator[Violation]:
    rows = model._base_manager.all()
    if isinstance(operation, AlterField):
        old_field = get_field(model, operation.name)
        yield from _get_field_violations(old_field, operation.field, rows)
    elif isinstance(operation, AlterUniqueTogether):
        new_sets = set(operation.option_value or ())
        for names in new_sets.difference(model._meta.unique_together):
            duplicates = _get_duplicates(rows, names)
            yield Violation(f"Duplicates of {', '.join(names)}", duplicates)
    elif isinstance(operation, AddConstraint):
        yield from _get_constraint_violations(operation.constraint, rows)


def _get_constraint_violations(
    constraint: BaseConstraint, rows: Rows
) -> Iterator[Violation]:
    if isinstance(constraint, CheckConstraint):
        # A check passes if its condition is NULL, so exclude() would find too much.
        checked_rows = rows.annotate(holds=constraint.condition)
        failing_rows = checked_rows.filter(holds=False)
        yield Violation(f"Rows violating {constraint.name}", failing_rows.values("pk"))
    elif isinstance(constraint, UniqueConstraint) and constraint.fields:
        covered_rows = rows.filter(constraint.condition or Q())
        duplicates = _get_duplicates(covered_rows, constraint.fields)
        yield Violation(f"Duplicates violating {constraint.name}", duplicates)


def _get_field_violations(
    old_field: Field, new_field: Field, rows: Rows
) -> Iterator[Violation]:
    name = old_field.name
    column = old_field.column

    becomes_required = old_field.null and not new_field.null
    if becomes_required and not _can_replace_nulls(new_field):
        null_rows = rows.filter(Q((f"{name}__isnull", True)))
        yield Violation(f"Rows with NULL for {column}", null_rows.values("pk"))

    if new_field.unique and not old_field.unique:
        duplicates = _get_duplicates(rows, [name])
        yield Violation(f"Duplicates of {column}", duplicates)

    rounded_rows = find_rounded(old_field, new_field, rows)
    if rounded_rows is not None:
        places = _get_decimal_places(new_field)
        description = f"Values of {column} with more than {places} decimal places"
        yield Violation(description, rounded_rows)

    is_text = get_kind(new_field) == "text"
    if is_text and not can_hold(new_field, old_field):
        measured_rows = rows.annotate(length=Length(name))
        long_rows = measured_rows.filter(length__gt=new_field.max_length)
        yield Violation(f"Values too long for {column}", long_rows.values("pk"))


def _can_replace_nulls(field: Field) -> bool:
    if field.has_db_default():
        return True
    # Django evaluates a default once for all rows, which would be duplicates.
    return field.has_default() and not field.unique


def _get_duplicates(rows: Rows, names: Sequence[str]) -> Rows:
    # A unique constraint treats NULLs as distinct.
    not_null = {f"{name}__isnull": False for name in names}
    groups = rows.filter(**not_null).values(*names)
    counted_groups = groups.annotate(count=Count("pk"))
    duplicates: Rows = counted_groups.filter(count__gt=1)
    return duplicates


def _describe(
    violation: Violation, table: str, connection: BaseDatabaseWrapper
) -> str | None:
    """Return the line for a violation, or ``None`` if its query finds no rows."""
    backend = get_backend(connection)
    rows = violation.rows.using(connection.alias).order_by()
    compiler = rows.query.get_compiler(connection=connection)
    sql, params = compiler.as_sql()
    query = backend.interpolate(sql, params)
    try:
        with transaction.atomic(using=connection.alias):
            count = backend.count_rows(query, COUNT_TIMEOUT)
    except DatabaseError as error:
        if get_code(error) in STATEMENT_TIMEOUT:
            result = "not counted, because the table is large"
        else:
            result = f"not counted ({get_reason(error)})"
    else:
        if count == 0:
            return None
        result = str(count)
    description = violation.description
    return f"{description} in {table}: {result}. This query finds them: {query}"
