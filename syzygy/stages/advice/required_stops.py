"""Messages for when ``migrate --pre-deploy`` can't run a ``RequiredStop``.

A ``RequiredStop`` operation (a "stop") keeps a new release from going out until the
previous one is fully deployed. ``classifier.py`` detects a stop that would be postponed
by its own file, and ``schedule.py`` detects one that depends on a postponed migration.

These messages must never suggest a way to bypass the stop. A plain ``migrate`` ignores
stops, but running it from the new release would lose data written by the old one.
"""

from django.db.migrations import Migration

from syzygy.analysis.operation_info import analyze_migration
from syzygy.exceptions import StageError
from syzygy.stages.rules.verdicts import AMBIGUOUS, Trait, Verdict, unsafe

DEPLOY_IN_TURN = (
    'First deploy the last commit without the stop, running "migrate --pre-deploy" '
    'before its rollout and "migrate" after it. Then deploy this release.'
)


def has_stop(migration: Migration) -> bool:
    """Return whether a migration contains a ``RequiredStop``."""
    return any(info.is_stop for info in analyze_migration(migration))


def refuse_postponed_stop(migration: Migration) -> Verdict:
    """Return the verdict on a migration whose stop can't run before the rollout."""
    reason = "A RequiredStop must run before the rollout, but this file postpones it."
    fix = "Move the stop to its own migration, and don't declare a stage for it."
    if migration.replaces:
        fix = DEPLOY_IN_TURN
    return unsafe(AMBIGUOUS, reason, fix, traits=Trait.FIXED_IN_FILE)


def make_stop_error(
    stop: Migration, awaited: Migration, *, is_backward: bool
) -> StageError:
    """Return the error for a ``RequiredStop`` with a pending post-deploy dependency.

    ``stop`` is the migration that contains the ``RequiredStop``, and ``awaited`` is the
    dependency. In a rollback, the error is about unapplying the two together.
    """
    if is_backward:
        reason = (
            f"{stop} is a required stop, so it can't be unapplied together with "
            f"{awaited}. Nothing was unapplied."
        )
        fix = (
            "Roll back one release at a time, running both commands for each.",
            "If both migrations were applied in the same deployment, stop the new "
            "release and leave out --pre-deploy.",
        )
        return StageError(stop, reason, fix)
    reason = (
        f"{stop} is a required stop, so the previous release has to be fully deployed "
        f"first. It's waiting for the post-deploy migration {awaited}, which hasn't "
        "been applied."
    )
    return StageError(stop, reason, DEPLOY_IN_TURN)
