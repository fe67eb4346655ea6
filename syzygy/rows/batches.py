"""Fills rows, a few at a time, so that nobody who uses their table has to wait for long.

Each batch has a transaction of its own. After an interruption, call the same function again: it
goes on with the rows that are left.
"""

import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import DatabaseError, connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.operations.base import Operation
from django.db.models import ExpressionWrapper, QuerySet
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

# Seconds that a batch may take: for so long somebody may have to wait for one of its rows.
BATCH_SECONDS = 0.1
SMALLEST_BATCH = 100
# How fast batches grow. After one that was quick by chance, a much bigger one takes too long.
GROWTH = 1.2
# Rows that are searched at a time for those to fill, so that no query takes long.
STRETCH = 50_000


class KeyRange(NamedTuple):
    """The primary keys ``after`` one, up to and with the ``last``. ``None`` is no limit."""

    after: Any = None
    last: Any = None


ALL_KEYS = KeyRange()


def fill(
    rows: Rows,
    change: Callable[[Rows], object],
    smallest: int = 0,
    on_commit: Callable[[int], None] = lambda count: None,
    within: KeyRange = ALL_KEYS,
) -> None:
    """Call ``change`` with one batch of the rows after the other, in the order of their keys.

    A batch has as many rows as change in 0.1 seconds. If somebody else has locked one of them, it
    is rolled back and tried again. ``on_commit`` is called with the number of rows in each batch.
    Raises ``CommandError`` with the first row that the database rejects.
    """
    rows = _between(rows, *within)
    if not (total := rows.count()):
        return
    connection = connections[rows.db]
    get_backend(connection).prepare_backfill()
    table = _between(rows.model._base_manager.using(rows.db), *within)
    name = table.model._meta.db_table.strip('"`')
    number = smallest = smallest or SMALLEST_BATCH
    last = _get_keys(table).last()  # Else it might never catch up with a release.
    after = end = None
    start = time.monotonic()
    done = 0
    while after != last:
        pause = get_pause(connection)
        show_progress(_describe_progress(name, done, total, time.monotonic() - start, pause))
        if pause:
            time.sleep(pause)
            continue
        # Without the conditions of the rows, the index of the primary key has the answer.
        stretch = _get_keys(_between(table, after, last))[STRETCH - 1 : STRETCH]
        end = next(iter(stretch), last) if after == end else end
        keys = [*_get_keys(_between(rows, after, end))[:number]]
        until = keys[-1] if len(keys) == number else end
        if not keys:
            after = until
            continue
        begin = time.perf_counter()
        try:
            _run(change, _between(rows, after, until))
        except DatabaseError as error:
            if connection.needs_rollback or not is_caused_by_rows(error):
                raise
            if len(keys) == 1:
                key = format_key(keys[0])
                raise CommandError(f"Row {key} of {name} can't be changed: {error}") from error
            number, smallest = len(keys) // 2, 1  # Halves lead to the row that is wrong.
            continue
        on_commit(len(keys))
        after, done = until, done + len(keys)
        growth = min(GROWTH, BATCH_SECONDS / (time.perf_counter() - begin))
        number = min(max(smallest, round(number * growth)), STRETCH)


def _describe_progress(table: str, done: int, total: int, elapsed: float, pause: float) -> str:
    text = f"{table}: {done:,} of {total:,} rows"
    if done:
        text += f", {format_duration(elapsed * max(0, total / done - 1))} left"
    if pause:
        text += f"; pausing for {pause:g} seconds"
    return text


def backfill(rows: Rows, name: str, value: Any, within: KeyRange = ALL_KEYS) -> None:
    """Set the field ``name`` to a constant or an expression, in batches.

    Raises ``CommandError`` if the session can't see all rows, or if a row stays as it was.
    """
    _require_visible_rows(rows, name)
    fill(rows, partial(_set_value, name=name, value=value), within=within)


def backfill_each(
    rows: Rows, name: str, compute: Callable[[Any], Any], within: KeyRange = ALL_KEYS
) -> None:
    """Set the field ``name`` to what ``compute`` returns for each row, as :func:`backfill` does."""
    _require_visible_rows(rows, name)
    fill(rows, partial(_set_computed_values, name=name, compute=compute), within=within)


