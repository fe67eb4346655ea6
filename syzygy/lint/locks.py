"""What migrations lock: according to the plan of ``migrate``, or estimated without a database."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.exceptions import StageError
from syzygy.lint.reporters import Finding
from syzygy.lint.source import locate
from syzygy.lint.subject import find_table, is_custom_code
from syzygy.operations import ConvertFields
from syzygy.planning.plan import LongLock, PlannedStep, make_plan
from syzygy.planning.planner import Planner, Request
from syzygy.planning.pre_deploy import PreDeployPlanner
from syzygy.planning.reports import describe_effect
from syzygy.stages.decision import JudgedMigration
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import Key, flatten
from syzygy.stages.rules import NO_EFFECT, model_key

UNKNOWN_LOCKS = "depends on its Python code or SQL"


def read_steps(connection: BaseDatabaseWrapper) -> dict[Key, list[PlannedStep]]:
    """Return the steps that the two stages would run for each pending migration."""
    steps: dict[Key, list[PlannedStep]] = defaultdict(list)
    # Both plans start from the current database, so the second one repeats these
    # migrations.
    completed: set[Key | None] = set()
    for planner_class in (PreDeployPlanner, Planner):
        planner = planner_class(connection, Request())
        try:
            planner.select(planner.loader.graph.leaf_nodes())
            plan = make_plan(planner, validates=False)
        except (CommandError, StageError):
            continue  # The other checks report why migrate refuses these migrations.
        for planned in plan:
            owner = planned.step.owner
            if owner and owner not in completed:
                steps[owner].append(planned)
        completed = {
            planned.step.owner for planned in plan if planned.step.migration_run
        }
        for migration in planner.schedule.postponed:
            completed.discard((migration.app_label, migration.name))
    return steps


def revise_findings(
    judged: JudgedMigration, findings: Sequence[Finding], steps: Sequence[PlannedStep]
) -> Iterator[Finding]:
    """Yield the findings of a migration, with the plan's long locks instead of estimated ones."""
    long_locks: dict[str, LongLock] = {}
    for planned in steps:
        long_locks.update((lock.table, lock) for lock in planned.long_locks)
    # The tables about which the plan knows better than the estimate.
    planned_tables = set(long_locks)
    if not any(planned.caveats for planned in steps):
        for planned in steps:
            planned_tables.update(
                effect.table for effect in planned.effects if effect.size
            )

    for finding in findings:
        if finding.locked_table not in planned_tables:
            yield finding
    for table, lock in long_locks.items():
        fix = 'Remove the cause, or migrate when traffic is low. See "migrate --plan".'
        if lock.is_refused:
            fix += '\nAt the current size of the table, migrate requires "--allow-long-locks".'
        finding = Finding(lock.sentence, fix, locked_table=table, code="long-lock")
        yield from locate([finding], judged.migration, _find_position(judged, table))


def _find_position(judged: JudgedMigration, table: str) -> int | None:
    """Return the index of the first operation on a table, falling back to the first operation."""
    for position, (operation, _) in enumerate(judged.operations):
        model = model_key(operation, judged.migration.app_label)
        if model and get_table(model, judged.models) == table:
            return position
    return 0 if judged.operations else None


def describe_planned_locks(steps: Sequence[PlannedStep]) -> list[str]:
    """Return a line for each way in which the steps of a migration affect an existing table."""
    lines = []
    caveats: list[str] = []
    for planned in steps:
        lines += [describe_effect(effect) for effect in planned.effects if effect.size]
        caveats += planned.caveats
    if any("Python" in caveat for caveat in caveats):
        lines.append(UNKNOWN_LOCKS)
    return _without_duplicates(lines)


def describe_estimated_locks(
    judged: JudgedMigration, findings: Sequence[Finding]
) -> list[str]:
    """Return a line for each lock of a migration, judging by its operations and its findings."""
    long_locks = {}
    for finding in findings:
        if finding.locked_table:
            long_locks[finding.locked_table] = finding.reason
    lines = list(long_locks.values())
    effective_operations = [
        operation
        for operation, verdict in judged.operations
        if verdict.code != NO_EFFECT.code
    ]
    for operation in flatten(effective_operations):
        table = find_table(operation, judged)
        is_conversion = isinstance(operation, ConvertFields)
        if is_custom_code(operation, judged.migration.app_label) and not is_conversion:
            lines.append(UNKNOWN_LOCKS)
        elif table and table not in long_locks:
            lines.append(f"{table}, briefly")
        if table and is_conversion:
            lines.append(
                f"the rows of {table}, in batches: a million rows may take minutes"
            )
    return _without_duplicates(lines)


def _without_duplicates(lines: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(lines))
