"""Extend Django's ``optimizemigration`` to preserve the migration's stage."""

from typing import Any

from django.core.management.commands import optimizemigration
from django.db.migrations import Migration

from syzygy.autodetector.rewriting import StageWriter, refuse_optimization
from syzygy.management.base import DropInCommand
from syzygy.utils import internals


class Command(DropInCommand, optimizemigration.Command):
    """Extends Django's ``optimizemigration`` to preserve a migration's declared stage.

    It refuses to rewrite a file if that would lose anything else Syzygy relies on, such
    as an ignore comment.
    """

    def handle(self, *args: Any, **options: Any) -> None:
        """Rewrite the migration with its operations optimized.

        Exit with status 3 if that would lose something, such as an ignore comment.
        """
        self._original: Migration | None = None
        with internals.using_writer(optimizemigration, self._make_writer):
            super().handle(*args, **options)

    def _make_writer(self, migration: Migration) -> StageWriter:
        if self._original is None:
            # Django has already optimized this instance's operations, but the class
            # still has the originals, so create a fresh instance to compare against.
            self._original = type(migration)(migration.name, migration.app_label)
            refuse_optimization(self._original, migration)
        else:
            # If the migration uses functions defined in its own file, as with
            # RunPython, Django can't rewrite it in place. It calls this method again
            # with a new "_optimized" migration that has no "stage" or "atomic".
            migration.stage = getattr(self._original, "stage", None)  # type: ignore[attr-defined]
            migration.atomic = self._original.atomic  # type: ignore[misc]
        return StageWriter(migration)