def fill_defaults(connection: BaseDatabaseWrapper, model: Any, name: str, field: Any) -> None:
    """Replace each NULL in the model's field ``name`` with a new default value of ``field``."""
    if Operation().allow_migrate_model(connection.alias, model):
        rows = model._base_manager.using(connection.alias).filter(**{f"{name}__isnull": True})
        backfill_each(rows, name, lambda row: field.get_default())


def update(batch: Rows, values: Mapping[str, Any]) -> int:
    """Do what ``batch.update(**values)`` does, but leave MySQL's automatic timestamps alone."""
    timestamps = _find_timestamps(batch, batch.model, values)
    if not timestamps:
        return batch.update(**values)
    query: Any = batch.query.chain(UpdateQuery)
    query.add_update_values(values)
    for column in timestamps:
        field: Any = models.Field()  # The model may have none for this column.
        field.set_attributes_from_name(column)
        itself = RawSQL(connections[batch.db].ops.quote_name(column), ())
        query.add_update_fields([(field, None, itself)])
    return int(query.get_compiler(batch.db).execute_sql(ROW_COUNT))


def _find_timestamps(batch: Rows, model: Any, assigned: Collection[str]) -> list[str]:
    """Return the columns with ``ON UPDATE CURRENT_TIMESTAMP``, except for the assigned fields.

    The server leaves such a column alone if the UPDATE assigns it to itself.
    """
    columns = get_backend(connections[batch.db]).find_automatic_timestamps(model._meta.db_table)
    if not columns:
        return []
    own = {model._meta.get_field(name).column for name in assigned}
    return [column for column in columns if column not in own]


def _require_visible_rows(rows: Rows, name: str) -> None:
    connection = connections[rows.db]
    # With inheritance, the field may be in the table of a parent.
    for model in {rows.model, rows.model._meta.get_field(name).model}:
        require_visible_rows(connection, model._meta.db_table)


def _lock(batch: Rows, *parents: str) -> Rows:
    """Lock rows as an UPDATE does. On PostgreSQL, rows that refer to them can still be inserted."""
    features = connections[batch.db].features
    tables = ("self", *parents) if features.has_select_for_update_of else ()
    return batch.select_for_update(no_key=features.has_select_for_no_key_update, of=tables)


def _set_value(batch: Rows, name: str, value: Any) -> None:
    locked = _lock(batch)
    # The field comes first, as Django can't lock rows whose first column is a composite key.
    if hasattr(value, "resolve_expression"):
        result = ExpressionWrapper(value, output_field=models.Field())
        before = [(key, old, new) for old, key, new in locked.values_list(name, "pk", result)]
        if any(isinstance(part, Random) for part in result.flatten()):
            before = [(key, old, old) for key, old, _ in before]  # The UPDATE draws again.
    else:
        before = [(key, old, value) for old, key in locked.values_list(name, "pk")]
    changed = update(batch, {name: value})
    _require_changed(batch, name, changed, before)


def _set_computed_values(batch: Rows, name: str, compute: Callable[[Any], Any]) -> None:
    connection, field = connections[batch.db], batch.model._meta.get_field(name)
    # Locked, so that nothing is lost that a release writes between reading and writing.
    links = batch.model._meta.get_path_to_parent(field.model)
    parent = "__".join(link.join_field.name for link in links)
    rows = list(_lock(batch, parent) if parent else _lock(batch))
    old_values = [getattr(row, field.attname) for row in rows]
    for row in rows:
        value = compute(row)
        setattr(row, field.name if isinstance(value, models.Model) else field.attname, value)
        if row is rows[0]:  # What it refers to is fetched for all the others in one query.
            models.prefetch_related_objects(rows[1:], *internals.get_fetched_relations(row))
    if not rows:
        return
    meta, quote = field.model._meta, connection.ops.quote_name
    fields = [field, *meta.pk_fields]
    values = [
        [each.get_db_prep_save(getattr(row, each.attname), connection) for each in fields]
        for row in rows
    ]
    timestamps = map(quote, _find_timestamps(batch, field.model, [name]))
    assignments = [f"{quote(field.column)} = %s"]
    assignments += [f"{column} = {column}" for column in timestamps]
    where = " AND ".join(f"{quote(key.column)} = %s" for key in meta.pk_fields)
    with connection.cursor() as cursor:  # In a tenth of the time that bulk_update takes.
        statement = f"UPDATE {quote(meta.db_table)} SET {', '.join(assignments)} WHERE {where}"
        cursor.executemany(statement, values)
        changed = cursor.rowcount
    new_values = [getattr(row, field.attname) for row in rows]
    before = list(zip([row.pk for row in rows], old_values, new_values, strict=True))
    _require_changed(batch, name, changed, before)


