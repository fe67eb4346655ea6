"""Backfills: they set a field or a column of existing rows, in batches.

After an interruption, call the same function again. No position is stored: it processes
the rows that meet the conditions then. :mod:`~syzygy.database.rows.batches` divides the
rows, and takes their locks.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from inspect import getattr_static
from typing import Any
from uuid import UUID

from django.apps.registry import Apps
from django.db import connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.operations.base import Operation
from django.db.models import ExpressionWrapper, Field, Model
from django.db.models.functions import Coalesce, Random
from django.db.models.query_utils import DeferredAttribute

from syzygy.database.backends import get_backend
from syzygy.database.rows.batches import (
    ALL_KEYS,
    KeyRange,
    PartialBatch,
    count_rows,
    get_db_table,
    run_in_batches,
    select_for_update,
    without_indexes,
)
from syzygy.database.rows.fields import (
    Rows,
    filter_nulls,
    get_column_name,
    get_field,
    get_key_columns,
)
from syzygy.database.rows.timestamps import find_timestamps, update
from syzygy.database.rows.verification import format_key, require_visible_rows
from syzygy.diagnostics import make_error
from syzygy.utils import internals

# After computing values for this many seconds, a batch commits those that it has.
COMPUTING_SECONDS = 1.0


@dataclass
class _Assignment:
    """What an UPDATE of one field is expected to do to the row with this key."""

    key: object
    old_value: object
    new_value: object


class _UpdateBuffer:
    """Collects the UPDATEs of one field, because sending them together is faster.

    As an execute wrapper, it sends them before any other query, which may read them.
    """

    def __init__(self, connection: BaseDatabaseWrapper, field: Field) -> None:
        self.connection = connection
        self.field = field
        timestamps = find_timestamps(connection, field.model, assigned=[field.name])
        self.sql = _get_update_row_sql(connection, field, timestamps)
        self.pending: list[list[Any]] = []
        self.changed_count = 0
        self.query_count = 0

    def __call__(self, execute: Callable[..., object], *arguments: object) -> object:
        self.query_count += 1
        self.flush()
        return execute(*arguments)

    def add(self, row: Model) -> None:
        self.pending.append(_get_update_row_params(self.connection, self.field, row))

    def flush(self) -> None:
        # The list is emptied first, because the UPDATEs pass through this wrapper too.
        params, self.pending = self.pending, []
        if params:
            with self.connection.cursor() as cursor:
                cursor.executemany(self.sql, params)
                self.changed_count += cursor.rowcount


class _WatchedFunction:
    """Computes the values of a field, and notices if the function reads that field."""

    def __init__(self, compute: Callable[[Model], object], field: Field) -> None:
        self.compute = compute
        self.name = field.attname
        # A custom descriptor may be unable to load a deferred value.
        descriptor = getattr_static(field.model, self.name)
        self.may_read_field = not isinstance(descriptor, DeferredAttribute)

    def __call__(self, row: Model) -> object:
        if self.may_read_field:
            return self.compute(row)
        # Django loads a deferred value when it is read.
        del vars(row)[self.name]
        value = self.compute(row)
        self.may_read_field = self.name in vars(row)
        return value


# Backfills of a model's field.


def backfill(
    rows: Rows,
    name: str,
    value: object,
    within: KeyRange = ALL_KEYS,
    before_batch: Callable[[], None] = lambda: None,
) -> None:
    """Set the field ``name`` to a constant or an expression, in batches.

    Raises ``CommandError`` if the session can't see all rows, if the database rejects a
    row or leaves it unchanged, or if a second run would change a row again.
    """
    _require_visible_rows(rows, name)
    set_field = partial(_set_value, rows, name=name, value=value)
    _run_passes(rows, name, set_field, within, before_batch)


def backfill_each(  # noqa: PLR0913 - all but the first three are optional
    rows: Rows,
    name: str,
    compute: Callable[[Model], object],
    within: KeyRange = ALL_KEYS,
    before_batch: Callable[[], None] = lambda: None,
    *,
    overwrites: bool = False,
) -> None:
    """Set the field ``name`` to what ``compute`` returns for each row, in batches.

    Set ``overwrites`` unless the field is NULL in all ``rows``. Raises the same errors
    as :func:`backfill`, and ``CommandError`` if ``compute`` returns an expression.
    """
    _require_visible_rows(rows, name)
    field = get_field(rows.model, name)
    # A function may move a file, and a rollback wouldn't undo that.
    if overwrites and not isinstance(field, models.FileField):
        compute = _WatchedFunction(compute, field)
    set_field = partial(_set_computed_values, rows, name=name, compute=compute)
    _run_passes(rows, name, set_field, within, before_batch)


def backfill_defaults(
    connection: BaseDatabaseWrapper, model: type[Model], name: str, field: Field
) -> None:
    """Replace each NULL in the model's field ``name`` with the default of ``field``.

    The default is evaluated for each row. Raises the same errors as :func:`backfill`.
    """
    if not Operation().allow_migrate_model(connection.alias, model):
        return
    rows = model._base_manager.using(connection.alias)
    null_rows = filter_nulls(rows, [name])
    backfill_each(null_rows, name, lambda row: field.get_default())


def _run_passes(
    rows: Rows,
    name: str,
    set_field: Callable[[Rows], PartialBatch | None],
    within: KeyRange,
    before_batch: Callable[[], None],
) -> None:
    """Set a field in all rows, and once more if clients have written NULL meanwhile.

    ``save()`` does that to a row that was loaded before its batch.
    """
    if within != ALL_KEYS or not get_field(rows.model, name).null:
        run_in_batches(rows, set_field, within=within, before_batch=before_batch)
        return
    null_rows = filter_nulls(rows, [name])
    computed_nulls = 0

    def set_and_count(batch: Rows) -> PartialBatch | None:
        nonlocal computed_nulls
        partial_batch = set_field(batch)
        if partial_batch:
            batch = batch.filter(pk__lte=partial_batch.keys[-1])
        computed_nulls += (batch & without_indexes(null_rows)).count()
        return partial_batch

    run_in_batches(rows, set_and_count, before_batch=before_batch)
    if count_rows(null_rows) > computed_nulls:
        run_in_batches(null_rows, set_field, before_batch=before_batch)


def _require_visible_rows(rows: Rows, name: str) -> None:
    connection = connections[rows.db]
    field = get_field(rows.model, name)
    # With inheritance, the field may be in the table of a parent.
    for model in {rows.model, field.model}:
        require_visible_rows(connection, model._meta.db_table)


def _set_value(selection: Rows, batch: Rows, name: str, value: object) -> None:
    """Set a field in a batch. ``selection`` has the conditions of the backfill."""
    locked_rows = select_for_update(batch, name)
    assignments = _read_assignments(locked_rows, name, value)
    changed_count = update(batch, {name: value})
    still_selected = batch & without_indexes(selection)
    _require_changed(still_selected, name, changed_count, assignments)
    if _may_read_field(batch, name, value):
        repeated = _evaluate_again(still_selected, name, value)
        _require_repeatable(batch, name, assignments, repeated)


def _read_assignments(rows: Rows, name: str, value: Any) -> list[_Assignment]:
    """Return what setting a field to a constant or an expression does to each row."""
    # Both queries select the field before the key, because Django can't lock rows whose
    # first column is a composite key.
    if not hasattr(value, "resolve_expression"):
        results = rows.values_list(name, "pk")
        return [_Assignment(key, old_value, value) for old_value, key in results]

    expression = ExpressionWrapper(value, output_field=Field())
    is_random = any(isinstance(node, Random) for node in expression.flatten())
    assignments = []
    for old_value, key, new_value in rows.values_list(name, "pk", expression):
        assignment = _Assignment(key, old_value, new_value)
        if is_random:
            # The UPDATE evaluates Random() again. Its result is unknown, so the value
            # isn't required to change.
            assignment.new_value = old_value
        assignments.append(assignment)
    return assignments


def _set_computed_values(
    selection: Rows, batch: Rows, name: str, compute: Callable[[Model], object]
) -> PartialBatch | None:
    """Set a field in a batch. ``selection`` has the conditions of the backfill."""
    connection = connections[batch.db]
    field = get_field(batch.model, name)
    # The rows are locked, so that no write of a release is lost between the SELECT and
    # the UPDATE.
    rows = list(select_for_update(batch, name).order_by("pk"))
    if not rows:
        return None
    updates = _UpdateBuffer(connection, field)
    assignments = []
    deadline = time.monotonic() + COMPUTING_SECONDS
    with connection.execute_wrapper(updates):
        for row in _with_related_objects(rows, updates):
            old_value = _detach(getattr(row, field.attname))
            _assign(row, field, compute(row))
            updates.add(row)
            new_value = getattr(row, field.attname)
            assignments.append(_Assignment(row.pk, old_value, new_value))
            if time.monotonic() >= deadline:
                break
    updates.flush()
    still_selected = batch & without_indexes(selection)
    _require_changed(still_selected, name, updates.changed_count, assignments)
    if isinstance(compute, _WatchedFunction) and compute.may_read_field:
        repeated = _compute_again(still_selected, field, compute, assignments)
        _require_repeatable(batch, name, assignments, repeated)
    if len(assignments) < len(rows):
        return PartialBatch([assignment.key for assignment in assignments])
    return None


def _with_related_objects(rows: list[Model], updates: _UpdateBuffer) -> Iterator[Model]:
    """Yield rows, and prefetch the relations that the caller follows from the first."""
    first_row, *other_rows = rows
    yield first_row
    relations = internals.get_relation_cache(first_row)
    models.prefetch_related_objects(other_rows, *relations)
    query_count = updates.query_count
    model = updates.field.model
    for row in other_rows:
        cache = internals.get_relation_cache(row)
        # A related object may be stale if it is backfilled too, or after any query.
        is_backfilled = any(isinstance(related, model) for related in cache.values())
        if is_backfilled or updates.query_count > query_count:
            cache.clear()
        # Rows share a prefetched object, which the caller may modify.
        for name, related in cache.items():
            if related is not None:
                cache[name] = _copy_row(related, updates.connection.alias)
        yield row


def _copy_row(row: Model, alias: str) -> Model:
    # deepcopy() would return an instance of the installed model, not of the historical.
    names = [field.attname for field in row._meta.concrete_fields]
    loaded = [name for name in names if name in vars(row)]
    values = [_detach(vars(row)[name]) for name in loaded]
    return type(row).from_db(alias, loaded, values)


def _detach(value: object) -> object:
    """Return a value that doesn't change if the given JSON or array is modified."""
    return deepcopy(value) if isinstance(value, dict | list) else value


