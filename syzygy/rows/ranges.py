"""A ``Backfill`` that is divided into ranges of keys for workers, and its entry in the journal."""

import json
import math
from dataclasses import dataclass
from enum import Enum
from typing import Any, Self

from django.core.management import CommandError
from django.core.serializers.json import DjangoJSONEncoder

from syzygy.journal import (
    ChangeKey,
    ChangeStatus,
    Journal,
    Kind,
    MigrationKey,
    TemporaryChange,
)
from syzygy.rows import batches
from syzygy.rows.batches import KeyRange, Rows

# Each range is a task, has a lock, and loads all migrations. More of them wouldn't be
# faster.
MAX_RANGES = 200


class RangeStatus(Enum):
    """How far a range has come. One stays ``STARTED`` if its worker is killed."""

    QUEUED = "queued"
    STARTED = "started"
    FAILED = "failed"
    DONE = "done"


@dataclass(frozen=True)
class EnqueuedBackfill:
    """The entry of an enqueued ``Backfill``, as it was when it was read."""

    row: TemporaryChange

    @classmethod
    def create(  # noqa: PLR0913, PLR0917
        cls,
        journal: Journal,
        owner: MigrationKey,
        position: int,
        code: str,
        rows: Rows,
        name: str,
    ) -> Self:
        """Divide the ``rows`` for a backfill of the field ``name``, and record the ranges."""
        bounds = _find_bounds(rows)
        definition = {
            "position": position,
            "code": code,
            "bounds": bounds,
            "ranges": [RangeStatus.QUEUED.value] * (len(bounds) + 1),
        }
        options = rows.model._meta
        key = ChangeKey(
            Kind.ENQUEUED_BACKFILL, options.db_table, options.get_field(name).column
        )
        return cls(
            journal.add_change(
                TemporaryChange(key, owner, definition, ChangeStatus.DONE)
            )
        )

    @property
    def position(self) -> int:
        """The index of the operation in its migration."""
        return int(self.row.definition["position"])

    @property
    def code(self) -> str:
        """The digest of the code that it was enqueued with."""
        return str(self.row.definition["code"])

    @property
    def ranges(self) -> list[KeyRange]:
        """The ranges in order. The first and the last are open, so that each key is in one."""
        bounds = self.row.definition["bounds"]
        return list(map(KeyRange, [None, *bounds], [*bounds, None]))

    @property
    def statuses(self) -> list[RangeStatus]:
        """The status of each range."""
        return list(map(RangeStatus, self.row.definition["ranges"]))

    @property
    def unfinished(self) -> list[int]:
        """The indexes of the ranges that aren't done."""
        return [
            n
            for n, status in enumerate(self.statuses)
            if status is not RangeStatus.DONE
        ]

    def count(self) -> dict[str, int]:
        """Return the number of ranges with each status."""
        return {status.value: self.statuses.count(status) for status in RangeStatus}

    def describe(self) -> str:
        """Return the progress, such as "3 of 8 ranges done, 1 failed"."""
        counts = self.count()
        progress = f"{counts['done']} of {len(self.statuses)} ranges done"
        for status in ("started", "failed"):
            if counts[status]:
                progress += f", {counts[status]} {status}"
        return progress

    def get_lock_name(self, index: int) -> str:
        """Return the name of the work lock of a range."""
        _, table, column = self.row.key
        return f"range {index + 1} of {table}.{column}"

    def set_status(self, journal: Journal, index: int, status: RangeStatus) -> None:
        """Record the status of a range, unless the entry was deleted. Other workers do the same."""

        def change(definition: dict[str, Any]) -> None:
            definition["ranges"][index] = status.value

        journal.update_definition(self.row, change)


def find_enqueued(journal: Journal) -> list[EnqueuedBackfill]:
    """Return the entries of all enqueued backfills."""
    rows = journal.get_changes()
    return [
        EnqueuedBackfill(row) for row in rows if row.key.kind is Kind.ENQUEUED_BACKFILL
    ]


def find_entry(
    journal: Journal, owner: MigrationKey, position: int
) -> EnqueuedBackfill | None:
    """Return the entry for the operation at a position in a migration, if it is enqueued."""
    for entry in find_enqueued(journal):
        if (entry.row.owner, entry.position) == (owner, position):
            return entry
    return None


def _find_bounds(rows: Rows) -> list[Any]:
    """Return the last key of each range but the last one, as JSON has it."""
    total = rows.count()
    size = max(batches.SMALLEST_BATCH, math.ceil(total / MAX_RANGES))
    bounds: list[Any] = []
    for _ in range(math.ceil(total / size) - 1):
        remaining = rows.filter(pk__gt=bounds[-1]) if bounds else rows
        bounds += remaining.order_by("pk").values_list("pk", flat=True)[size - 1 : size]
    try:
        return list(json.loads(json.dumps(bounds, cls=DjangoJSONEncoder)))
    except TypeError as error:
        raise CommandError(
            f"A task can't carry the primary keys of {rows.model._meta.db_table}: {error}. "
            'Run "backfill" without --enqueue.'
        ) from error
