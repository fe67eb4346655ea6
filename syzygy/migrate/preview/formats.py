"""Format the output of ``migrate --plan`` as text or JSON."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from django.db.migrations import Migration

from syzygy.analysis.operation_info import analyze, analyze_migration
from syzygy.analysis.sql.locks import NO_LOCK, Blocks, Work
from syzygy.analysis.sql.writes import explain_sql
from syzygy.database.backends.statements import TableSize
from syzygy.diagnostics import Diagnostic, Layout, Level, Prose, render
from syzygy.diagnostics.layout import diagnostics_as_json
from syzygy.migrate.preview.effects import LongLock, PlannedStep, TableEffect
from syzygy.migrate.steps.step import Step, StepKind
from syzygy.utils.output import format_bytes, pluralize

_BLOCKS = {
    Blocks.NOTHING: "nothing",
    Blocks.CHANGED_ROWS: "writes to the changed rows",
    Blocks.WRITES: "writes",
    Blocks.READS_AND_WRITES: "reads and writes",
}
_WORK = {Work.SCAN: "scans the table", Work.REWRITE: "rewrites the table"}
DESTROYS_DATA = "DESTROYS DATA"


def as_text(
    plan: Sequence[PlannedStep], layout: Layout, *, is_complete: bool
) -> Iterator[str]:
    """Yield the lines that describe a plan's steps.

    Unless ``is_complete`` is true, leave out the SQL, and use just one line for a step
    that has no warnings and doesn't touch a large table. If such a step's SQL may
    differ in a real run, say so at the end of the plan.
    """
    number_width = len(str(len(plan)))
    indent = " " * (number_width + 6)
    numbers_by_caveat = defaultdict(list)
    # Maps each piece of advice on avoiding a lock to the first step that showed it, so
    # that later steps can refer back to it.
    shown_remedies: dict[Prose, int] = {}
    for number, planned in enumerate(plan, start=1):
        step = planned.step
        line = f"  {number:{number_width}}. {_get_title(step)}"
        if not (is_complete or planned.touches_large_table or step.warnings):
            if step.is_destructive:
                line = layout.colorize("warning", f"{line} ({DESTROYS_DATA})")
            yield line
            for caveat in planned.caveats:
                numbers_by_caveat[caveat].append(number)
            continue
        names_owner = step.migration and not step.migration_run
        yield f"{line} (for {step.migration})" if names_owner else line
        yield from _format_details(planned, shown_remedies, layout, indent)
        for lock in planned.long_locks:
            shown_remedies.setdefault(lock.remedy, number)
        if is_complete:
            for line in _format_statements(step):
                yield indent + line
    for caveat, numbers in numbers_by_caveat.items():
        yield f"  The SQL may differ because {caveat} ({_name_steps(numbers)})."


def _get_title(step: Step) -> str:
    """Return a step's title, such as "Apply shop.0002_order".

    A migration's title omits its operations, since Django has already listed them.
    """
    run = step.migration_run
    if run is None or run.is_fake:
        return step.description
    return f"{'Unapply' if run.is_backward else 'Apply'} {run.migration}"


def _name_steps(numbers: Sequence[int]) -> str:
    noun = "step" if len(numbers) == 1 else "steps"
    names = ", ".join(str(number) for number in numbers)
    return f"{noun} {names}"


def format_totals(
    plan: Sequence[PlannedStep],
    postponed: Mapping[Migration, Sequence[str]],
    postponed_locks: Sequence[PlannedStep] | None,
    warning_count: int,
    when: str,
) -> Iterator[str]:
    """Yield a plan's closing summary: the totals, data loss, and long locks.

    ``postponed`` maps each postponed migration to its destructive operations, and
    ``postponed_locks`` lists the postponed steps that take long locks, or is ``None``
    if they can't be planned yet. ``when`` says when those migrations run, such as
    "after the rollout".
    """
    counts = pluralize(len(plan), "step")
    if postponed:
        counts += f" now, {pluralize(len(postponed), 'migration')} postponed"
    if warning_count:
        counts += f", {pluralize(warning_count, 'warning')}"
    yield f"Summary: {counts}."
    losses = [*_describe_losses(plan)]
    losses += [f"{text} ({when})" for texts in postponed.values() for text in texts]
    runs_python = any(planned.step.runs_python for planned in plan)
    if runs_python or any(map(_runs_python, postponed)):
        losses.append("unknown for Python code, which Syzygy can't analyze")
    yield _format_section("Destroys data", losses or ["no"])
    locks = [*_describe_locked_tables(plan)]
    locks += [
        f"{table} ({when}, in {planned.step.migration})"
        for planned in postponed_locks or ()
        for lock in planned.long_locks
        for table in lock.tables
    ]
    runs = [planned.step.migration_run for planned in plan]
    migrations = [run.migration for run in runs if run]
    if any(map(_may_hide_locks, [*migrations, *postponed])):
        locks.append("unknown for Python code or SQL that Syzygy can't analyze")
    if any(planned.step.is_unplanned for planned in plan):
        locks.append("not yet known for the steps that can't be planned")
    if postponed_locks is None:
        locks.append(f"not yet known for the steps {when}")
    yield _format_section("Long locks on large tables", locks or ["none"])
    if any(planned.is_refused for planned in plan):
        yield "  This plan will be refused without --allow-long-locks."


def count_warnings(plan: Sequence[PlannedStep]) -> int:
    """Return the number of warnings on a plan's steps, including long locks."""
    return sum(len(planned.long_locks) + len(planned.step.warnings) for planned in plan)