def _assign(row: Model, field: Field, value: object) -> None:
    """Set a field of an instance. A foreign key accepts an instance or its key."""
    if hasattr(value, "resolve_expression"):
        # A driver or a CharField would store the text of the expression.
        raise make_error(
            "backfill-of-expression",
            f"The function that backfills {field.name} has returned the expression "
            f"{value!r}.",
            'Return a plain value, or pass the expression itself as the "value" of the '
            "Backfill.",
        )
    value = _detach(value)  # The next call may modify it before it is sent.
    if isinstance(value, Model):
        setattr(row, field.name, value)
    else:
        setattr(row, field.attname, value)


def _get_update_row_sql(
    connection: BaseDatabaseWrapper, field: Field, timestamps: Sequence[str]
) -> str:
    """Return the UPDATE of one field in one row, which keeps the ``timestamps``."""
    quote = connection.ops.quote_name
    table = quote(field.model._meta.db_table)
    column = quote(get_column_name(field))
    values = f"{column} = %s"
    # The server keeps a timestamp that the UPDATE assigns to itself.
    for timestamp in timestamps:
        quoted = quote(timestamp)
        values += f", {quoted} = {quoted}"
    key_columns = [quote(key) for key in get_key_columns(field.model)]
    where = " AND ".join(f"{key} = %s" for key in key_columns)
    return f"UPDATE {table} SET {values} WHERE {where}"


