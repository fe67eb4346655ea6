"""Numbers the operations of a migration in the order in which they run.

The database operations of a ``SeparateDatabaseAndState`` count one by one. A strategy
may replace an operation with several *parts*, or with none, and may decide otherwise
in the next command. So positions are those of the file, and parts are counted apart.
"""

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from functools import cached_property
from typing import NamedTuple, cast

from django.db.migrations import Migration, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation

from syzygy.steps.resume.fingerprints import get_fingerprint, make_digest
from syzygy.steps.resume.progress import Progress
from syzygy.utils import code


class Place(NamedTuple):
    """Where an operation of an adapted migration comes from."""

    position: int
    part: int


class Outline:
    """The operations of a migration's file, in the order in which they run.

    ``part_counts`` has the number of parts of each operation, in the order of the file.
    If it is ``None``, each operation runs as it is written.
    """

    def __init__(
        self,
        migration: Migration,
        part_counts: Sequence[int] | None = None,
        *,
        is_backward: bool,
    ) -> None:
        self.migration = migration
        self.is_backward = is_backward
        self.operations = list(_list_operations(migration.operations))
        if part_counts is None:
            part_counts = [1 for _ in self.operations]
        self.part_counts = list(part_counts)
        if is_backward:
            self.operations.reverse()
            self.part_counts.reverse()

    @cached_property
    def fingerprints(self) -> list[str]:
        """The fingerprint of each operation."""
        fingerprints = list(self._make_fingerprints(self.migration.operations, []))
        if self.is_backward:
            fingerprints.reverse()
        return fingerprints

    def _make_fingerprints(
        self, operations: Sequence[Operation], state_operations: list[Operation]
    ) -> Iterator[str]:
        """Yield fingerprints. Each includes the ``state_operations`` just before it."""
        for operation in operations:
            if separate := _as_separate(operation):
                nested = separate.database_operations
                yield from self._make_fingerprints(nested, state_operations)
                state_operations += separate.state_operations
            else:
                fingerprint = get_fingerprint(operation, is_backward=self.is_backward)
                yield make_digest(state_operations, fingerprint)
                state_operations.clear()

    @cached_property
    def digests(self) -> list[str]:
        """For each position, a digest of the operations before it."""
        digests = [""]
        for fingerprint in self.fingerprints:
            digests.append(make_digest(digests[-1], fingerprint))
        return digests

    def has_finished_operations(self, progress: Progress) -> bool:
        """Return whether the file still has the operations that have finished."""
        if progress.position > len(self.operations):
            return False
        return self.digests[progress.position] == progress.digest

    def has_current_operation(self, progress: Progress) -> bool:
        """Return whether the file still has the operation that was interrupted."""
        if progress.position >= len(self.operations):
            return False
        return self.fingerprints[progress.position] == progress.current.fingerprint

    def is_unchanged(self, progress: Progress) -> bool:
        """Return whether the file still has all operations that have begun."""
        if progress.current.fingerprint and not self.has_current_operation(progress):
            return False
        return self.has_finished_operations(progress)

    def finish_part(self, progress: Progress) -> Progress:
        """Return the progress after the current part of the current operation."""
        if progress.current.part + 1 < self.part_counts[progress.position]:
            return progress.at_next_part()
        position = progress.position + 1
        return progress.at_operation(position, self.digests[position])

    def replace_parts(
        self, adapted: Migration, replace: Callable[[Place, Operation], Operation]
    ) -> Migration:
        """Return a copy of the adapted migration, with a replacement for each part."""
        places = [
            Place(position, part)
            for position, count in enumerate(self.part_counts)
            for part in range(count)
        ]
        if self.is_backward:
            places.reverse()
        remaining_places = iter(places)

        def replace_nested(operation: Operation) -> Operation:
            separate = _as_separate(operation)
            if separate is None:
                return replace(next(remaining_places), operation)
            nested = separate.database_operations
            separate = copy(separate)
            separate.database_operations = [replace_nested(inner) for inner in nested]
            return separate

        migration = copy(adapted)
        migration.operations = list(map(replace_nested, adapted.operations))
        return migration


def _as_separate(operation: Operation) -> SeparateDatabaseAndState | None:
    if code.only_runs_nested(operation):
        return cast("SeparateDatabaseAndState", operation)
    return None


def _list_operations(operations: Sequence[Operation]) -> Iterator[Operation]:
    for operation in operations:
        if separate := _as_separate(operation):
            yield from _list_operations(separate.database_operations)
        else:
            yield operation
