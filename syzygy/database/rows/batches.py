"""Updates rows in batches, so that no client has to wait long for a row lock.

Each batch has its own transaction, so an interruption keeps the finished batches.

A batch never waits for a row while it holds others. That could be a deadlock, of which
the server may make the client the victim. So a batch that meets a locked row is rolled
back and halved, and only a batch of one row waits.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from django.core.management import CommandError
from django.db import DatabaseError, connections
from django.db.backends.utils import split_identifier
from django.db.models import Model, QuerySet
from django.db.models.sql.where import WhereNode

from syzygy.database.backends import errors, get_backend
from syzygy.database.backends.replicas import poll_pause
from syzygy.database.backends.timeouts import LockTimeouts, get_lock_timeouts
from syzygy.database.rows.fields import Rows, get_field
from syzygy.database.rows.verification import format_key
from syzygy.diagnostics import make_error
from syzygy.utils.output import format_duration, show_progress

# The seconds that a batch should take. A client may have to wait that long for one of
# the rows in the batch.
BATCH_SECONDS = 0.1
# The time of a round trip doesn't shrink with a batch, so a batch has a minimum size.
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


class PartialBatch(NamedTuple):
    """The result of a batch that stops early: the keys that are done, in order."""

    keys: list[object]


@dataclass
class _BatchSize:
    """The number of rows in the next batch."""

    rows: int
    minimum: int

    def adapt(self, last_rows: int, seconds: float) -> None:
        """Move toward ``BATCH_SECONDS``, given the size and time of the last batch."""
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
            elapsed = time.monotonic() - self.started
            # More rows than were counted may be done, if clients have written since.
            remaining_rows = max(0, self.total - self.done)
            seconds = elapsed * remaining_rows / self.done
            text += f", {format_duration(seconds)} left"
        if pause:
            text += f"; pausing for {pause:g} seconds"
        return text


class _RowIsLocked(Exception):
    """A batch was rolled back, because it would have had to wait for a client."""


class _UnindexedConditions(WhereNode):
    """Conditions for which the server uses neither an index nor statistics."""

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        sql, params = super().as_sql(compiler, connection)
        return f"CASE WHEN {sql} THEN TRUE ELSE FALSE END", params


def without_indexes(rows: Rows) -> Rows:
    """Return the same rows, which the server then finds by the keys of a batch alone.

    The statistics of a column that is being backfilled are missing or wrong. If the
    server expects few NULLs, it reads all of them from the column's index, each time.
    """
    rows = rows.all()
    unindexed = _UnindexedConditions()
    where = WhereNode([unindexed])
    for condition in rows.query.where.children:
        leaves = WhereNode([condition]).leaves()
        if any(getattr(leaf, "contains_subquery", False) for leaf in leaves):
            # Inside CASE, a subquery can't become a join, and may read its whole table.
            where.children.append(condition)
        else:
            unindexed.children.append(condition)
    rows.query.where = where
    return rows


def count_rows(rows: Rows) -> int:
    """Return the number of rows, however long that takes."""
    with get_backend(connections[rows.db]).rows.reading_all_rows():
        return rows.count()


def has_rows(rows: Rows) -> bool:
    """Return whether there is any row, however long that takes."""
    with get_backend(connections[rows.db]).rows.reading_all_rows():
        return rows.exists()


def run_in_batches(  # noqa: PLR0913 - all but the first two are optional
    rows: Rows,
    process: Callable[[Rows], object],
    *,
    minimum_size: int | None = None,
    before_batch: Callable[[], None] = lambda: None,
    on_commit: Callable[[int], None] = lambda count: None,
    within: KeyRange = ALL_KEYS,
    locks_rows: bool = True,
) -> None:
    """Call ``process`` with each batch of ``rows``, in the order of their primary keys.

    A batch has as many rows as are processed in ``BATCH_SECONDS``, but at least
    ``minimum_size``, which defaults to ``SMALLEST_BATCH``. If ``process`` returns a
    :class:`PartialBatch`, the next batch begins after its keys. ``on_commit`` is called
    with the number of rows that each batch has done. Only the rows with keys ``within``
    the range are used. Clear ``locks_rows`` if ``process`` only reads. ``before_batch``
    may raise an error to stop the work.

    Raises ``CommandError`` with the first row that the database rejects, or if a client
    keeps a row locked for too long.
    """
    total = count_rows(_between(rows, within.after, within.last))
    if not total:
        return
    rows = _between(without_indexes(rows), within.after, within.last)
    connection = connections[rows.db]
    get_backend(connection).rows.prepare_backfill()

    table = get_db_table(rows).strip('"`')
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
        before_batch()
        pause = poll_pause(connection)
        show_progress(progress.describe(pause), progress.done / total)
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
        batch_end = stretch_end if len(keys) < size.rows else keys[-1]

        batch_started = time.perf_counter()
        batch = _between(rows, position, batch_end)
        try:
            result = _process_batch(process, batch, keys, locks_rows=locks_rows)
        except _RowIsLocked:
            size.halve(len(keys))
            continue
        except DatabaseError as error:
            if connection.needs_rollback or not errors.is_caused_by_rows(error):
                raise
            _raise_for_single_row(error, table, keys)
            size.bisect(len(keys))
            continue
        if isinstance(result, PartialBatch):
            keys = result.keys
            batch_end = keys[-1]
        on_commit(len(keys))
        position = batch_end
        progress.done += len(keys)
        size.adapt(len(keys), time.perf_counter() - batch_started)


def _raise_for_single_row(
    error: DatabaseError, table: str, keys: Sequence[object]
) -> None:
    """Name the row that the database has rejected, if its batch has no other."""
    if len(keys) == 1:
        key = format_key(keys[0])
        headline = f"Row {key} of {table} can't be changed: {error}"
        raise make_error("rejected-row", headline) from error


def is_about_rejected_row(error: CommandError | DatabaseError) -> bool:
    """Return whether the database has rejected a row, in a batch or a statement."""
    cause = error.__cause__ if isinstance(error, CommandError) else error
    return isinstance(cause, DatabaseError) and errors.is_caused_by_rows(cause)


def get_db_table(rows: Rows) -> str:
    """Return the ``db_table`` of the model of some rows."""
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


def _process_batch(
    process: Callable[[Rows], object],
    batch: Rows,
    keys: Sequence[object],
    *,
    locks_rows: bool,
) -> object:
    """Return the result of ``process`` for a batch, or raise :class:`_RowIsLocked`."""
    # An enclosing transaction keeps its locks, so a smaller batch wouldn't help.
    if not locks_rows or connections[batch.db].in_atomic_block:
        return _run_with_lock_timeout(batch, partial(process, batch))
    if len(keys) == 1:
        process_row = partial(_process_row, process, batch, keys[0])
        return _run_with_lock_timeout(batch, process_row)
    return _process_without_waiting(process, batch)


def _process_without_waiting(process: Callable[[Rows], object], batch: Rows) -> object:
    """Process a batch in a transaction, or raise :class:`_RowIsLocked`."""
    backend = get_backend(connections[batch.db])
    try:
        with backend.rows.refusing_row_waits():
            if backend.features.always_waits_for_rows:
                # Lock the rows with NOWAIT, and let no later statement come across
                # other rows, as it might in a range or in another index.
                keys = _lock_keys(select_for_update(batch))
                if not keys:
                    return None
                batch = _get_all_rows(batch).filter(pk__in=keys)
            return process(batch)
    except DatabaseError as error:
        if errors.get_code(error) in errors.LOCK_NOT_GRANTED:
            raise _RowIsLocked from error
        raise


def _process_row(process: Callable[[Rows], object], rows: Rows, key: object) -> object:
    """Wait for the lock of a row, and process it if it is still one of ``rows``."""
    row = _get_all_rows(rows).filter(pk=key)
    _lock_keys(select_for_update(row, waits=True))
    return process(rows.filter(pk=key))


def _lock_keys(locking_rows: Rows) -> list[object]:
    """Run a query from :func:`select_for_update`, and return the primary keys."""
    # Django can't lock rows whose first column is a composite key.
    first_field = locking_rows.model._meta.pk_fields[0]
    results = locking_rows.values_list(first_field.attname, "pk")
    return [key for _, key in results]


def _run_with_lock_timeout(batch: Rows, run: Callable[[], object]) -> object:
    """Call ``run`` in a transaction, and again after each lock timeout."""
    connection = connections[batch.db]
    backend = get_backend(connection)
    timeouts = get_lock_timeouts(connection) or LockTimeouts(backend)
    # After a lock timeout, the blocking session is found by the name of the table.
    table = get_db_table(batch)
    timeouts.statement = f'"{table}"'

    def attempt() -> object:
        with backend.rows.read_committed():
            return timeouts.limit(run)

    if connection.in_atomic_block:
        # A retry would keep the locks of the enclosing transaction.
        return attempt()
    return timeouts.retry(attempt)


def select_for_update(batch: Rows, name: str = "", *, waits: bool = False) -> Rows:
    """Return a query that locks the rows of a batch as an UPDATE does.

    On PostgreSQL, rows that refer to the locked rows can still be inserted. If the
    field ``name`` is in the table of a parent model, the parent's rows are locked too.
    Unless it ``waits``, the query has NOWAIT on a server that would otherwise wait.
    """
    connection = connections[batch.db]
    features = connection.features
    tables = []
    # The OF clause doesn't accept a table name with a schema.
    schema, _ = split_identifier(get_db_table(batch))
    if features.has_select_for_update_of and not schema:
        tables.append("self")
        if name:
            owner = get_field(batch.model, name).model
            links = batch.model._meta.get_path_to_parent(owner)
            parent = "__".join(link.join_field.name for link in links)
            if parent:
                tables.append(parent)
    return batch.select_for_update(
        nowait=get_backend(connection).features.always_waits_for_rows and not waits,
        no_key=features.has_select_for_no_key_update,
        of=tuple(tables),
    )
