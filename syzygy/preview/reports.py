"""The plan as text for people, and as JSON for programs."""

from collections.abc import Iterator, Sequence

from django.db.migrations import Migration

from syzygy.backends.statements import TableSize
from syzygy.preview.plan import PlannedStep, TableEffect
from syzygy.steps.step import Step, StepKind
from syzygy.utils.output import format_bytes
from syzygy.utils.sql.locks import NO_LOCK, Blocks, Work

_BLOCKS = {
    Blocks.NOTHING: "nothing",
    Blocks.CHANGED_ROWS: "writes to the changed rows",
    Blocks.WRITES: "writes",
    Blocks.READS_AND_WRITES: "reads and writes",
}
_WORK = {Work.SCAN: "scans the table", Work.REWRITE: "rewrites the table"}


def as_text(plan: Sequence[PlannedStep], *, shows_sql: bool) -> Iterator[str]:
    """Yield the lines of a plan. With ``shows_sql``, they include the statements."""
    number_width = len(str(len(plan)))
    indent = " " * (number_width + 6)
    for number, planned in enumerate(plan, start=1):
        step = planned.step
        title = _get_title(step)
        yield f"  {number:{number_width}}. {title}"
        for line in _describe_step(planned):
            yield indent + line
        if shows_sql:
            for line in _format_statements(step):
                yield indent + line


def _get_title(step: Step) -> str:
    if step.migration and step.description:
        return f"{step.migration}: {step.description}"
    return step.migration or step.description


def _describe_step(planned: PlannedStep) -> Iterator[str]:
    step = planned.step
    if step.kind is not StepKind.JOURNAL:
        for effect in planned.effects:
            yield describe_effect(effect)
    for lock in planned.long_locks:
        yield f"WARNING: {lock.sentence}"
        for line in lock.remedy.splitlines():
            yield f"  {line}"
    if planned.is_refused:
        yield "WARNING: migrate refuses this step without --allow-long-locks."
    if step.is_destructive:
        yield "DESTROYS DATA"
    for effect in planned.effects:
        if effect.assumption:
            yield f"Assumes the worst for {effect.table}, because {effect.assumption}."
    if planned.caveats:
        reasons = ", and ".join(planned.caveats)
        yield f"The SQL may differ, because {reasons}."


def _format_statements(step: Step) -> Iterator[str]:
    for statement in step.statements:
        if step.kind is StepKind.BACKFILL:
            yield f"{statement.sql};  -- in batches"
        else:
            yield f"{statement.sql};"


def describe_effect(effect: TableEffect) -> str:
    """Return one line that says what a step does to a table.

    An example is "shop_order (9 rows, 8 kB): scans the table, blocks nothing".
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
        return "no client uses it yet"
    blocked = _BLOCKS[lock.blocks]
    blocks_whole_table = lock.blocks >= Blocks.WRITES
    if blocks_whole_table and not effect.long_lock:
        return f"blocks {blocked} for a moment ({lock.name})"
    return f"blocks {blocked} ({lock.name})"


def _describe_size(size: TableSize | None) -> str:
    if size is None:
        return "new"
    rows = "1 row" if size.rows == 1 else f"{size.rows:,} rows"
    if size.total_bytes is None:
        return rows
    disk_space = format_bytes(size.total_bytes)
    return f"{rows}, {disk_space}"


def as_json(
    plan: Sequence[PlannedStep], postponed: Sequence[Migration]
) -> dict[str, object]:
    """Return the steps of a plan, and the postponed migrations, for ``json.dumps()``.

    Each step also has the keys of its most affected table.
    """
    return {
        "steps": [_step_as_json(planned) for planned in plan],
        "postponed": [str(migration) for migration in postponed],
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
        "sql": [statement.sql for statement in step.statements],
        "unknown": list(planned.caveats),
        "warnings": [lock.sentence for lock in planned.long_locks],
        "remedies": [lock.remedy for lock in planned.long_locks],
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
