"""Explain why two migrations can't be deployed together."""

from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.exceptions import StageError


def lost_constraint_error(adding: Migration, removing: Migration) -> StageError:
    """Return the error for a unique constraint that a later operation may drop."""
    reason = (
        f"{adding} adds a unique constraint before the rollout. After the rollout, "
        f"{removing} removes db_index from the same column, and Django may drop the "
        "constraint along with the index."
    )
    return StageError(adding, reason, f"Deploy {removing} in an earlier release.")


def lifted_restriction_error(
    earlier: Migration, restricting: Operation, later: Migration, lifting: Operation
) -> StageError:
    """Return the error for a restriction that the same deployment lifts again."""
    reason = (
        f"{later} ({lifting.describe()}) lifts a restriction that {earlier} "
        f"({restricting.describe()}) adds.",
        "Both releases may write rows that violate this restriction.",
    )
    fix = (
        f"Deploy {earlier} in an earlier release than {later}.",
        "Or, if they haven't been applied to any database yet, delete both, along "
        "with any migrations that depend on them, and rerun makemigrations. Save any "
        "handwritten code first.",
    )
    return StageError(later, reason, fix)