def _runs_python(migration: Migration) -> bool:
    return any(info.runs_project_code for info in analyze_migration(migration))


def _may_hide_locks(migration: Migration) -> bool:
    infos = analyze(migration.operations, migration.app_label)
    flattened = [info for outer in infos for info in outer.running_operations]
    return any(info.runs_project_code or explain_sql(info.sql) for info in flattened)


def _describe_losses(plan: Sequence[PlannedStep]) -> Iterator[str]:
    for number, planned in enumerate(plan, start=1):
        step = planned.step
        is_backward = bool(step.migration_run and step.migration_run.is_backward)
        for text in step.destructive_operations:
            yield f"{add_direction(text, is_backward=is_backward)} (step {number})"


def add_direction(description: str, *, is_backward: bool) -> str:
    """Return an operation's description, adjusted if it's going to run in reverse."""
    return f'Reverse "{description}"' if is_backward else description


def _describe_locked_tables(plan: Sequence[PlannedStep]) -> Iterator[str]:
    numbers_by_table = defaultdict(list)
    for number, planned in enumerate(plan, start=1):
        for lock in planned.long_locks:
            for table in lock.tables:
                numbers_by_table[table].append(number)
    for table, numbers in numbers_by_table.items():
        yield f"{table} ({_name_steps(numbers)})"


def _format_section(heading: str, items: Sequence[str]) -> str:
    separator = " " if len(items) == 1 else "\n    "
    return separator.join([f"  {heading}:", *items])


def _format_details(
    planned: PlannedStep,
    shown_remedies: Mapping[Prose, int],
    layout: Layout,
    indent: str,
) -> Iterator[str]:
    step = planned.step
    if step.kind is not StepKind.JOURNAL:
        for effect in planned.effects:
            yield indent + describe_effect(effect)
    for warning in _diagnose_step(planned, shown_remedies):
        yield from render([warning], layout, margin=len(indent))
    if step.is_destructive:
        yield layout.colorize("warning", indent + DESTROYS_DATA)
    for effect in planned.effects:
        if cause := effect.assumption:
            yield f"{indent}Assuming the worst for {effect.table} because {cause}."
    if planned.caveats:
        reasons = ", and ".join(planned.caveats)
        yield f"{indent}The SQL may differ because {reasons}."


def _diagnose_step(
    planned: PlannedStep, shown_remedies: Mapping[Prose, int]
) -> Iterator[Diagnostic]:
    for lock in planned.long_locks:
        yield _diagnose_long_lock(lock, shown_remedies)
    for warning in planned.step.warnings:
        yield Diagnostic(Level.WARNING, warning)


