"""Divides a ``Backfill`` into ranges of keys for workers, and records their status."""

import json
import math
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Self

from django.core.management import CommandError
from django.core.serializers.json import DjangoJSONEncoder

from syzygy.journal.records import Entry, EntryKey, EntryStatus, Kind, RangeStatus
from syzygy.journal.tables import Journal
from syzygy.rows import batches
from syzygy.rows.batches import KeyRange
from syzygy.rows.fields import Rows, get_column, get_field
from syzygy.stages.graph import MigrationKey

# Each range is a task, has a lock, and loads all migrations. More ranges wouldn't be
# faster.
MAX_RANGES = 200


@dataclass(frozen=True)
class EnqueuedBackfill:
    """A snapshot of the journal's entry for an enqueued ``Backfill``."""

    entry: Entry

    @classmethod
    def create(  # noqa: PLR0913
        cls,
        journal: Journal,
        *,
        owner: MigrationKey,
        position: int,
        digest: str,
        rows: Rows,
        field_name: str,
    ) -> Self:
        """Divide the ``rows`` of a backfill into ranges, and add the entry.

        Raises ``CommandError`` if the primary keys can't be serialized as JSON.
        """
        bounds = _find_bounds(rows)
        range_count = len(bounds) + 1
        definition = {
            "position": position,
            "code": digest,
            "bounds": bounds,
            "ranges": [RangeStatus.QUEUED.value] * range_count,
        }
        field = get_field(rows.model, field_name)
        key = EntryKey(
            kind=Kind.ENQUEUED_BACKFILL,
            table=rows.model._meta.db_table,
            column=get_column(field),
        )
        entry = Entry(key, owner, definition, status=EntryStatus.DONE)
        return cls(journal.add_entry(entry))

    @property
    def position(self) -> int:
        """The index of the operation in its migration."""
        return int(self.entry.definition["position"])

    @property
    def digest(self) -> str:
        """The digest of the code with which the backfill was enqueued."""
        return str(self.entry.definition["code"])

    @property
    def ranges(self) -> list[KeyRange]:
        """The ranges in order. The first and the last are open, to cover every key."""
        bounds = self.entry.definition["bounds"]
        limits = [None, *bounds, None]
        return [KeyRange(after, last) for after, last in pairwise(limits)]

    @property
    def statuses(self) -> list[RangeStatus]:
        """The status of each range."""
        return [RangeStatus(value) for value in self.entry.definition["ranges"]]

    @property
    def unfinished(self) -> list[int]:
        """The indexes of the ranges that aren't done."""
        return [
            index
            for index, status in enumerate(self.statuses)
            if status is not RangeStatus.DONE
        ]

    def count(self) -> dict[str, int]:
        """Return the number of ranges with each status."""
        statuses = self.statuses
        return {status.value: statuses.count(status) for status in RangeStatus}

    def describe(self) -> str:
        """Return the progress, such as "3 of 8 ranges done, 1 failed"."""
        statuses = self.statuses
        done = statuses.count(RangeStatus.DONE)
        progress = f"{done} of {len(statuses)} ranges done"
        for status in (RangeStatus.STARTED, RangeStatus.FAILED):
            count = statuses.count(status)
            if count:
                progress += f", {count} {status.value}"
        return progress

    def get_lock_name(self, index: int) -> str:
        """Return the name of the work lock of a range."""
        key = self.entry.key
        return f"range {index + 1} of {key.table}.{key.column}"

    def set_status(self, journal: Journal, index: int, status: RangeStatus) -> None:
        """Record the status of a range, unless the entry was deleted.

        Other workers may record the status of their ranges at the same time.
        """

        def update(definition: dict[str, Any]) -> None:
            definition["ranges"][index] = status.value

        journal.update_definition(self.entry, update)


def find_enqueued(journal: Journal) -> list[EnqueuedBackfill]:
    """Return all enqueued backfills."""
    return [
        EnqueuedBackfill(entry)
        for entry in journal.get_entries()
        if entry.key.kind is Kind.ENQUEUED_BACKFILL
    ]


def find_enqueued_backfill(
    journal: Journal, owner: MigrationKey, position: int
) -> EnqueuedBackfill | None:
    """Return a migration's backfill, or ``None`` if it isn't enqueued.

    ``position`` is the index of the operation in the migration ``owner``.
    """
    for enqueued in find_enqueued(journal):
        if enqueued.entry.owner == owner and enqueued.position == position:
            return enqueued
    return None


def _find_bounds(rows: Rows) -> list[object]:
    """Return the keys at which one range ends and the next begins, as JSON values."""
    total = rows.count()
    range_size = math.ceil(total / MAX_RANGES)
    range_size = max(range_size, batches.SMALLEST_BATCH)
    range_count = math.ceil(total / range_size)
    bounds: list[object] = []
    for _ in range(range_count - 1):
        remaining_rows = rows
        if bounds:
            remaining_rows = rows.filter(pk__gt=bounds[-1])
        bound = batches.find_nth_key(remaining_rows, range_size)
        # Clients may have deleted rows since the count.
        if bound is not None:
            bounds.append(bound)
    return _to_json_values(bounds, table=rows.model._meta.db_table)


def _to_json_values(keys: list[object], table: str) -> list[object]:
    """Return primary keys as a task receives them, such as a UUID as a string."""
    try:
        serialized = json.dumps(keys, cls=DjangoJSONEncoder)
    except TypeError as error:
        raise CommandError(
            f"A task can't carry the primary keys of {table}: {error}. "
            'Run "backfill" without --enqueue.'
        ) from error
    return list(json.loads(serialized))
