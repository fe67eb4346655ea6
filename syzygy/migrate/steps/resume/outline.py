"""Number a migration's operations in the order they run.

Each database operation in a ``SeparateDatabaseAndState`` gets its own number.

At run time, a ``Strategy`` may replace an operation with any number of others, called
*pieces*. For example, an ``AddField`` may become an ``AddField`` plus an
``AlterField``. The next ``migrate`` may split the same operation differently. So
positions always refer to the operations in the migration file, and pieces are counted
separately.
"""

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from dataclasses import replace
from enum import Enum, auto
from functools import cached_property
from itertools import groupby
from typing import cast
from uuid import uuid4

from django.contrib.contenttypes.management import RenameContentType
from django.db.migrations import Migration, RunPython, RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.db.migrations.writer import MigrationWriter

from syzygy.migrate.steps.resume.progress import Place, Progress, make_digest
from syzygy.migrate.transitional.strategies.base import Strategy
from syzygy.operations import Backfill, ConvertFields, RevertConversion
from syzygy.utils import provenance


class Recovery(Enum):
    """How to treat an operation that finished before its migration was interrupted."""

    # Django's own SQL. Check the catalog to see whether its changes are still there.
    COMPARE = auto()
    # Don't run it again. It would be harmless to repeat, but no later operation needs
    # its results to be up to date.
    SKIP = auto()
    # Run it again. It's a backfill or conversion, which is safe to repeat, and the
    # application may have written more rows since the interruption.
    REPEAT = auto()
    # The project's own code. Only the user knows whether it needs to run again.
    ASK = auto()


def get_recovery(operation: Operation, *, is_backward: bool) -> Recovery:
    """Return how to treat an operation when resuming its interrupted migration.

    The operation must not contain nested operations.
    """
    if isinstance(operation, ConvertFields):
        if operation.run.is_verified:
            return Recovery.COMPARE
        precedes_drop = isinstance(operation, RevertConversion) == is_backward
        return Recovery.REPEAT if precedes_drop else Recovery.SKIP
    # Ask the user about operations whose methods come from an unknown package. Get the
    # methods from the class: while a migration runs, Syzygy replaces the instance's
    # methods with its own wrappers, which hide where the originals came from.
    operation_class = type(operation)
    methods = operation_class.database_forwards, operation_class.database_backwards
    if (
        not {provenance.get_package(method) for method in methods}
        <= provenance.KNOWN_PACKAGES
    ):
        return Recovery.ASK
    if isinstance(operation, Backfill) and not is_backward:
        return Recovery.REPEAT
    if isinstance(operation, RunPython):
        function = operation.reverse_code if is_backward else operation.code
        # If the function is a method of a Strategy, it isn't the project's code. Syzygy
        # added this RunPython itself, to fill a new column with default values.
        is_own = isinstance(getattr(function, "__self__", None), Strategy)
        return Recovery.SKIP if is_own or function is RunPython.noop else Recovery.ASK
    if isinstance(operation, (RunSQL, SeparateDatabaseAndState)):
        return Recovery.ASK
    return Recovery.COMPARE


