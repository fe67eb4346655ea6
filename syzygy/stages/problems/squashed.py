"""Catch squashed migrations that would run post-deploy operations too early.

``squashmigrations`` discards the stages declared by the migrations it replaces. This
only matters on a live database that hasn't applied any of them, since Django then
applies the squashed migration instead.
"""

from collections.abc import Callable, Iterator, Mapping

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy import third_party
from syzygy.analysis.graph import MigrationKey
from syzygy.constants import Stage
from syzygy.exceptions import StageError
from syzygy.stages.advice.required_stops import has_stop, make_stop_error
from syzygy.stages.classifier import JudgedMigration, judge_migrations
from syzygy.stages.declarations import find_declared
from syzygy.stages.ordering.split import get_key
from syzygy.stages.rules.verdicts import DECLARED, INSTALLATION, PREPARE
from syzygy.stages.schedule import Schedule, ScheduleProblem


def find_early_squashes(
    schedule: Schedule,
    files: Mapping[MigrationKey, Migration],
    get_state: Callable[[], ProjectState],
) -> Iterator[ScheduleProblem]:
    """Yield an error for each squashed migration that runs an operation too early.

    An operation is too early if the original migrations would have postponed it.
    ``files`` holds the migrations on disk, and ``get_state`` returns a fresh copy of
    the state before the schedule runs. A squashed migration is trusted if it has a
    declared stage or the files it replaces have been deleted.
    """
    running = {get_key(migration) for migration in schedule.running}
    squashes = [
        judged
        for judged in schedule.judged
        if judged.migration.replaces
        and judged.key in running
        and not find_declared(judged.migration)
        and judged.verdict != INSTALLATION
    ]
    if not squashes:
        return
    unsquashed = []
    for judged in schedule.judged:
        unsquashed += _unsquash(judged.migration, files)
    originals = judge_migrations(unsquashed, get_state())

    for squashed in squashes:
        replaced = _unsquash(squashed.migration, files)
        descendants = schedule.graph.backwards_plan(squashed.key)
        dependents = [
            judged.migration
            for judged in schedule.judged
            if judged is not squashed and judged.key in descendants
        ]
        for original in originals:
            if original.key == squashed.key or original.migration not in replaced:
                continue
            position = replaced.index(original.migration)
            later = [*replaced[position + 1 :], *dependents]
            if error := _find_error(squashed, original, later):
                yield ScheduleProblem(squashed.migration, error, cause=None)
                break


def _unsquash(
    migration: Migration, files: Mapping[MigrationKey, Migration]
) -> list[Migration]:
    """Expand a squashed migration into its originals, if their files all exist."""
    has_files = all(key in files for key in migration.replaces)
    if not migration.replaces or not has_files:
        return [migration]
    replaced = []
    for key in migration.replaces:
        replaced += _unsquash(files[key], files)
    return replaced


def _find_error(
    squashed: JudgedMigration, original: JudgedMigration, later: list[Migration]
) -> StageError | None:
    """Return an error if it's unsafe to run ``original`` as part of ``squashed``.

    ``later`` holds the migrations that come after ``original``.
    """
    # A RequiredStop waits for earlier post-deploy operations. Look for those in the
    # original migration, since squashing may have optimized them away.
    stops = [migration for migration in later if has_stop(migration)]
    if stops and original.verdict.required_stage is Stage.POST_DEPLOY:
        return make_stop_error(stops[0], original.migration, is_backward=False)
    if _runs_too_early(squashed, original):
        return _make_error(squashed.migration, original.migration)
    return None


def _runs_too_early(squashed: JudgedMigration, original: JudgedMigration) -> bool:
    """Return whether squashing may make a post-deploy operation run pre-deploy."""
    is_post_deploy = original.verdict.stage is Stage.POST_DEPLOY
    if not is_post_deploy and not original.first_part:
        return False
    # In three cases, the squashed migration has no record that the original was
    # post-deploy: the stage was declared, it came from the fallback setting, or it was
    # inferred for a data migration that cleans up rows for a constraint.
    if is_post_deploy and original.has_chosen_stage:
        return True
    for item in original.operations:
        is_by_rule = item.verdict.code not in {DECLARED, PREPARE.code}
        if item.verdict.required_stage is Stage.POST_DEPLOY and not is_by_rule:
            return True
    if third_party.is_third_party(squashed.migration.app_label):
        # Users can't edit a third-party migration, so don't reject it. If it isn't safe
        # in either stage, it runs with a warning in the stage given by a setting such
        # as MIGRATION_THIRD_PARTY_STAGES_FALLBACK.
        return False
    # In the remaining cases, an operation is post-deploy because of what it does, such
    # as removing a field. Unless the optimizer removed it, it's still post-deploy in
    # the squashed migration. So check whether any of the squashed migration's
    # operations that are about to run is post-deploy.
    positions = squashed.first_part or range(len(squashed.operations))
    stages = {squashed.operations[position].verdict.stage for position in positions}
    return Stage.POST_DEPLOY in stages


def _make_error(squashed: Migration, original: Migration) -> StageError:
    reason = (
        f"It would run before the rollout, but it replaces {original}, which runs "
        "after the rollout."
    )
    fix = (
        "Delete the squashed migration and squash again once the originals have been "
        "deployed. Point any migration that depends on it at the last original instead."
    )
    if third_party.is_third_party(squashed.app_label):
        fix = "Give the squashed migration a stage in MIGRATION_STAGES_OVERRIDE."
    return StageError(squashed, reason, fix, "ambiguous-stage")
