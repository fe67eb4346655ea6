"""Build the line that ``migrate --plan`` shows under each operation.

For example: "pre-deploy: The new release uses this column."
"""

from functools import cached_property

from django.db.migrations.operations.base import Operation

from syzygy.constants import Stage
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.planning.selection import divide_by_stage
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.ordering.split import get_first_part_key
from syzygy.stages.rules.verdicts import FALLBACK, SPLIT, Verdict


class StageLabels:
    """Describes which stage each scheduled operation runs in, and why."""

    def __init__(self, planner: Planner) -> None:
        self.planner = planner

    def describe(self, operation: Operation, *, is_backward: bool) -> str:
        """Return an operation's stage and the reason for it, or "" if unknown."""
        verdict = self._verdicts.get(id(operation))
        if verdict is None:
            return ""
        stage = _name_stage(verdict.stage, is_backward=is_backward)
        return f"{stage}: {verdict.reason}"

    @cached_property
    def _verdicts(self) -> dict[int, Verdict]:
        """The stage and reason for each operation, keyed by its ``id()``."""
        schedule = self.planner.schedule
        if not schedule.verdicts:
            schedule = divide_by_stage(self.planner.history, self.planner.selection)
            if schedule.problems:
                # A plain "migrate" can run even if the stages are ambiguous, so just
                # show its plan without them.
                return {}
        verdicts = {}
        for judged in schedule.judged:
            first_part = schedule.first_parts.get(judged.key, ())
            for position, item in enumerate(judged.operations):
                key = judged.key
                if position in first_part:
                    key = get_first_part_key(key)
                alone = item.verdict.reverse() if schedule.is_backward else item.verdict
                scheduled = schedule.verdicts[key]
                verdicts[id(item.operation)] = _choose_reason(alone, scheduled, judged)
        return verdicts


def _choose_reason(
    alone: Verdict, scheduled: Verdict, judged: JudgedMigration
) -> Verdict:
    """Return the stage and the reason to show for one operation of ``judged``.

    ``alone`` has the stage and reason that the operation would get by itself, and
    ``scheduled`` has those of its migration. A reason that concerns the whole
    migration, such as a declared stage or a postponed dependency, applies to every
    operation in it.
    """
    agrees = alone.stage is scheduled.stage
    if any(item.verdict.reason == scheduled.reason for item in judged.operations):
        reason = alone.reason if agrees else "It runs with the rest of its migration."
        return scheduled._replace(reason=reason)
    if agrees and scheduled.code in {SPLIT.code, FALLBACK}:
        return alone
    return scheduled


def _name_stage(stage: Stage | None, *, is_backward: bool) -> str:
    """Return a label for the stage in which an operation is applied or unapplied."""
    if stage is None:
        return "either stage"
    if not is_backward:
        return str(stage)
    when = "before" if stage is Stage.PRE_DEPLOY else "after"
    return f"reversed {when} the rollback"