def _get_update_row_params(
    connection: BaseDatabaseWrapper, field: Field, row: Model
) -> list[Any]:
    """Return the parameters of a row's UPDATE: the value, then the primary key."""
    key_fields = field.model._meta.pk_fields
    params = []
    for param_field in [field, *key_fields]:
        value = getattr(row, param_field.attname)
        params.append(param_field.get_db_prep_save(value, connection))
    return params


# Verifying a batch.


def _require_changed(
    batch: Rows, name: str, changed_count: int, assignments: Sequence[_Assignment]
) -> None:
    """Raise ``CommandError`` if an UPDATE of a field has had no effect on a locked row.

    ``changed_count`` is the server's count of changed rows.
    """
    table = get_db_table(batch)
    unchanged_keys = _find_unchanged_keys(batch, name, assignments)
    locked_count = len({assignment.key for assignment in assignments})
    if unchanged_keys:
        key = format_key(unchanged_keys[0])
        problem = f"Row {key} of {table} is unchanged after the backfill."
    elif changed_count < locked_count:
        problem = (
            f"The backfill has changed only {changed_count} of {locked_count} rows "
            f"of {table} in a batch."
        )
    else:
        return
    raise make_error(
        "prevented-update",
        f"{problem} A trigger or a rule prevents the UPDATE. Earlier batches stay as "
        "they are.",
        "Disable the trigger or the rule, and run the command again.",
    )