def _require_changed(batch: Rows, name: str, changed: int, before: list[Any]) -> None:
    """Raise ``CommandError`` if an UPDATE of a field has had no effect on a locked row.

    ``changed`` is the server's count of rows. ``before`` has a tuple for each row: its key, the
    value that it had, and the value that it was given.
    """
    table, field = batch.model._meta.db_table, batch.model._meta.get_field(name)
    expected = {key: old for key, old, new in before if _is_different(field, old, new)}
    unchanged = []
    if expected:
        # A row that hasn't changed still matches the conditions of the batch.
        stored = batch.values_list("pk", name)
        unchanged = [key for key, value in stored if key in expected and value == expected[key]]
    count = len({key for key, _, _ in before})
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


def _is_different(field: Any, old: Any, new: Any) -> bool:
    """Return whether storing a new value is certain to change the old one.

    A column may round other types than these, and a field may normalize what it stores.
    """
    # JSON's null is read as None, too.
    if new is None or (isinstance(field, models.JSONField) and new == "null"):
        return False
    if old is None:
        # Some fields store an empty string as NULL.
        return new != "" or field.get_prep_value(new) is not None
    is_exact = type(old) is type(new) and isinstance(new, (int, str, UUID))
    return is_exact and old != new and old != field.get_prep_value(new)


def fill_table(
    connection: BaseDatabaseWrapper,
    table: str,
    values: str,
    where: str,
    on_commit: Callable[[int], None] = lambda count: None,
) -> None:
    """Run ``UPDATE table SET values WHERE where`` in batches. The last two are SQL.

    It is for the caller to verify the result.
    """
    backend = get_backend(connection)
    keys = backend.find_key_columns(table)
    is_composite = len(keys) > 1
    fields: dict[str, Any] = {
        f"key{n}": models.Field(db_column=key, primary_key=not is_composite)
        for n, key in enumerate(keys)
    }
    if is_composite:
        fields["pk"] = models.CompositePrimaryKey(*fields)
    fields["Meta"] = type("Meta", (), {"app_label": "", "apps": Apps(), "db_table": table})
    model: Any = type("Row", (models.Model,), {**fields, "__module__": __name__})
    change = f"UPDATE {backend.quote(table)} SET {values} WHERE ".replace("%", "%%")

    def update_batch(batch: Rows) -> None:
        condition, params = batch.query.get_compiler(batch.db).compile(batch.query.where)
        backend.execute(change + condition, *params)

    rows = model._base_manager.using(connection.alias)
    fill(rows.extra(where=[where.replace("%", "%%")]), update_batch, on_commit=on_commit)  # noqa: S610


def _run(change: Callable[[Rows], object], batch: Rows) -> None:
    """Change a batch in a transaction. Those who have locked a row go first."""
    attempt = transaction.atomic(using=batch.db)(partial(change, batch))
    if timeouts := get_lock_timeouts(connections[batch.db]):
        timeouts.statement = f'"{batch.model._meta.db_table}"'
        timeouts.retry(partial(timeouts.limit, attempt))
    else:
        attempt()


def _get_keys(rows: Rows) -> QuerySet[Any, Any]:
    return rows.order_by("pk").values_list("pk", flat=True)


def _between(rows: Rows, after: Any, end: Any) -> Rows:
    """Return those of the rows that come after one key, up to another; ``None`` is no limit."""
    limits = {"pk__gt": after, "pk__lte": end}
    return rows.filter(**{limit: key for limit, key in limits.items() if key is not None})
