"""Warn about ``post_migrate`` receivers that never run because ``migrate`` failed.

A data migration may defer its work by connecting a ``post_migrate`` receiver. If the
command then fails, the signal isn't sent. The next ``migrate`` won't connect the
receiver again, since that migration has already been applied.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.signals import post_migrate

from syzygy.diagnostics import Diagnostic, Level, Paragraph
from syzygy.diagnostics.errors import DiagnosedNote
from syzygy.migrate.steps.step import Step
from syzygy.utils.internals import get_receivers


class ReceiverWatcher:
    """Tracks the ``post_migrate`` receivers that each migration connects."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        # Maps each receiver's lookup key to the migration that connected it.
        self._origins: dict[object, str] = {}

    @contextmanager
    def watching(self, step: Step) -> Iterator[None]:
        """Record any receivers that are connected while ``step`` runs."""
        if step.migration_run is None:
            yield
            return
        known = get_receivers(post_migrate)
        try:
            yield
        except BaseException:
            # With transactional DDL, the next run repeats a failed migration from the
            # start, which connects its receivers again. Without it, the next run
            # resumes where the migration stopped and may skip the code that connects
            # them, so record them as possibly lost.
            if not self.connection.features.can_rollback_ddl:
                origin = f"{step.migration}, unless the next run repeats that code"
                self._note(known, origin)
            raise
        self._note(known, str(step.migration))

    def _note(self, known: dict[object, object], origin: str) -> None:
        for key in get_receivers(post_migrate).keys() - known.keys():
            self._origins[key] = origin

    @contextmanager
    def naming_lost(self) -> Iterator[None]:
        """If the block raises, add a note listing the receivers that will never run."""
        try:
            yield
        except BaseException as error:
            lost = [
                f"{_get_name(receiver)}, from {self._origins[key]}"
                for key, receiver in get_receivers(post_migrate).items()
                if key in self._origins
            ]
            if lost:
                error.add_note(DiagnosedNote.of(_diagnose(lost)))
            raise


def _get_name(receiver: object) -> str:
    # A functools.partial has no name, so use the function it wraps.
    function = getattr(receiver, "func", receiver)
    name = getattr(function, "__qualname__", type(function).__qualname__)
    return f"{function.__module__}.{name}"


def _diagnose(lost: list[str]) -> Diagnostic:
    explanation = (
        "This command stopped before sending the signal, and the next run won't "
        "reconnect these receivers:"
    )
    return Diagnostic(
        Level.WARNING,
        "A migration connected a post_migrate receiver that never ran.",
        reason=Paragraph(explanation, items=tuple(lost)),
        advice="Once the command succeeds, do each receiver's work by hand or add a "
        "migration that connects it again.",
    )