def _find_unchanged_keys(
    batch: Rows, name: str, assignments: Sequence[_Assignment]
) -> list[object]:
    """Return the keys of the rows that should have a new value, but have the old."""
    field = get_field(batch.model, name)
    old_values = {
        assignment.key: assignment.old_value
        for assignment in assignments
        if _is_different(field, assignment.old_value, assignment.new_value)
    }
    if not old_values:
        return []
    unchanged_keys = []
    # A row that hasn't changed still matches the conditions of the batch.
    for key, value in batch.values_list("pk", name):
        if key in old_values and value == old_values[key]:
            unchanged_keys.append(key)
    return unchanged_keys


def _is_different(field: Field, old: object, new: object) -> bool:
    """Return whether storing a new value is certain to change the old value."""
    if new is None:
        return False
    # Django reads both JSON's null and SQL's NULL as None.
    is_json = isinstance(field, models.JSONField)
    if is_json and new == "null":
        return False
    if old is None:
        # Some fields store an empty string as NULL.
        is_stored_as_null = new == "" and field.get_prep_value(new) is None
        return not is_stored_as_null
    if type(old) is not type(new):
        return False
    # A column may round values of other types.
    if not isinstance(new, (int, str, UUID)):
        return False
    # A field may normalize the value that it stores.
    return old != new and old != field.get_prep_value(new)


def _may_read_field(rows: Rows, name: str, value: Any) -> bool:
    """Return whether a value is an expression whose SQL names the field's column."""
    if not hasattr(value, "resolve_expression"):
        return False
    expression = ExpressionWrapper(value, output_field=Field())
    query = rows.model._base_manager.order_by().values_list(expression).query
    sql, _ = query.get_compiler(rows.db).as_sql()
    column = re.escape(get_column_name(get_field(rows.model, name)))
    return bool(re.search(rf"\b{column}\b", sql))


def _evaluate_again(rows: Rows, name: str, value: Any) -> list[_Assignment]:
    """Return what a second run of an expression would do to the rows."""
    # Neither value is converted, so that the two can be compared. SQLite's driver would
    # convert a bare column.
    old = Coalesce(name, name, output_field=Field())
    new = ExpressionWrapper(value, output_field=Field())
    return [_Assignment(*result) for result in rows.values_list("pk", old, new)]


