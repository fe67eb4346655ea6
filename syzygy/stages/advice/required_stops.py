"""Messages for when ``migrate --pre-deploy`` can't run a ``RequiredStop``.

``classifier.py`` detects a stop that would be postponed by its own file, and
``schedule.py`` detects one that depends on a postponed migration. These messages must
never suggest a way to bypass the stop: running a plain ``migrate`` from the blocked
release would lose data written by the old one.
"""

from django.db.migrations import Migration

from syzygy.analysis.operation_info import analyze_migration
from syzygy.exceptions import AmbiguousPlan
from syzygy.stages.rules.verdicts import AMBIGUOUS, Trait, Verdict, unsafe

DEPLOY_IN_TURN = (
    "First deploy the earlier commit, which is the last one without the stop. Run "
    '"migrate --pre-deploy" before its rollout, and "migrate" after it. Then deploy '
    "this release."
)


def has_stop(migration: Migration) -> bool:
    """Return whether a migration contains a ``RequiredStop``."""
    return any(info.is_stop for info in analyze_migration(migration))


def refuse_postponed_stop(migration: Migration) -> Verdict:
    """Return the verdict on a migration whose stop can't run before the rollout."""
    reason = "A RequiredStop runs before the rollout, but its file would postpone it."
    fix = "Give the stop a file of its own, and declare no stage for that file."
    if migration.replaces:
        fix = DEPLOY_IN_TURN
    return unsafe(AMBIGUOUS, reason, fix, traits=Trait.FIXED_IN_FILE)


def make_stop_error(
    stop: Migration, awaited: Migration, *, is_backward: bool
) -> AmbiguousPlan:
    """Return the error for running a stop and its post-deploy dependency together."""
    if is_backward:
        reason = (
            f"{stop} is a required stop, so it can't be reverted with {awaited}. "
            "Nothing was undone."
        )
        fix = (
            "Roll back one release at a time, each with both commands.",
            "If one rollout has applied both migrations, stop the new release, and "
            "omit --pre-deploy.",
        )
        return AmbiguousPlan(stop, reason, fix)
    reason = (
        f"{stop} is a required stop, so the previous release has to be completely "
        f"deployed first. It waits for the post-deploy migration {awaited}, which "
        "isn't applied."
    )
    return AmbiguousPlan(stop, reason, DEPLOY_IN_TURN)