class Outline:
    """The operations in a migration file, in the order they run.

    At run time, each operation may be replaced by any number of others, called its
    *pieces*. ``piece_counts`` gives the number of pieces for each operation, in file
    order. If ``piece_counts`` is ``None``, every operation runs as written.
    """

    def __init__(
        self,
        operations: Sequence[Operation],
        piece_counts: Sequence[int] | None = None,
        *,
        is_backward: bool,
    ) -> None:
        self.is_backward = is_backward
        self._written = operations
        listed = list(_list_operations(operations))
        if piece_counts is None:
            piece_counts = [1 for _ in listed]
        counted = list(zip(listed, piece_counts, strict=True))
        if is_backward:
            counted.reverse()
        self.operations: list[Operation] = []
        self._piece_counts: list[int] = []
        self._places: list[Place] = []
        for operation, count in counted:
            position = len(self.operations)
            self._places += [Place(position, piece) for piece in range(count)]
            # RenameContentType isn't in the migration file. Django inserts it after a
            # RenameModel just before migrating, so counting it would shift the later
            # positions. It shares the next operation's position instead, so a resumed
            # migration runs it again if it starts at that operation.
            if not isinstance(operation, RenameContentType):
                self.operations.append(operation)
                self._piece_counts.append(count)

    @cached_property
    def _fingerprints(self) -> list[str]:
        fingerprints = list(_make_fingerprints(self._written, []))
        if self.is_backward:
            fingerprints.reverse()
        # The extra item is for the position after the last operation.
        return [*fingerprints, ""]

    @cached_property
    def _digests(self) -> list[str]:
        """For each position, a digest of the operations before it."""
        digests = [""]
        for fingerprint in self._fingerprints[:-1]:
            digests.append(make_digest(digests[-1], fingerprint))
        return digests

    def has_finished_operations(self, progress: Progress) -> bool:
        """Return whether the operations that finished are unchanged in the file."""
        position = progress.place.position
        if position > len(self.operations):
            return False
        return self._digests[position] == progress.digest

    def has_current_operation(self, progress: Progress) -> bool:
        """Return whether the interrupted operation is unchanged in the file."""
        position = progress.place.position
        if position > len(self.operations):
            return False
        return self._fingerprints[position] == progress.fingerprint

    def is_edited(self, progress: Progress) -> bool:
        """Return whether an operation was edited after it ran, in whole or in part."""
        if progress.has_begun_operation and not self.has_current_operation(progress):
            return True
        return not self.has_finished_operations(progress)

    def move(self, progress: Progress, place: Place) -> Progress:
        """Return a copy of ``progress`` that points at ``place``.

        The operation counts, hashes and descriptions are updated to match the current
        version of the migration file.
        """
        piece_counts = [*self._piece_counts, 1]
        begun = self.operations[: place.position + 1]
        groups = groupby(str(operation.describe()) for operation in begun)
        return replace(
            progress,
            place=place,
            operation_count=len(self.operations),
            piece_count=piece_counts[place.position],
            digest=self._digests[place.position],
            fingerprint=self._fingerprints[place.position],
            descriptions=[(text, len(list(group))) for text, group in groups],
        )

    def replace_pieces(
        self, adapted: Migration, substitute: Callable[[Place, Operation], Operation]
    ) -> Migration:
        """Return a copy of a migration with its operations replaced by ``substitute``.

        ``adapted`` is the migration as it will actually run. Each of its operations,
        including nested ones, is replaced by ``substitute(place, operation)``, where
        ``place`` is the operation's position in this outline.
        """
        places = reversed(self._places) if self.is_backward else iter(self._places)

        def replace_nested(operation: Operation) -> Operation:
            separate = _as_separate(operation)
            if separate is None:
                return substitute(next(places), operation)
            nested = separate.database_operations
            separate = copy(separate)
            separate.database_operations = [replace_nested(inner) for inner in nested]
            return separate

        migration = copy(adapted)
        migration.operations = list(map(replace_nested, adapted.operations))
        return migration


def _as_separate(operation: Operation) -> SeparateDatabaseAndState | None:
    if provenance.only_runs_nested(operation):
        return cast("SeparateDatabaseAndState", operation)
    return None


def _list_operations(operations: Sequence[Operation]) -> Iterator[Operation]:
    for operation in operations:
        if separate := _as_separate(operation):
            yield from _list_operations(separate.database_operations)
        else:
            yield operation


def _make_fingerprints(
    operations: Sequence[Operation], state_operations: list[Operation]
) -> Iterator[str]:
    """Yield one digest per operation, to detect edits to the migration file.

    The ``state_operations`` of a ``SeparateDatabaseAndState`` get no digest of their
    own. They're included in the digest of the next operation.
    """
    for operation in operations:
        if separate := _as_separate(operation):
            nested = separate.database_operations
            yield from _make_fingerprints(nested, state_operations)
            state_operations += separate.state_operations
        elif not isinstance(operation, RenameContentType):
            yield make_digest(*map(_serialize, [*state_operations, operation]))
            state_operations.clear()


def _serialize(operation: Operation) -> str:
    """Serialize an operation's arguments the way ``makemigrations`` would."""
    if isinstance(operation, RunPython):
        # The functions may be lambdas, which can't be serialized, so only record which
        # of them are RunPython.noop. That's enough because the user is always asked
        # before any other function is skipped on resuming.
        functions = operation.code, operation.reverse_code
        are_noops = [function is RunPython.noop for function in functions]
        return f"{operation.describe()} {are_noops}"
    if provenance.is_custom(operation):
        # Use the constructor arguments, since a custom deconstruct() may not work.
        arguments = Operation.deconstruct(operation)
    else:
        arguments = operation.deconstruct()
    _, args, kwargs = arguments
    if any(isinstance(value, Iterator) for value in [*args, *kwargs.values()]):
        # Serializing an iterator would use it up before the operation gets to read it.
        # Treat it like an argument that can't be serialized, as below.
        return uuid4().hex
    try:
        text, _ = MigrationWriter.serialize(arguments)
    except ValueError:
        # Edits can't be detected without serializing the arguments. Return a random
        # value, so that the operation always counts as edited.
        return uuid4().hex
    return text
