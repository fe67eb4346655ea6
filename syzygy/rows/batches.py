"""Updates rows in batches, so that no client has to wait long for a row lock.

Each batch has its own transaction. After an interruption, call the same function again:
it continues with the remaining rows.

A batch never waits for a row while it holds others. That could be a deadlock, of which
the server may make the client the victim. So a batch that meets a locked row is rolled
back and halved, and only a batch of one row waits.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import DatabaseError, connections, models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import split_identifier
from django.db.migrations.operations.base import Operation
from django.db.models import Expression, ExpressionWrapper, Field, Model, QuerySet
from django.db.models.expressions import RawSQL
from django.db.models.functions import Random
from django.db.models.sql import UpdateQuery
from django.db.models.sql.constants import ROW_COUNT

from syzygy.backends import errors, get_backend
from syzygy.backends.replicas import poll_pause
from syzygy.backends.timeouts import LockTimeouts, get_lock_timeouts
from syzygy.rows.fields import (
    Rows,
    filter_nulls,
    get_column,
    get_field,
    get_key_columns,
)
from syzygy.rows.verification import format_key, require_visible_rows
from syzygy.utils import internals
from syzygy.utils.output import format_duration, show_progress

# The seconds that a batch should take. A client may have to wait that long for one of
# the rows in the batch.
BATCH_SECONDS = 0.1
SMALLEST_BATCH = 100
# The largest factor by which a batch exceeds the previous batch, which may have been
# quick only by chance.
GROWTH = 1.2
# The table is searched for the next batch one stretch of this many rows at a time, so
# that no query is slow even if few rows need a change.
STRETCH = 50_000


class KeyRange(NamedTuple):
    """A range of primary keys, which excludes ``after`` and includes ``last``.

    ``None`` means that the range has no limit on that side.
    """

    after: object = None
    last: object = None


ALL_KEYS = KeyRange()


@dataclass
class _Assignment:
    """What an UPDATE of one field is expected to do to the row with this key."""

    key: object
    old_value: object
    new_value: object


@dataclass
class _BatchSize:
    """The number of rows in the next batch."""

    rows: int
    minimum: int

    def adapt(self, seconds: float) -> None:
        """Move toward ``BATCH_SECONDS``, given how long the last batch took."""
        factor = min(GROWTH, BATCH_SECONDS / seconds)
        rows = round(self.rows * factor)
        rows = max(rows, self.minimum)
        self.rows = min(rows, STRETCH)

    def halve(self, failed_rows: int) -> None:
        """Halve a batch that has failed."""
        self.rows = failed_rows // 2

    def bisect(self, rejected_rows: int) -> None:
        """Halve a batch that the database has rejected, to find the row at fault."""
        self.halve(rejected_rows)
        self.minimum = 1


@dataclass
class _RowCount:
    """How many rows of a table are done. ``started`` is from ``time.monotonic()``."""

    table: str
    total: int
    started: float
    done: int = 0

    def describe(self, pause: float) -> str:
        """Return the progress line. ``pause`` is the wait for replicas, in seconds."""
        rows = f"{self.done:,} of {self.total:,} rows"
        text = f"{self.table}: {rows}"
        if self.done:
            seconds = self._estimate_remaining_seconds()
            text += f", {format_duration(seconds)} left"
        if pause:
            text += f"; pausing for {pause:g} seconds"
        return text

    def _estimate_remaining_seconds(self) -> float:
        elapsed = time.monotonic() - self.started
        # More rows than were counted may be done, if clients have written meanwhile.
        remaining_rows = max(0, self.total - self.done)
        return elapsed * remaining_rows / self.done


class _RowIsLocked(Exception):
    """A batch was rolled back, because it would have had to wait for a client."""


# Dividing rows into batches.


def run_in_batches(  # noqa: PLR0913 - all but the first two are optional
    rows: Rows,
    change: Callable[[Rows], object],
    *,
    minimum_size: int | None = None,
    on_commit: Callable[[int], None] = lambda count: None,
    within: KeyRange = ALL_KEYS,
    locks_rows: bool = True,
) -> None:
    """Call ``change`` with each batch of ``rows``, in the order of their primary keys.

    A batch has as many rows as change in ``BATCH_SECONDS``, but at least
    ``minimum_size``, which defaults to ``SMALLEST_BATCH``. ``on_commit`` is called with
    the number of rows in each batch. Only the rows with keys ``within`` the range are
    used. Clear ``locks_rows`` if ``change`` only reads.

    Raises ``CommandError`` with the first row that the database rejects, or if a client
    keeps a row locked for too long.
    """
    rows = _between(rows, within.after, within.last)
    total = rows.count()
    if not total:
        return
    connection = connections[rows.db]
    get_backend(connection).prepare_backfill()

    table = _get_table(rows).strip('"`')
    all_rows = _between(_get_all_rows(rows), within.after, within.last)
    # The end is fixed now. Otherwise the loop might never catch up with a release that
    # inserts rows.
    last_key = _get_keys(all_rows).last()
    position = None  # All rows up to this key are done.
    stretch_end = None  # The search for the next batch stops at this key.
    minimum = minimum_size or SMALLEST_BATCH
    size = _BatchSize(rows=minimum, minimum=minimum)
    progress = _RowCount(table, total, started=time.monotonic())

    while position != last_key:
        pause = poll_pause(connection)
        show_progress(progress.describe(pause))
        if pause:
            time.sleep(pause)
            continue

        if position == stretch_end:
            stretch_end = _find_stretch_end(all_rows, position, last_key)
        candidates = _get_keys(_between(rows, position, stretch_end))
        keys = list(candidates[: size.rows])
        if not keys:
            position = stretch_end
            continue
        # A batch that isn't full has all remaining rows of the stretch.
        is_full = len(keys) == size.rows
        batch_end = keys[-1] if is_full else stretch_end

        batch_started = time.perf_counter()
        batch = _between(rows, position, batch_end)
        try:
            _change_batch(change, batch, keys, locks_rows=locks_rows)
        except _RowIsLocked:
            size.halve(len(keys))
            continue
        except DatabaseError as error:
            if connection.needs_rollback or not errors.is_caused_by_rows(error):
                raise
            if len(keys) == 1:
                key = format_key(keys[0])
                message = f"Row {key} of {table} can't be changed: {error}"
                raise CommandError(message) from error
            size.bisect(len(keys))
            continue
        on_commit(len(keys))
        position = batch_end
        progress.done += len(keys)
        size.adapt(time.perf_counter() - batch_started)


def _get_table(rows: Rows) -> str:
    return str(rows.model._meta.db_table)


def _get_all_rows(rows: Rows) -> Rows:
    """Return the rows of the same model and database, without any conditions."""
    return rows.model._base_manager.using(rows.db)  # type: ignore[no-any-return]


def _between(rows: Rows, after: object, last: object) -> Rows:
    """Return the rows with keys above ``after``, up to and including ``last``.

    ``None`` means no limit.
    """
    limits = {}
    if after is not None:
        limits["pk__gt"] = after
    if last is not None:
        limits["pk__lte"] = last
    return rows.filter(**limits)


def _get_keys(rows: Rows) -> QuerySet[Model, object]:
    return rows.order_by("pk").values_list("pk", flat=True)


def find_nth_key(rows: Rows, number: int) -> object:
    """Return the primary key of a row, or ``None`` if there are fewer rows.

    ``number`` counts the rows from 1, in the order of their primary keys.
    """
    keys = _get_keys(rows)
    nth_keys = list(keys[number - 1 : number])
    if not nth_keys:
        return None
    return nth_keys[0]


def _find_stretch_end(all_rows: Rows, position: object, last_key: object) -> object:
    """Return the key ``STRETCH`` rows after ``position``, but at most ``last_key``.

    ``all_rows`` has no other conditions, so the query reads only the index of the
    primary key.
    """
    remaining_rows = _between(all_rows, position, last_key)
    key = find_nth_key(remaining_rows, STRETCH)
    if key is None:
        return last_key
    return key


def _change_batch(
    change: Callable[[Rows], object],
    batch: Rows,
    keys: Sequence[object],
    *,
    locks_rows: bool,
) -> None:
    """Change the batch that has these keys, or raise :class:`_RowIsLocked`."""
    # An enclosing transaction keeps its locks, so a smaller batch wouldn't help.
    if not locks_rows or connections[batch.db].in_atomic_block:
        _run_with_lock_timeout(batch, partial(change, batch))
    elif len(keys) == 1:
        _run_with_lock_timeout(batch, partial(_change_row, change, batch, keys[0]))
    else:
        _change_without_waiting(change, batch)


def _change_without_waiting(change: Callable[[Rows], object], batch: Rows) -> None:
    """Change a batch in a transaction, or raise :class:`_RowIsLocked`."""
    backend = get_backend(connections[batch.db])
    try:
        with backend.refusing_row_waits():
            if backend.always_waits_for_rows:
                # Lock the rows with NOWAIT, and let no later statement come across
                # other rows, as it might in a range or in another index.
                keys = _lock_keys(_select_for_update(batch))
                if not keys:
                    return
                batch = _get_all_rows(batch).filter(pk__in=keys)
            change(batch)
    except DatabaseError as error:
        if errors.get_code(error) in errors.LOCK_NOT_GRANTED:
            raise _RowIsLocked from error
        raise


def _change_row(change: Callable[[Rows], object], rows: Rows, key: object) -> None:
    """Wait for the lock of a row, and change the row if it is still one of ``rows``."""
    row = _get_all_rows(rows).filter(pk=key)
    _lock_keys(_select_for_update(row, waits=True))
    change(rows.filter(pk=key))


def _lock_keys(locking_rows: Rows) -> list[object]:
    """Run a query from :func:`_select_for_update`, and return the primary keys."""
    # Django can't lock rows whose first column is a composite key.
    first_field = locking_rows.model._meta.pk_fields[0]
    results = locking_rows.values_list(first_field.attname, "pk")
    return [key for _, key in results]


def _run_with_lock_timeout(batch: Rows, run: Callable[[], object]) -> None:
    """Call ``run`` in a transaction, and again after each lock timeout."""
    connection = connections[batch.db]
    backend = get_backend(connection)
    timeouts = get_lock_timeouts(connection) or LockTimeouts(backend)
    # After a lock timeout, the blocking session is found by the name of the table.
    table = _get_table(batch)
    timeouts.statement = f'"{table}"'

    def attempt() -> None:
        with backend.read_committed():
            timeouts.limit(run)

    if connection.in_atomic_block:
        # A retry would keep the locks of the enclosing transaction.
        attempt()
    else:
        timeouts.retry(attempt)


# Backfills of a model's field.


def backfill(rows: Rows, name: str, value: object, within: KeyRange = ALL_KEYS) -> None:
    """Set the field ``name`` to a constant or an expression, in batches.

    Raises ``CommandError`` if the session can't see all rows, or if the database
    rejects a row or leaves it unchanged.
    """
    _require_visible_rows(rows, name)
    change = partial(_set_value, rows, name=name, value=value)
    run_in_batches(rows, change, within=within)


def backfill_each(
    rows: Rows,
    name: str,
    compute: Callable[[Model], object],
    within: KeyRange = ALL_KEYS,
) -> None:
    """Set the field ``name`` to what ``compute`` returns for each row, in batches.

    Raises the same errors as :func:`backfill`.
    """
    _require_visible_rows(rows, name)
    change = partial(_set_computed_values, rows, name=name, compute=compute)
    run_in_batches(rows, change, within=within)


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


def _require_visible_rows(rows: Rows, name: str) -> None:
    connection = connections[rows.db]
    field = get_field(rows.model, name)
    # With inheritance, the field may be in the table of a parent.
    for model in {rows.model, field.model}:
        require_visible_rows(connection, model._meta.db_table)


def _select_for_update(batch: Rows, name: str = "", *, waits: bool = False) -> Rows:
    """Return a query that locks the rows of a batch as an UPDATE does.

    On PostgreSQL, rows that refer to the locked rows can still be inserted. If the
    field ``name`` is in the table of a parent model, the parent's rows are locked too.
    Unless it ``waits``, the query has NOWAIT on a server that would otherwise wait.
    """
    connection = connections[batch.db]
    features = connection.features
    tables = []
    # The OF clause doesn't accept a table name with a schema.
    schema, _ = split_identifier(_get_table(batch))
    if features.has_select_for_update_of and not schema:
        tables.append("self")
        if name:
            owner = get_field(batch.model, name).model
            parent = _get_lookup_path(batch.model, parent=owner)
            if parent:
                tables.append(parent)
    return batch.select_for_update(
        nowait=get_backend(connection).always_waits_for_rows and not waits,
        no_key=features.has_select_for_no_key_update,
        of=tuple(tables),
    )


def _set_value(selection: Rows, batch: Rows, name: str, value: object) -> None:
    """Set a field in a batch. ``selection`` has the conditions of the backfill."""
    locked_rows = _select_for_update(batch, name)
    assignments = _read_assignments(locked_rows, name, value)
    changed_count = update(batch, {name: value})
    _require_changed(batch & selection, name, changed_count, assignments)


def _read_assignments(rows: Rows, name: str, value: Any) -> list[_Assignment]:
    """Return what setting a field to a constant or an expression does to each row."""
    # Both queries select the field before the key, because Django can't lock rows whose
    # first column is a composite key.
    if not hasattr(value, "resolve_expression"):
        results = rows.values_list(name, "pk")
        return [_Assignment(key, old_value, value) for old_value, key in results]

    expression = ExpressionWrapper(value, output_field=Field())
    is_random = _is_random(expression)
    assignments = []
    for old_value, key, new_value in rows.values_list(name, "pk", expression):
        assignment = _Assignment(key, old_value, new_value)
        if is_random:
            # The UPDATE evaluates Random() again. Its result is unknown, so the value
            # isn't required to change.
            assignment.new_value = old_value
        assignments.append(assignment)
    return assignments


def _is_random(expression: Expression) -> bool:
    parts = expression.flatten()
    return any(isinstance(part, Random) for part in parts)


def _set_computed_values(
    selection: Rows, batch: Rows, name: str, compute: Callable[[Model], object]
) -> None:
    """Set a field in a batch. ``selection`` has the conditions of the backfill."""
    field = get_field(batch.model, name)
    # The rows are locked, so that no write of a release is lost between the SELECT and
    # the UPDATE.
    rows = list(_select_for_update(batch, name))
    if not rows:
        return
    old_values = [getattr(row, field.attname) for row in rows]
    _assign_computed_values(rows, field, compute)
    changed_count = _save_field(batch, name, rows)

    assignments = []
    for row, old_value in zip(rows, old_values, strict=True):
        new_value = getattr(row, field.attname)
        assignments.append(_Assignment(row.pk, old_value, new_value))
    _require_changed(batch & selection, name, changed_count, assignments)


def _get_lookup_path(model: type[Model], parent: type[Model]) -> str:
    """Return the lookup path to a parent model, or "" if it is the model itself."""
    links = model._meta.get_path_to_parent(parent)
    return "__".join(link.join_field.name for link in links)


def _assign_computed_values(
    rows: Sequence[Model], field: Field, compute: Callable[[Model], object]
) -> None:
    """Set a field of each instance to what ``compute`` returns, without saving."""
    first_row, *other_rows = rows
    _assign(first_row, field, compute(first_row))
    # The function probably follows the same relations from the other rows, so these
    # relations are fetched for all rows at once.
    relations = internals.get_fetched_relations(first_row)
    models.prefetch_related_objects(other_rows, *relations)
    for row in other_rows:
        _assign(row, field, compute(row))


def _assign(row: Model, field: Field, value: object) -> None:
    """Set a field of an instance. A foreign key accepts an instance or its key."""
    if isinstance(value, Model):
        setattr(row, field.name, value)
    else:
        setattr(row, field.attname, value)


def _save_field(batch: Rows, name: str, rows: Sequence[Model]) -> int:
    """Write one field of the rows of a batch. Return the count of changed rows.

    This takes a tenth of the time of ``bulk_update()``.
    """
    connection = connections[batch.db]
    field = get_field(batch.model, name)
    params = [_get_update_row_params(connection, field, row) for row in rows]
    timestamps = _find_timestamps(connection, field.model, assigned=[name])
    sql = _get_update_row_sql(connection, field, timestamps)
    with connection.cursor() as cursor:
        cursor.executemany(sql, params)
        return int(cursor.rowcount)


def _get_update_row_sql(
    connection: BaseDatabaseWrapper, field: Field, timestamps: Sequence[str]
) -> str:
    """Return the UPDATE of one field in one row, which keeps the ``timestamps``."""
    quote = connection.ops.quote_name
    table = quote(field.model._meta.db_table)
    column = quote(get_column(field))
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


# MySQL's automatic timestamps.


def update(batch: Rows, values: Mapping[str, object]) -> int:
    """Run ``batch.update(**values)``, but leave MySQL's automatic timestamps unchanged.

    Returns the server's count of changed rows.
    """
    connection = connections[batch.db]
    timestamps = _find_timestamps(connection, batch.model, assigned=values)
    if not timestamps:
        return batch.update(**values)
    query: Any = batch.query.chain(UpdateQuery)
    query.add_update_values(values)
    # The server keeps a timestamp that the UPDATE assigns to itself.
    for column in timestamps:
        assignment = _get_self_assignment(connection, column)
        query.add_update_fields([assignment])
    compiler = query.get_compiler(batch.db)
    return int(compiler.execute_sql(ROW_COUNT))


def _get_self_assignment(
    connection: BaseDatabaseWrapper, column: str
) -> tuple[Field, None, RawSQL]:
    """Return ``column = column`` in the form that ``add_update_fields()`` takes."""
    field: Field = Field()  # The model may have no field for this column.
    field.set_attributes_from_name(column)
    quoted_column = connection.ops.quote_name(column)
    current_value = RawSQL(quoted_column, ())
    return field, None, current_value


def _find_timestamps(
    connection: BaseDatabaseWrapper, model: type[Model], assigned: Collection[str]
) -> list[str]:
    """Return the columns with ``ON UPDATE CURRENT_TIMESTAMP``.

    The columns of the ``assigned`` fields are left out, because the UPDATE sets them.
    """
    backend = get_backend(connection)
    columns = backend.find_automatic_timestamps(model._meta.db_table)
    if not columns:
        return []
    assigned_columns = {get_field(model, name).column for name in assigned}
    return [column for column in columns if column not in assigned_columns]


# Verifying a batch.


def _require_changed(
    batch: Rows, name: str, changed_count: int, assignments: Sequence[_Assignment]
) -> None:
    """Raise ``CommandError`` if an UPDATE of a field has had no effect on a locked row.

    ``changed_count`` is the server's count of changed rows.
    """
    table = _get_table(batch)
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
    raise CommandError(
        f"{problem} A trigger or a rule prevents the UPDATE. "
        "Earlier batches stay as they are.\n"
        "Disable the trigger or the rule, and run the command again."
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
    key_columns = backend.find_key_columns(table)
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
