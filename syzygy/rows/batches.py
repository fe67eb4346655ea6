"""Updates rows in batches, so that no client has to wait long for a row lock.

Each batch has its own transaction. After an interruption, call the same function again:
it continues with the remaining rows.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import DatabaseError, connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.operations.base import Operation
from django.db.models import ExpressionWrapper, Field, Model, QuerySet
from django.db.models.expressions import RawSQL
from django.db.models.functions import Random
from django.db.models.sql import UpdateQuery
from django.db.models.sql.constants import ROW_COUNT

from syzygy import internals
from syzygy.backends import get_backend
from syzygy.backends.errors import is_caused_by_rows
from syzygy.backends.timeouts import get_lock_timeouts
from syzygy.output import format_duration, show_progress
from syzygy.replicas import get_pause
from syzygy.rows.verification import format_key, require_visible_rows

Rows: TypeAlias = "QuerySet[Any]"

# The seconds that a batch should take. A client may have to wait that long for one of
# its rows.
BATCH_SECONDS = 0.1
SMALLEST_BATCH = 100
# The most by which a batch exceeds the previous one, which may have been quick only by
# chance.
GROWTH = 1.2
# The most rows that one query searches for the next batch, so that no query is slow.
STRETCH = 50_000


class KeyRange(NamedTuple):
    """A range of primary keys. It excludes ``after``, includes ``last``; ``None`` is no limit."""

    after: Any = None
    last: Any = None


ALL_KEYS = KeyRange()


class _Assignment(NamedTuple):
    """The primary key of a row, the value that it had, and the value that an UPDATE assigns."""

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
        rows = max(self.minimum, round(self.rows * factor))
        self.rows = min(rows, STRETCH)

    def bisect(self, rejected_rows: int) -> None:
        """Halve a batch that the database has rejected, to narrow down the row at fault."""
        self.rows = rejected_rows // 2
        self.minimum = 1


def fill(
    rows: Rows,
    change: Callable[[Rows], object],
    smallest: int = 0,
    on_commit: Callable[[int], None] = lambda count: None,
    within: KeyRange = ALL_KEYS,
) -> None:
    """Call ``change`` with each batch of ``rows``, in the order of their primary keys.

    A batch has as many rows as change in ``BATCH_SECONDS``. ``smallest`` is its minimum
    size; 0 means ``SMALLEST_BATCH``. If a client has locked one of its rows, the batch
    is rolled back and retried. ``on_commit`` is called with the number of rows in each
    batch.

    Raises ``CommandError`` with the first row that the database rejects.
    """
    rows = _between(rows, *within)
    total = rows.count()
    if not total:
        return
    connection = connections[rows.db]
    get_backend(connection).prepare_backfill()
    all_rows = _between(rows.model._base_manager.using(rows.db), *within)
    table = rows.model._meta.db_table.strip('"`')
    minimum = smallest or SMALLEST_BATCH
    size = _BatchSize(minimum, minimum)
    # The end is fixed now. Otherwise the loop might never catch up with a release that
    # inserts.
    last_key = _get_keys(all_rows).last()
    position = None  # All rows up to this key are done.
    stretch_end = None  # The search for the next batch stops at this key.
    started = time.monotonic()
    done = 0
    while position != last_key:
        pause = get_pause(connection)
        elapsed = time.monotonic() - started
        show_progress(_describe_progress(table, done, total, elapsed, pause))
        if pause:
            time.sleep(pause)
            continue
        if position == stretch_end:
            stretch_end = _find_stretch_end(all_rows, position, last_key)
        candidates = _between(rows, position, stretch_end)
        keys = list(_get_keys(candidates)[: size.rows])
        if not keys:
            position = stretch_end
            continue
        # A batch that isn't full has all remaining rows of the stretch.
        batch_end = keys[-1] if len(keys) == size.rows else stretch_end
        batch_started = time.perf_counter()
        try:
            _run(change, _between(rows, position, batch_end))
        except DatabaseError as error:
            if connection.needs_rollback or not is_caused_by_rows(error):
                raise
            if len(keys) == 1:
                key = format_key(keys[0])
                raise CommandError(
                    f"Row {key} of {table} can't be changed: {error}"
                ) from error
            size.bisect(len(keys))
            continue
        on_commit(len(keys))
        position = batch_end
        done += len(keys)
        size.adapt(time.perf_counter() - batch_started)


def _find_stretch_end(all_rows: Rows, position: object, last_key: object) -> object:
    """Return the key that is ``STRETCH`` rows after ``position``, but at most ``last_key``.

    ``all_rows`` has no other conditions, so the query reads only the index of the
    primary key.
    """
    keys = _get_keys(_between(all_rows, position, last_key))
    return next(iter(keys[STRETCH - 1 : STRETCH]), last_key)


def _describe_progress(
    table: str, done: int, total: int, elapsed: float, pause: float
) -> str:
    text = f"{table}: {done:,} of {total:,} rows"
    if done:
        remaining_seconds = elapsed * max(0, total / done - 1)
        text += f", {format_duration(remaining_seconds)} left"
    if pause:
        text += f"; pausing for {pause:g} seconds"
    return text


def backfill(rows: Rows, name: str, value: object, within: KeyRange = ALL_KEYS) -> None:
    """Set the field ``name`` to a constant or an expression, in batches.

    Raises ``CommandError`` if the session can't see all rows, or if a row stays as it
    was.
    """
    _require_visible_rows(rows, name)
    fill(rows, partial(_set_value, name=name, value=value), within=within)


def backfill_each(
    rows: Rows,
    name: str,
    compute: Callable[[Model], object],
    within: KeyRange = ALL_KEYS,
) -> None:
    """Set the field ``name`` to what ``compute`` returns for each row, as :func:`backfill` does."""
    _require_visible_rows(rows, name)
    fill(rows, partial(_set_computed_values, name=name, compute=compute), within=within)


def fill_defaults(
    connection: BaseDatabaseWrapper, model: type[Model], name: str, field: Field
) -> None:
    """Replace each NULL in the model's field ``name`` with a new default value of ``field``."""
    if Operation().allow_migrate_model(connection.alias, model):
        rows = model._base_manager.using(connection.alias).filter(
            **{f"{name}__isnull": True}
        )
        backfill_each(rows, name, lambda row: field.get_default())


