"""Names the receivers of ``post_migrate`` that are lost when a command fails.

A data migration may leave its work to a receiver that it connects. A command that fails
doesn't send the signal, and the next command doesn't repeat that migration.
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
    """Notes which migration of a command has connected which receiver."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        # Who has connected each receiver, by the signal's key for the receiver.
        self._origins: dict[object, str] = {}

    @contextmanager
    def watching(self, step: Step) -> Iterator[None]:
        """Note the receivers that the step in the block connects."""
        if step.migration_run is None:
            yield
            return
        known = get_receivers(post_migrate)
        try:
            yield
        except BaseException:
            # Only without transactional DDL is a migration resumed where it stopped.
            if not self.connection.features.can_rollback_ddl:
                origin = f"{step.migration}, unless the next command repeats that code"
                self._note(known, origin)
            raise
        self._note(known, str(step.migration))

    def _note(self, known: dict[object, object], origin: str) -> None:
        for key in get_receivers(post_migrate).keys() - known.keys():
            self._origins[key] = origin

    @contextmanager
    def naming_lost(self) -> Iterator[None]:
        """Add to any error of the block which receivers will never be called."""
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
    # A partial has no name of its own.
    function = getattr(receiver, "func", receiver)
    name = getattr(function, "__qualname__", type(function).__qualname__)
    return f"{function.__module__}.{name}"


def _diagnose(lost: list[str]) -> Diagnostic:
    explanation = (
        "This command stops before it sends the signal, and the next command won't "
        "connect these receivers again:"
    )
    return Diagnostic(
        Level.WARNING,
        "A migration has connected a receiver to post_migrate that hasn't run.",
        reason=Paragraph(explanation, items=tuple(lost)),
        advice="When the command has succeeded, do the work of each receiver by hand, "
        "or add a migration that connects the receiver again.",
    )
