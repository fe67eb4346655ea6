"""The plan as text for people, and as JSON for programs."""

from collections.abc import Iterator, Sequence
from typing import Any

from syzygy.backends.base import NO_LOCK
from syzygy.backends.statements import Blocks, Work
from syzygy.output import format_bytes, format_duration
from syzygy.planning.plan import PlannedStep, TableEffect
from syzygy.planning.steps import StepKind

_BLOCKS = {
    Blocks.NOTHING: "nothing",
    Blocks.CHANGED_ROWS: "writes to the changed rows",
    Blocks.WRITES: "writes",
    Blocks.READS_AND_WRITES: "reads and writes",
}
_WORK = {Work.SCAN: "scans the table", Work.REWRITE: "rewrites the table"}


def as_text(plan: Sequence[PlannedStep], *, shows_sql: bool) -> Iterator[str]:
    """Yield the lines of a plan."""
    width = len(str(len(plan)))
    for number, planned in enumerate(plan, start=1):
        title = ": ".join(
            filter(None, [planned.step.migration, planned.step.description])
        )
        yield f"  {number:{width}}. {title}"
        for line in _describe_step(planned, shows_sql=shows_sql):
            yield f"{'':{width + 6}}{line}"


def _describe_step(planned: PlannedStep, *, shows_sql: bool) -> Iterator[str]:
    step = planned.step
    if step.kind is not StepKind.JOURNAL:
        yield from map(describe_effect, planned.effects)
    work = planned.slow_work
    if work and work.seconds is not None:
        duration = format_duration(max(work.seconds, 1))
        yield f"Takes about {duration}, at the rate of an earlier {work.activity.value}."
    for lock in planned.long_locks:
        yield f"WARNING: {lock.sentence}"
    if any(lock.is_refused for lock in planned.long_locks):
        yield "WARNING: migrate refuses this step without --allow-long-locks."
    if step.is_destructive:
        yield "DESTROYS DATA"
    for effect in planned.effects:
        if effect.assumption:
            yield f"Assumes the worst for {effect.table}, because {effect.assumption}."
    if planned.caveats:
        yield f"The SQL may differ, because {', and '.join(planned.caveats)}."
    if shows_sql:
        comment = "  -- in batches" if step.kind is StepKind.BACKFILL else ""
        yield from (f"{statement.sql};{comment}" for statement in step.statements)


def describe_effect(effect: TableEffect) -> str:
    """Return what a step does to a table, such as "shop_order (9 rows, 8 kB): scans the table"."""
    clauses = [_WORK[effect.work]] if effect.work and effect.size else []
    lock = effect.long_lock or effect.lock
    if lock == NO_LOCK:
        clauses.append("blocks nothing")
    elif effect.size is None:
        clauses.append("no client uses it yet")
    else:
        is_brief = lock.blocks >= Blocks.WRITES and not effect.long_lock
        duration = " for a moment" if is_brief else ""
        clauses.append(f"blocks {_BLOCKS[lock.blocks]}{duration} ({lock.name})")
    size = _describe_size(effect)
    return f"{effect.table} ({size}): {', '.join(clauses)}"


def _describe_size(effect: TableEffect) -> str:
    if effect.size is None:
        return "new"
    count = effect.size.rows
    rows = "1 row" if count == 1 else f"{count:,} rows"
    if effect.size.total_bytes is None:
        return rows
    return f"{rows}, {format_bytes(effect.size.total_bytes)}"


def as_json(plan: Sequence[PlannedStep]) -> list[dict[str, Any]]:
    """Return the steps of a plan. Each also has the keys of its most affected table."""
    steps = []
    for planned in plan:
        step = planned.step
        main_effect = (
            planned.effects[0] if planned.effects else TableEffect("", None, False)
        )
        steps.append(
            {
                "migration": step.migration,
                "description": step.description,
                "kind": step.kind.value,
                **_effect_as_json(main_effect),
                "seconds": planned.slow_work.seconds if planned.slow_work else None,
                "destructive": step.is_destructive,
                "sql": [statement.sql for statement in step.statements],
                "unknown": list(planned.caveats),
                "warnings": [lock.sentence for lock in planned.long_locks],
                "refused": any(lock.is_refused for lock in planned.long_locks),
                "tables": [_effect_as_json(effect) for effect in planned.effects],
            }
        )
    return steps


def _effect_as_json(effect: TableEffect) -> dict[str, Any]:
    lock = effect.long_lock or effect.lock
    return {
        "table": effect.table or None,
        "rows": effect.size.rows if effect.size else None,
        "bytes": effect.size.total_bytes if effect.size else None,
        "lock": None if lock == NO_LOCK else lock.name,
        "blocks": _BLOCKS[lock.blocks],
        "scans": effect.work >= Work.SCAN,
        "rewrites": effect.work is Work.REWRITE,
        "long_lock": effect.long_lock is not None,
        "assumption": effect.assumption or None,
    }
