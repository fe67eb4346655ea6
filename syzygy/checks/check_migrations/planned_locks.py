"""Work out which locks a migration takes, for the ``check_migrations`` report.

They come from ``migrate``'s plan if there is one. Otherwise, they're estimated from the
operations.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from syzygy.analysis.fields import get_table
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import flatten_infos
from syzygy.analysis.table_changes import identify_change
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.ignore_comments import add_locations
from syzygy.checks.base.inputs import find_table
from syzygy.migrate.planning.pre_deploy import PreDeployPlanner
from syzygy.migrate.preview.dry_run import make_plan, plan_post_deploy
from syzygy.migrate.preview.effects import LongLock, PlannedStep
from syzygy.migrate.preview.formats import describe_effect
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.rules.verdicts import NO_EFFECT

UNKNOWN_LOCKS = "depends on its Python code or SQL"


def read_steps(planner: PreDeployPlanner) -> dict[MigrationKey, list[PlannedStep]]:
    """Map each selected migration to the steps it would run in both stages.

    Raises ``CommandError`` if ``migrate`` would refuse to run the migrations.
    """
    plan = make_plan(planner, validates=False)
    steps: dict[MigrationKey, list[PlannedStep]] = defaultdict(list)
    for planned in [*plan.steps, *plan_post_deploy(plan.preview)]:
        if planned.step.owner:
            steps[planned.step.owner].append(planned)
    return steps


def revise_findings(
    judged: JudgedMigration, findings: Sequence[Finding], steps: Sequence[PlannedStep]
) -> Iterator[Finding]:
    """Yield a migration's errors and warnings, with more accurate long locks.

    The long locks in ``findings`` were estimated from the operations. Where possible,
    replace them with those in ``steps``, which were planned against the database.
    """
    long_locks = [lock for planned in steps for lock in planned.long_locks]
    locked_tables = {table for lock in long_locks for table in lock.tables}
    # The tables for which the plan is more reliable than the estimate.
    planned_tables = set(locked_tables)
    has_caveats = any(planned.caveats for planned in steps)
    if not has_caveats:
        planned_tables.update(_find_affected_tables(steps))

    for finding in findings:
        # The plan doesn't report long locks on small tables, but slow Python code can
        # keep those locked too. So keep a warning about Python code unless the plan
        # reports a long lock on the same table.
        known_tables = locked_tables if finding.runs_python else planned_tables
        if finding.locked_table not in known_tables:
            yield finding
    for lock in long_locks:
        position = _find_position(lock, judged, findings)
        yield from add_locations([_make_finding(lock)], judged.migration, position)


def _find_affected_tables(steps: Sequence[PlannedStep]) -> Iterator[str]:
    """Yield the existing tables that the steps affect."""
    for planned in steps:
        for effect in planned.effects:
            if effect.size:
                yield effect.table


def _make_finding(lock: LongLock) -> Finding:
    reason = lock.sentence
    if lock.is_refused:
        reason += ' The table is so large that "migrate" will need --allow-long-locks.'
    return Finding(reason, lock.remedy, locked_table=lock.tables[0], code="long-lock")


def _find_position(
    lock: LongLock, judged: JudgedMigration, estimates: Sequence[Finding]
) -> int | None:
    """Return the index of the operation that takes a lock.

    Return ``None`` if the migration is empty. If the lock comes from SQL or Python
    code, it can't be matched to an operation directly. In that case, use the first of
    these that exists:

    1. An operation that locks the same table, according to ``estimates``.
    2. The first operation on that table.
    3. The migration's first operation.
    """
    if not judged.operations:
        return None
    for position, item in enumerate(judged.operations):
        changes = map(identify_change, item.table_changes)
        if lock.change and identify_change(lock.change) in changes:
            return position
    for estimate in estimates:
        if estimate.locked_table in lock.tables:
            return estimate.position
    for position, item in enumerate(judged.operations):
        model = item.info.model
        if model and get_table(model, judged.models) in lock.tables:
            return position
    return 0


def describe_planned_locks(steps: Sequence[PlannedStep]) -> list[str]:
    """Return lines that describe how a migration's steps affect existing tables."""
    lines = []
    for planned in steps:
        lines += [describe_effect(effect) for effect in planned.effects if effect.size]
    if any(planned.step.runs_python for planned in steps):
        lines.append(UNKNOWN_LOCKS)
    return _without_duplicates(lines)


def describe_estimated_locks(
    judged: JudgedMigration, findings: Sequence[Finding]
) -> list[str]:
    """Return lines that describe a migration's likely locks, judging by its operations.

    This is used when the migration hasn't been planned against a database.
    """
    long_locks = [finding for finding in findings if finding.locked_table]
    locked_tables = {finding.locked_table for finding in long_locks}
    lines = [finding.reason for finding in long_locks]
    effective_operations = [
        item.info for item in judged.operations if item.verdict.code != NO_EFFECT.code
    ]
    for info in flatten_infos(effective_operations):
        table = find_table(info, judged)
        if info.may_write_rows and not info.conversion:
            lines.append(UNKNOWN_LOCKS)
        elif table and table not in locked_tables:
            lines.append(f"{table}, briefly")
        if table and info.conversion:
            lines.append(
                f"the rows of {table}, in batches: a million rows may take minutes"
            )
    return _without_duplicates(lines)


def _without_duplicates(lines: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(lines))
