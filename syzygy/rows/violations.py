"""Finds the existing rows that violate what a pending migration demands."""

from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias

from django.core.exceptions import FieldDoesNotExist, FieldError
from django.db import DatabaseError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import CheckConstraint, Count, Q, QuerySet, UniqueConstraint
from django.db.models.functions import Length, Round

from syzygy.backends import get_backend
from syzygy.backends.errors import STATEMENT_TIMEOUT, get_code, get_reason
from syzygy.stages.fields import get_kind, has_room
from syzygy.stages.ordering import flatten
from syzygy.stages.rules import model_key

# The rows, or sets of rows, that lack what an operation demands, after a text that says so.
Wrong: TypeAlias = Iterator[tuple[str, QuerySet[Any]]]
# Seconds that a count may take on a server, so that no rollout waits for a table of many rows.
COUNT_TIMEOUT = 3


def describe_violations(
    app_label: str, operations: Iterable[Operation], state: ProjectState, connection: Any
) -> Iterator[str]:
    """Name the rows that break what operations demand. ``state`` is as the database is."""
    for operation in flatten(operations):
        key = model_key(operation, app_label)
        model: Any = state.apps.get_model(*key) if key in state.models else None
        if model and operation.allow_migrate_model(connection.alias, model):
            try:
                checks = list(_find_wrong(operation, model))
            except (FieldDoesNotExist, FieldError) as error:
                # Another postponed operation adds the field, or gives it this name.
                yield f"Rows that would stop this migration can't be counted yet: {error}"
                continue
            for wrong, rows in checks:
                count, query = _count(rows.using(connection.alias).order_by(), connection)
                if count:
                    found = f"{wrong} in {model._meta.db_table}: {count}."
                    yield f"{found} This query finds them: {query}"


def _find_wrong(operation: Any, model: Any) -> Wrong:
    rows = model._base_manager.all()
    if isinstance(operation, ops.AlterField):
        yield from _find_wrong_values(model._meta.get_field(operation.name), operation.field, rows)
    elif isinstance(operation, ops.AlterUniqueTogether):
        for names in set(operation.unique_together or ()) - set(model._meta.unique_together):
            yield f"Duplicates of {', '.join(names)}", _find_duplicates(rows, names)
    elif isinstance(operation, ops.AddConstraint):
        constraint = operation.constraint
        if isinstance(constraint, CheckConstraint):
            wrong = rows.annotate(holds=constraint.condition).filter(holds=False)
            yield f"Rows violating {constraint.name}", wrong.values("pk")
        elif isinstance(constraint, UniqueConstraint) and constraint.fields:
            found = _find_duplicates(rows.filter(constraint.condition or Q()), constraint.fields)
            yield f"Duplicates violating {constraint.name}", found


def _find_wrong_values(old: Any, new: Any, rows: QuerySet[Any]) -> Wrong:
    """Do the same for a field that takes the place of an old one."""
    has_value = new.has_db_default() or (new.has_default() and not new.unique)
    if old.null and not new.null and not has_value:
        empty = rows.filter(**{f"{old.name}__isnull": True})
        yield f"Rows with NULL for {old.column}", empty.values("pk")
    if new.unique and not old.unique:
        yield f"Duplicates of {old.column}", _find_duplicates(rows, [old.name])
    if (rounded := find_rounded(old, new, rows)) is not None:
        wrong = f"Values of {old.column} with more than {new.decimal_places} decimal places"
        yield wrong, rounded
    if get_kind(new) == "text" and not has_room(new, old):
        long = rows.annotate(length=Length(old.name)).filter(length__gt=new.max_length)
        yield f"Values too long for {old.column}", long.values("pk")


def find_rounded(old: Any, new: Any, rows: QuerySet[Any]) -> QuerySet[Any] | None:
    """Return the rows that lose decimal places if the column has fewer: no database objects."""
    is_decimal = get_kind(old) == get_kind(new) == "decimal"
    if not is_decimal or new.decimal_places >= old.decimal_places:
        return None
    rounded = {old.name: Round(old.name, precision=new.decimal_places)}
    return rows.exclude(**{old.name: None}).exclude(**rounded).values("pk")


def _find_duplicates(rows: QuerySet[Any], names: Any) -> QuerySet[Any]:
    filled = Q(*((f"{name}__isnull", False) for name in names))
    return rows.filter(filled).values(*names).annotate(count=Count("pk")).filter(count__gt=1)


def _count(rows: QuerySet[Any], connection: BaseDatabaseWrapper) -> tuple[int | str, str]:
    """Return the number of rows, or why it isn't known, and the query that finds them."""
    backend = get_backend(connection)
    query = backend.interpolate(*rows.query.get_compiler(connection=connection).as_sql())
    try:
        with transaction.atomic(using=connection.alias):
            return backend.count_rows(query, COUNT_TIMEOUT), query
    except DatabaseError as error:
        if get_code(error) in STATEMENT_TIMEOUT:
            return "not counted, as the table is big", query
        return f"not counted ({get_reason(error)})", query
