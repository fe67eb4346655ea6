"""The locks of migrations: from the plan of ``migrate``, or else estimated."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from syzygy.analysis.fields import get_table
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import flatten_infos
from syzygy.checks.findings import Finding
from syzygy.checks.operation import find_table
from syzygy.checks.source import add_locations
from syzygy.migrate.planning.pre_deploy import PreDeployPlanner
from syzygy.migrate.preview.dry_run import (
    LongLock,
    PlannedStep,
    make_plan,
    plan_post_deploy,
)
from syzygy.migrate.preview.reports import describe_effect
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.rules.verdicts import NO_EFFECT

UNKNOWN_LOCKS = "depends on its Python code or SQL"


def read_steps(planner: PreDeployPlanner) -> dict[MigrationKey, list[PlannedStep]]:
    """Return the steps that the two stages would run for each selected migration.

    Raises ``CommandError`` if ``migrate`` refuses the migrations.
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
    """Yield a migration's findings, with planned instead of estimated long locks."""
    long_locks: dict[tuple[str, str], LongLock] = {}
    for planned in steps:
        for lock in planned.long_locks:
            long_locks[lock.table, lock.cause] = lock
    locked_tables = {lock.table for lock in long_locks.values()}
    # The tables about which the plan knows better than the estimate.
    planned_tables = set(locked_tables)
    has_caveats = any(planned.caveats for planned in steps)
    if not has_caveats:
        planned_tables.update(_find_affected_tables(steps))

    for finding in findings:
        # The plan omits the locks of small tables, which slow code makes long too.
        known_tables = locked_tables if finding.runs_python else planned_tables
        if finding.locked_table not in known_tables:
            yield finding
    for lock in long_locks.values():
        yield from _report(lock, judged, findings)


def _report(
    lock: LongLock, judged: JudgedMigration, estimates: Sequence[Finding]
) -> Iterable[Finding]:
    """Return a planned lock as a finding at its operation, unless it is ignored."""
    finding = _make_finding(lock)
    for estimate in estimates:
        if (estimate.locked_table, estimate.lock_cause) == (lock.table, lock.cause):
            return [replace(estimate, reason=finding.reason, fix=finding.fix)]
    position = _find_position(judged, lock.table)
    return add_locations([finding], judged.migration, position)


def _find_affected_tables(steps: Sequence[PlannedStep]) -> Iterator[str]:
    """Yield the existing tables that the steps affect."""
    for planned in steps:
        for effect in planned.effects:
            if effect.size:
                yield effect.table


def _make_finding(lock: LongLock) -> Finding:
    reason = lock.sentence
    if lock.is_refused:
        reason += ' At its current size, migrate requires "--allow-long-locks".'
    return Finding(reason, lock.remedy, locked_table=lock.table, code="long-lock")


def _find_position(judged: JudgedMigration, table: str) -> int | None:
    """Return the index of the first operation on a table.

    Fall back to the first operation, or to ``None`` if the migration is empty.
    """
    if not judged.operations:
        return None
    for position, item in enumerate(judged.operations):
        model = item.info.model
        if model and get_table(model, judged.models) == table:
            return position
    return 0


def describe_planned_locks(steps: Sequence[PlannedStep]) -> list[str]:
    """Return a line for each effect of a migration's steps on an existing table."""
    lines = []
    for planned in steps:
        lines += [describe_effect(effect) for effect in planned.effects if effect.size]
    if any(planned.step.runs_python for planned in steps):
        lines.append(UNKNOWN_LOCKS)
    return _without_duplicates(lines)


def describe_estimated_locks(
    judged: JudgedMigration, findings: Sequence[Finding]
) -> list[str]:
    """Return a line for each lock that the operations and the findings suggest."""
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