def _compute_again(
    rows: Rows,
    field: Field,
    compute: Callable[[Model], object],
    assignments: Sequence[_Assignment],
) -> list[_Assignment]:
    """Return what a second run of a function would do to the rows that have changed."""
    changed_keys = {
        assignment.key
        for assignment in assignments
        if assignment.new_value != assignment.old_value
    }
    repeated = []
    with transaction.atomic(rows.db):
        for row in rows.order_by("pk"):
            if row.pk not in changed_keys:
                continue
            old_value = _detach(getattr(row, field.attname))
            try:
                _assign(row, field, compute(row))
            except (AttributeError, LookupError, TypeError, ValueError):
                # The function accepts only old values. A second run would stop with
                # this error, and not change the row. If a save() has raised the error,
                # Django would refuse the queries for the other rows.
                transaction.set_rollback(False, rows.db)
                continue
            repeated.append(_Assignment(row.pk, old_value, getattr(row, field.attname)))
        transaction.set_rollback(True, rows.db)
    return repeated


def _require_repeatable(
    batch: Rows,
    name: str,
    assignments: Sequence[_Assignment],
    repeated: Iterable[_Assignment],
) -> None:
    """Raise ``CommandError`` if the ``repeated`` assignments would change a row again.

    After an interruption, ``n * 100`` would be applied twice to some of the rows.
    """
    first_values = {assignment.key: assignment.new_value for assignment in assignments}
    for again in repeated:
        if again.key not in first_values:
            continue  # A client has inserted the row meanwhile.
        # The stored value may differ from the computed one, if the column rounds it.
        if again.new_value not in (again.old_value, first_values[again.key]):
            raise make_error(
                "unrepeatable-backfill",
                f"Row {format_key(again.key)} of {get_db_table(batch)} would get yet "
                "another value if the backfill were interrupted and run again, because "
                f"{name} is computed from itself. The row's batch is rolled back, but "
                "the rows of earlier batches keep their new values.",
                'Backfill a new field instead, or pass a "where" that no row meets '
                "once it has its new value, and that also excludes what the new "
                "release writes.",
            )


# Backfills without a model.


def backfill_table(
    connection: BaseDatabaseWrapper,
    table: str,
    values: str,
    where: str,
    on_commit: Callable[[int], None] = lambda count: None,
) -> None:
    """Run ``UPDATE table SET values WHERE where`` with :func:`run_in_batches`.

    ``table`` is an unquoted name; ``values`` and ``where`` are SQL. The caller has to
    verify the result.
    """
    backend = get_backend(connection)
    key_columns = backend.catalog.find_key_columns(table)
    model = _make_model(table, key_columns)
    quoted_table = backend.quote(table)
    statement = escape_percent(f"UPDATE {quoted_table} SET {values}")

    def update_batch(batch: Rows) -> None:
        compiler = batch.query.get_compiler(batch.db)
        condition, params = compiler.compile(batch.query.where)
        backend.execute(f"{statement} WHERE {condition}", *params)

    rows = model._base_manager.using(connection.alias)
    rows = rows.extra(where=[escape_percent(where)])  # noqa: S610
    run_in_batches(rows, update_batch, on_commit=on_commit)


def escape_percent(sql: str) -> str:
    """Return SQL in which the driver takes no percent sign for a placeholder."""
    return sql.replace("%", "%%")


def _make_model(table: str, key_columns: Sequence[str]) -> type[Model]:
    """Return a model that has only the primary key of a table."""

    class Meta:
        app_label = ""
        apps = Apps()
        db_table = table

    is_composite = len(key_columns) > 1
    fields: dict[str, Field] = {}
    for number, column in enumerate(key_columns):
        name = f"key{number}"
        fields[name] = Field(db_column=column, primary_key=not is_composite)
    if is_composite:
        fields["pk"] = models.CompositePrimaryKey(*fields)
    attributes = {**fields, "Meta": Meta, "__module__": __name__}
    return type("Row", (Model,), attributes)
