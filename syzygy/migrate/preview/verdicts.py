"""The stage and the reason that ``migrate --plan`` shows beside each migration."""

from functools import cached_property

from django.db.migrations.operations.base import Operation

from syzygy.constants import Stage
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.planning.selection import divide_by_stage
from syzygy.stages.ordering.split import get_graph_key
from syzygy.stages.rules.verdicts import Verdict


class StageLabels:
    """Words the verdicts of a planner's schedule."""

    def __init__(self, planner: Planner) -> None:
        self.planner = planner

    def describe(self, operation: Operation, *, is_backward: bool) -> str:
        """Return the label for the last operation of a migration, or else ""."""
        verdict = self._verdicts.get(id(operation))
        if verdict is None:
            return ""
        stage = _name_stage(verdict.stage, is_backward=is_backward)
        return f"{stage}: {verdict.reason}"

    @cached_property
    def _verdicts(self) -> dict[int, Verdict]:
        """The verdict on each migration, by the ``id()`` of its last operation."""
        schedule = self.planner.schedule
        if not schedule.verdicts:
            schedule = divide_by_stage(self.planner.history, self.planner.selection)
            if schedule.problems:
                # A plain "migrate" has a plan even if the stages are ambiguous.
                return {}
        return {
            id(migration.operations[-1]): schedule.verdicts[get_graph_key(migration)]
            for migration in schedule.selected
            if migration.operations
        }


def _name_stage(stage: Stage | None, *, is_backward: bool) -> str:
    """Return when a migration of a plan is applied or reverted."""
    if stage is None:
        return "either stage"
    if not is_backward:
        return str(stage)
    when = "before" if stage is Stage.PRE_DEPLOY else "after"
    return f"reverted {when} the rollback"