def _diagnose_long_lock(
    lock: LongLock, shown_remedies: Mapping[Prose, int]
) -> Diagnostic:
    advice = lock.remedy
    if lock.remedy in shown_remedies:
        advice = f"See step {shown_remedies[lock.remedy]} for how to avoid this."
    if lock.is_refused:
        advice = advice, "This step will be refused without --allow-long-locks."
    return replace(lock.diagnose(), advice=advice)


def _format_statements(step: Step) -> Iterator[str]:
    for statement in step.statements:
        if step.kind is StepKind.BACKFILL:
            yield f"{statement.sql};  -- in batches"
        else:
            yield f"{statement.sql};"


def describe_effect(effect: TableEffect) -> str:
    """Return one line that says what a step does to a table.

    For example: "shop_order (9 rows, 8 kB): scans the table, blocks nothing".
    """
    clauses = []
    if effect.work and effect.size:
        clauses.append(_WORK[effect.work])
    clauses.append(_describe_lock(effect))
    summary = ", ".join(clauses)
    size = _describe_size(effect.size)
    return f"{effect.table} ({size}): {summary}"


def _describe_lock(effect: TableEffect) -> str:
    lock = effect.long_lock or effect.lock
    if lock == NO_LOCK:
        return "blocks nothing"
    if effect.size is None:
        return "not in use yet"
    blocked = _BLOCKS[lock.blocks]
    blocks_whole_table = lock.blocks >= Blocks.WRITES
    if blocks_whole_table and not effect.long_lock:
        return f"briefly blocks {blocked} ({lock.name})"
    return f"blocks {blocked} ({lock.name})"


def _describe_size(size: TableSize | None) -> str:
    if size is None:
        return "new"
    rows = "1 row" if size.rows == 1 else f"{size.rows:,} rows"
    if size.total_bytes is None:
        return rows
    disk_space = format_bytes(size.total_bytes)
    return f"{rows}, {disk_space}"


def diagnose_steps(plan: Sequence[PlannedStep]) -> Iterator[Diagnostic]:
    """Yield the warnings that :func:`as_text` shows under the steps, with locations."""
    for planned in plan:
        location = planned.step.migration or planned.step.description
        for warning in _diagnose_step(planned, shown_remedies={}):
            yield replace(warning, location=location)


def as_json(
    plan: Sequence[PlannedStep],
    postponed: Mapping[Migration, Sequence[str]],
    diagnostics: Iterable[Diagnostic],
) -> dict[str, object]:
    """Return a plan for ``json.dumps()``.

    ``postponed`` maps each postponed migration to its destructive operations. Besides
    listing all of its tables, each step repeats the most affected table's details as
    top-level keys.
    """
    return {
        "steps": [_step_as_json(planned) for planned in plan],
        "postponed": [
            {
                "migration": str(migration),
                "destructive": bool(destructive),
                "runs_python": _runs_python(migration),
            }
            for migration, destructive in postponed.items()
        ],
        "diagnostics": diagnostics_as_json(diagnostics),
    }


def _step_as_json(planned: PlannedStep) -> dict[str, object]:
    step = planned.step
    if planned.effects:
        main_effect = planned.effects[0]
    else:
        main_effect = TableEffect(table="", size=None, is_large=False)
    return {
        "migration": step.migration,
        "description": step.description,
        "kind": step.kind.value,
        **_effect_as_json(main_effect),
        "destructive": step.is_destructive,
        "runs_python": step.runs_python,
        "sql": [statement.sql for statement in step.statements],
        "unknown": list(planned.caveats),
        "refused": planned.is_refused,
        "tables": [_effect_as_json(effect) for effect in planned.effects],
    }


def _effect_as_json(effect: TableEffect) -> dict[str, object]:
    lock = effect.long_lock or effect.lock
    rows = total_bytes = None
    if effect.size:
        rows = effect.size.rows
        total_bytes = effect.size.total_bytes
    return {
        "table": effect.table or None,
        "rows": rows,
        "bytes": total_bytes,
        "lock": None if lock == NO_LOCK else lock.name,
        "blocks": _BLOCKS[lock.blocks],
        "scans": effect.work >= Work.SCAN,
        "rewrites": effect.work is Work.REWRITE,
        "long_lock": effect.long_lock is not None,
        "assumption": effect.assumption or None,
    }