def update(batch: Rows, values: Mapping[str, object]) -> int:
    """Do what ``batch.update(**values)`` does, but leave MySQL's automatic timestamps alone."""
    timestamps = _find_timestamps(batch, batch.model, values)
    if not timestamps:
        return batch.update(**values)
    query: Any = batch.query.chain(UpdateQuery)
    query.add_update_values(values)
    for column in timestamps:
        field: Field = Field()  # The model may have no field for this column.
        field.set_attributes_from_name(column)
        itself = RawSQL(connections[batch.db].ops.quote_name(column), ())
        query.add_update_fields([(field, None, itself)])
    return int(query.get_compiler(batch.db).execute_sql(ROW_COUNT))


def _find_timestamps(batch: Rows, model: Any, assigned: Collection[str]) -> list[str]:
    """Return the columns with ``ON UPDATE CURRENT_TIMESTAMP``, except for the assigned fields.

    The server leaves such a column alone if the UPDATE assigns it to itself.
    """
    columns = get_backend(connections[batch.db]).find_automatic_timestamps(
        model._meta.db_table
    )
    if not columns:
        return []
    assigned_columns = {model._meta.get_field(name).column for name in assigned}
    return [column for column in columns if column not in assigned_columns]


def _require_visible_rows(rows: Rows, name: str) -> None:
    connection = connections[rows.db]
    # With inheritance, the field may be in the table of a parent.
    for model in {rows.model, rows.model._meta.get_field(name).model}:
        require_visible_rows(connection, model._meta.db_table)


def _lock(batch: Rows, *parents: str) -> Rows:
    """Lock rows as an UPDATE does. On PostgreSQL, rows that refer to them can still be inserted."""
    features = connections[batch.db].features
    tables = ("self", *parents) if features.has_select_for_update_of else ()
    return batch.select_for_update(
        no_key=features.has_select_for_no_key_update, of=tables
    )


def _set_value(batch: Rows, name: str, value: Any) -> None:
    locked = _lock(batch)
    # The field comes first, as Django can't lock rows whose first column is a composite
    # key.
    if hasattr(value, "resolve_expression"):
        expression = ExpressionWrapper(value, output_field=Field())
        # The UPDATE evaluates Random() again, so its result is unknown and can't be
        # verified.
        is_random = any(isinstance(part, Random) for part in expression.flatten())
        assignments = [
            _Assignment(key, old_value, old_value if is_random else new_value)
            for old_value, key, new_value in locked.values_list(name, "pk", expression)
        ]
    else:
        assignments = [
            _Assignment(key, old_value, value)
            for old_value, key in locked.values_list(name, "pk")
        ]
    changed = update(batch, {name: value})
    _require_changed(batch, name, changed, assignments)


def _set_computed_values(
    batch: Rows, name: str, compute: Callable[[Model], object]
) -> None:
    field = batch.model._meta.get_field(name)
    # The rows are locked, so that no write of a release is lost between reading and
    # updating.
    links = batch.model._meta.get_path_to_parent(field.model)
    parent = "__".join(link.join_field.name for link in links)
    rows = list(_lock(batch, parent) if parent else _lock(batch))
    if not rows:
        return
    old_values = [getattr(row, field.attname) for row in rows]
    for row in rows:
        value = compute(row)
        attribute = field.name if isinstance(value, Model) else field.attname
        setattr(row, attribute, value)
        if row is rows[0]:
            # Fetch the relations that the function has followed for all other rows at
            # once.
            models.prefetch_related_objects(
                rows[1:], *internals.get_fetched_relations(row)
            )
    changed = _save_field(batch, name, rows)
    assignments = [
        _Assignment(row.pk, old_value, getattr(row, field.attname))
        for row, old_value in zip(rows, old_values, strict=True)
    ]
    _require_changed(batch, name, changed, assignments)


