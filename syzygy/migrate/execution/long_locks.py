"""Warn about long locks on large tables, and refuse them above the size limit."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.core.management import CommandError
from django.db.migrations.exceptions import IrreversibleError

from syzygy.analysis.graph import MigrationKey
from syzygy.diagnostics import DiagnosedError, Diagnostic, Level
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.preview.dry_run import make_plan, plan_post_deploy
from syzygy.migrate.preview.effects import LongLock, PlannedStep
from syzygy.migrate.steps.step import Step
from syzygy.stages.ordering.split import get_key
from syzygy.utils.output import report

_WILL_REFUSE = '"migrate" will refuse to run it without --allow-long-locks.'
_ACCEPTING = Diagnostic(
    Level.NOTE,
    "You can accept a lock, but blocked queries will wait until its step finishes.",
    reason=(
        'To do that, run the command with "--allow-long-locks" at a quiet time. If the '
        'migration is your own, you can set "allow_long_locks = True" on it instead.'
    ),
)


class LongLockGuard:
    """Checks a command's steps for long locks.

    A step may be checked more than once, but each combination of migration and table
    only gets one warning.
    """

    def __init__(self) -> None:
        self._warned_of: set[tuple[MigrationKey | None, str]] = set()

    def check_plan(self, planner: Planner) -> None:
        """Raise ``CommandError`` if any step needs a long lock that isn't allowed.

        Call this before the first step runs.
        """
        try:
            plan = make_plan(planner, waits=False).steps
        except CommandError, IrreversibleError:
            # If the preview is right, the real run is about to raise the same error, so
            # there's no need to report it here.
            return
        self._raise_if_refused(plan, outcome="Nothing was applied.")
        self._warn(plan)

    def check_step(self, planned: PlannedStep) -> None:
        """Raise ``CommandError`` if the next step needs a long lock that isn't allowed.

        An earlier step can make such a lock necessary even though :meth:`check_plan`
        didn't find one before the command started.
        """
        self._raise_if_refused([planned], outcome="The earlier steps have already run.")
        self._warn([planned])

    def _raise_if_refused(self, plan: Sequence[PlannedStep], outcome: str) -> None:
        locks = diagnose_refused_locks(plan)
        if locks:
            summary = "A step would lock a table larger than MIGRATION_LONG_LOCK_LIMIT."
            raise DiagnosedError(summary, locks, outcome)

    def _warn(self, plan: Sequence[PlannedStep]) -> None:
        warnings = []
        for planned in plan:
            for lock in planned.long_locks:
                keys = {(planned.step.owner, table) for table in lock.tables}
                if not keys <= self._warned_of:
                    self._warned_of |= keys
                    warnings.append(_diagnose(lock, planned.step))
        report(warnings)


def diagnose_refused_locks(plan: Sequence[PlannedStep]) -> list[Diagnostic]:
    """Return an error for each refused lock, plus a note on how to allow them."""
    errors = [
        replace(_diagnose(lock, planned.step), level=Level.ERROR)
        for planned in plan
        for lock in planned.long_locks
        if lock.is_refused
    ]
    return [*errors, _ACCEPTING] if errors else []


def find_postponed_locks(
    pre_deploy: Planner, preview: Planner | None
) -> list[PlannedStep]:
    """Return the steps of postponed migrations that will take long locks.

    ``pre_deploy`` is the planner for ``migrate --pre-deploy``. If that command has only
    been planned rather than run, also pass ``preview``, the copy of the planner that
    :func:`make_plan` leaves in the state it would have after the steps.

    Raise ``CommandError``, ``Declined`` or ``IrreversibleError`` if the post-deploy
    stage can't be planned yet.
    """
    postponed = pre_deploy.schedule.postponed
    if not postponed:
        return []
    if not pre_deploy.may_touch_large_table(pre_deploy.history.get_state()):
        return []
    with pre_deploy.database.backend.optional():
        plan = plan_post_deploy(preview or pre_deploy)
    postponed_keys = {get_key(migration) for migration in postponed}
    return [
        planned
        for planned in plan
        if planned.long_locks and planned.step.owner in postponed_keys
    ]


def diagnose_postponed_locks(plan: Sequence[PlannedStep]) -> Iterator[Diagnostic]:
    """Yield a warning for each long lock in ``plan``, a list of post-deploy steps."""
    for planned in plan:
        for lock in planned.long_locks:
            refusal = _WILL_REFUSE if lock.is_refused else ""
            reason = f"After the rollout, {lock.sentence}", refusal
            yield replace(_diagnose(lock, planned.step), reason=reason)


def _diagnose(lock: LongLock, step: Step) -> Diagnostic:
    return replace(lock.diagnose(), location=step.migration or step.description)
