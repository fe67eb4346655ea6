"""What pending migrations lock, as the plan of ``migrate`` has it. This needs the database."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.exceptions import StageError
from syzygy.lint.reporters import Finding
from syzygy.lint.source import locate
from syzygy.planning.plan import PlannedStep, make_plan
from syzygy.planning.planner import Planner, Request
from syzygy.planning.pre_deploy import PreDeployPlanner
from syzygy.planning.reports import describe_effect
from syzygy.stages.decision import JudgedMigration
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import Key
from syzygy.stages.rules import model_key


def read_steps(connection: BaseDatabaseWrapper) -> dict[Key, list[PlannedStep]]:
    """Return the steps of each pending migration, in both stages."""
    steps: dict[Key, list[PlannedStep]] = defaultdict(list)
    applied_early: set[Key | None] = set()
    for planner_class in (PreDeployPlanner, Planner):
        planner = planner_class(connection, Request())
        try:
            planner.select(planner.loader.graph.leaf_nodes())
            plan = make_plan(planner, validates=False)
        except (CommandError, StageError):
            continue  # The other checks report why "migrate --pre-deploy" refuses.
        for planned in plan:
            if planned.step.owner and planned.step.owner not in applied_early:
                steps[planned.step.owner].append(planned)
        waiting = {(each.app_label, each.name) for each in planner.schedule.waiting}
        applied_early = {each.step.owner for each in plan if each.step.migration_run} - waiting
    return steps


def revise_findings(
    judged: JudgedMigration, findings: Sequence[Finding], steps: Sequence[PlannedStep]
) -> Iterator[Finding]:
    """Yield the findings of a migration, with the plan's long locks in place of the estimated."""
    long_locks = dict(lock for planned in steps for lock in planned.describe_long_locks())
    tables = {effect.table for planned in steps for effect in planned.effects if effect.size}
    is_certain = not any(planned.caveats for planned in steps)
    for finding in findings:
        if finding.blocked not in long_locks and not (is_certain and finding.blocked in tables):
            yield finding
    for table, sentence in long_locks.items():
        fix = 'Remove the cause, or run it when few clients use the table. See "migrate --plan".'
        finding = Finding(sentence, fix, blocked=table, code="long-lock")
        yield from locate([finding], judged.migration, _find_position(judged, table))


def _find_position(judged: JudgedMigration, table: str) -> int | None:
    """Return the position of the first operation on a table, or else of the first operation."""
    for position, (operation, _) in enumerate(judged.operations):
        model = model_key(operation, judged.migration.app_label)
        if model and get_table(model, judged.models) == table:
            return position
    return 0 if judged.operations else None


def summarize_locks(steps: Sequence[PlannedStep]) -> str:
    """Return a line for each way in which the steps of a migration affect an existing table."""
    lines = [describe_effect(each) for planned in steps for each in planned.effects if each.size]
    if any("Python" in caveat for planned in steps for caveat in planned.caveats):
        lines.append("Depends on its code.")
    return "\n".join(dict.fromkeys(lines)) or "nothing"
