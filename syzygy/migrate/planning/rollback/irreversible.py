"""Find irreversible operations that would stop a rollback from finishing."""

from typing import NamedTuple

from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.analysis.naming import name_operation
from syzygy.diagnostics import Prose
from syzygy.migrate.planning.rollback.backwards import (
    find_irreversible_operations,
    is_only_recorded,
)
from syzygy.migrate.planning.selection import Selection


class Irreversible(NamedTuple):
    """An irreversible operation and the migration it's in."""

    migration: Migration
    operation: Operation

    def __str__(self) -> str:
        """Return a sentence saying that the operation is irreversible."""
        return f"{self.migration}: {name_operation(self.operation)} is irreversible."


def find_irreversible(selection: Selection) -> list[Irreversible]:
    """Return the irreversible operations in either stage of a rollback."""
    if not selection.schedule.is_backward:
        return []
    return [
        Irreversible(migration, operation)
        for migration in selection.schedule.selected
        if not is_only_recorded(selection, migration)
        for operation in find_irreversible_operations(migration)
    ]


def advise_on_irreversible(selection: Selection) -> Prose:
    """Return advice on getting a rollback past its irreversible operations."""
    advice = (
        "To leave an irreversible operation's changes in place, give it "
        "reverse_code=migrations.RunPython.noop or reverse_sql=migrations.RunSQL.noop."
    )
    if selection.rollback:
        return advice, (
            "If you can't edit the migration, you can leave all of it in place, "
            "including its schema changes, but the old release or the next deployment "
            "may then fail. To accept that risk, add --fake."
        )
    return advice
