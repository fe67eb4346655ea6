"""Finds the operations that keep a rollback from being finished."""

from syzygy.analysis.naming import name_operation
from syzygy.diagnostics import Prose
from syzygy.migrate.planning.backwards import is_only_recorded
from syzygy.migrate.planning.selection import Selection


def find_irreversible(selection: Selection) -> list[str]:
    """Return a sentence for each irreversible operation, in either stage."""
    if not selection.schedule.is_backward:
        return []
    return [
        f"{migration}: {name_operation(operation)} is irreversible."
        for migration in selection.schedule.selected
        if not is_only_recorded(selection, migration)
        for operation in migration.operations
        if not operation.reversible
    ]


def advise_on_irreversible(selection: Selection) -> Prose:
    """Return how to get a rollback past its irreversible operations."""
    advice = (
        "To keep the effect of such an operation, give it "
        "reverse_code=migrations.RunPython.noop or reverse_sql=migrations.RunSQL.noop."
    )
    if selection.undo:
        return advice, (
            "If you can't edit it, you can leave all of this migration in place, even "
            "its schema changes. The old release or the next deployment may then fail. "
            "To accept that, add --fake."
        )
    return advice