def _save_field(batch: Rows, name: str, rows: Sequence[Model]) -> int:
    """Write one field of the rows of a batch. Return the server's count of changed rows.

    This takes a tenth of the time of ``bulk_update()``.
    """
    connection = connections[batch.db]
    quote = connection.ops.quote_name
    field = batch.model._meta.get_field(name)
    options = field.model._meta
    params = [
        [
            parameter.get_db_prep_save(getattr(row, parameter.attname), connection)
            for parameter in (field, *options.pk_fields)
        ]
        for row in rows
    ]
    clauses = [f"{quote(field.column)} = %s"]
    timestamps = _find_timestamps(batch, field.model, [name])
    clauses += [f"{column} = {column}" for column in map(quote, timestamps)]
    table = quote(options.db_table)
    key_columns = [quote(key.column) for key in options.pk_fields]
    where = " AND ".join(f"{column} = %s" for column in key_columns)
    with connection.cursor() as cursor:
        cursor.executemany(
            f"UPDATE {table} SET {', '.join(clauses)} WHERE {where}", params
        )
        return int(cursor.rowcount)


def _require_changed(
    batch: Rows, name: str, changed: int, assignments: Sequence[_Assignment]
) -> None:
    """Raise ``CommandError`` if an UPDATE of a field has had no effect on a locked row.

    ``changed`` is the server's count of changed rows.
    """
    table = batch.model._meta.db_table
    field = batch.model._meta.get_field(name)
    # Only of the rows whose value must have changed.
    old_values = {
        key: old_value
        for key, old_value, new_value in assignments
        if _is_different(field, old_value, new_value)
    }
    unchanged = []
    if old_values:
        # A row that hasn't changed still matches the conditions of the batch.
        for key, value in batch.values_list("pk", name):
            if key in old_values and value == old_values[key]:
                unchanged.append(key)
    count = len({assignment.key for assignment in assignments})
    if unchanged:
        problem = f"Row {format_key(unchanged[0])} of {table} is unchanged after the backfill."
    elif changed < count:
        problem = f"The backfill has changed only {changed} of {count} rows of {table} in a batch."
    else:
        return
    raise CommandError(
        f"{problem} A trigger or a rule prevents the UPDATE. Earlier batches stay as they are.\n"
        "Disable the trigger or the rule, and run the command again."
    )


def _is_different(field: Field, old: object, new: object) -> bool:
    """Return whether storing a new value is certain to change the old one.

    A column may round other types than these, and a field may normalize what it stores.
    """
    # Django reads both JSON's null and SQL's NULL as None.
    if new is None or (isinstance(field, models.JSONField) and new == "null"):
        return False
    if old is None:
        # Some fields store an empty string as NULL.
        return new != "" or field.get_prep_value(new) is not None
    if type(old) is not type(new) or not isinstance(new, (int, str, UUID)):
        return False
    return old != new and old != field.get_prep_value(new)


def fill_table(
    connection: BaseDatabaseWrapper,
    table: str,
    values: str,
    where: str,
    on_commit: Callable[[int], None] = lambda count: None,
) -> None:
    """Run ``UPDATE table SET values WHERE where`` in batches. The last two are SQL.

    The caller has to verify the result.
    """
    backend = get_backend(connection)
    model = _make_model(table, backend.find_key_columns(table))
    change = f"UPDATE {backend.quote(table)} SET {values} WHERE ".replace("%", "%%")

    def update_batch(batch: Rows) -> None:
        condition, params = batch.query.get_compiler(batch.db).compile(
            batch.query.where
        )
        backend.execute(change + condition, *params)

    rows = model._base_manager.using(connection.alias)
    rows = rows.extra(where=[where.replace("%", "%%")])  # noqa: S610
    fill(rows, update_batch, on_commit=on_commit)


def _make_model(table: str, key_columns: Sequence[str]) -> type[Model]:
    """Return a model that has only the primary key of a table."""
    is_composite = len(key_columns) > 1
    fields: dict[str, Field] = {
        f"key{number}": Field(db_column=column, primary_key=not is_composite)
        for number, column in enumerate(key_columns)
    }
    if is_composite:
        fields["pk"] = models.CompositePrimaryKey(*fields)
    meta = type("Meta", (), {"app_label": "", "apps": Apps(), "db_table": table})
    return type("Row", (Model,), {**fields, "Meta": meta, "__module__": __name__})


def _run(change: Callable[[Rows], object], batch: Rows) -> None:
    """Change a batch in a transaction. If a client has locked a row, time out and retry."""
    attempt = transaction.atomic(using=batch.db)(partial(change, batch))
    if timeouts := get_lock_timeouts(connections[batch.db]):
        timeouts.statement = f'"{batch.model._meta.db_table}"'
        timeouts.retry(partial(timeouts.limit, attempt))
    else:
        attempt()


def _get_keys(rows: Rows) -> QuerySet[Any, Any]:
    return rows.order_by("pk").values_list("pk", flat=True)


def _between(rows: Rows, after: object, end: object) -> Rows:
    """Return those of the rows that come after one key, up to another; ``None`` is no limit."""
    limits = {"pk__gt": after, "pk__lte": end}
    return rows.filter(
        **{limit: key for limit, key in limits.items() if key is not None}
    )
