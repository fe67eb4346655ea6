"""The plan of a command: its steps, each with what it does to its tables. Nothing is run."""

import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from django.core.management import CommandError
from django.db import DatabaseError, connections
from django.db.migrations.exceptions import IrreversibleError

from syzygy import sql
from syzygy.backends.base import NO_LOCK, PROBE_TABLE, ROW_LOCKS, UNKNOWN_WORK
from syzygy.backends.errors import get_reason
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Access, Blocks, Lock, Statement, TableSize, Work
from syzygy.changes import get_change
from syzygy.changes.base import Context
from syzygy.planning.planner import Planner
from syzygy.planning.steps import (
    Database,
    MigrationRun,
    Record,
    Step,
    StepKind,
    is_above_lock_limit,
)
from syzygy.stages.ordering import flatten
from syzygy.stages.split import get_key

_WRITES = re.compile(
    r"\s*(/\*.*?\*/\s*)?(ALTER|CALL|CREATE|DELETE|DROP|INSERT|MERGE|REPLACE|TRUNCATE|UPDATE)\b"
    r"|\s*WITH\b.*\b(DELETE|INSERT|UPDATE)\b"
    r"|.*\b(nextval|setval)\s*\(",
    re.IGNORECASE | re.DOTALL,
)


class WriteWhilePlanning(DatabaseError):
    """Code of the project, such as the default of a field, has tried to write during a preview."""


@dataclass(frozen=True)
class TableEffect:
    """What a step does to one table: its strongest lock, and how much of the table it reads.

    ``size`` is ``None`` if the table doesn't exist yet. ``long_lock`` is the lock that
    blocks other clients for as long as the step scans or rewrites a table, if there is
    one. For ``assumption`` and ``reason``, see ``Access``.
    """

    table: str
    size: TableSize | None
    is_large: bool
    lock: Lock = NO_LOCK
    work: Work = Work.NONE
    long_lock: Lock | None = None
    assumption: str = ""
    reason: str = ""


@dataclass(frozen=True)
class LongLock:
    """A lock that blocks the clients of a table while a step goes through a large table.

    ``sentence`` names the table and the reason. With ``is_refused``, ``migrate``
    doesn't take it.
    """

    table: str
    sentence: str
    is_refused: bool


class Activity(Enum):
    """A kind of slow work. Within a kind, the time for a row is roughly the same."""

    BACKFILL = "backfill"
    INDEX_BUILD = "index build"
    REWRITE = "rewrite"
    VALIDATION = "validation"
    VERIFICATION = "verification"
    # Python code, or a statement for which the plan assumes the worst.
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class SlowWork:
    """What takes the time of a step. ``seconds`` is estimated from the journal, if that can."""

    activity: Activity
    table: str
    rows: int
    is_large: bool
    seconds: float | None


@dataclass(frozen=True)
class PlannedStep:
    """A step with its ``effects``, of which the first is the one that matters most.

    ``slow_work`` is set if it goes through all rows of an existing table.
    """

    step: Step
    effects: Sequence[TableEffect]
    caveats: Sequence[str]
    long_locks: Sequence[LongLock] = ()
    slow_work: SlowWork | None = None


def make_plan(planner: Planner, *, validates: bool = True) -> list[PlannedStep]:
    """Return the steps that a command would run. Changes nothing, and needs no write privilege.

    Raises the errors with which the command would be refused, unless ``validates`` is
    false.
    """
    preview = planner.for_preview()
    return [
        assess(preview.database, step)
        for step in _preview(preview, validates=validates)
    ]


def has_pending_changes(planner: Planner) -> bool:
    """Return whether a command would apply a migration, or change a table or a row."""
    if planner.schedule.plan:
        return True
    with closing(_preview(planner.for_preview(), validates=False)) as steps:
        return any(step.is_pending_change for step in steps)


def _preview(planner: Planner, *, validates: bool) -> Any:
    """Yield the steps of a planner, which continues as if each step had run."""
    database = planner.database
    forecast = database.forecast
    is_behind = False  # Whether an earlier step would have changed the database.
    with ExitStack() as stack:
        for connection in connections.all():
            stack.enter_context(connection.execute_wrapper(_refuse_writes))
        try:
            for item in planner.steps(planner.get_state(), validates=validates):
                if isinstance(item, Record):
                    item.write()
                elif isinstance(item, Step):
                    yield item
                    is_behind = is_behind or item.is_pending_change
                    for statement in item.statements:
                        forecast.add(statement)
                    if item.kind is not StepKind.CHECK:
                        forecast.caveats.clear()
        except (CommandError, IrreversibleError):
            raise
        except Exception as error:
            # The default of a field may be any function, and may need what an earlier
            # step does.
            if not (is_behind or isinstance(error, WriteWhilePlanning)):
                raise
            reason = f"{type(error).__name__}: {get_reason(error)}"
            yield from _list_remaining_migrations(planner, reason)


def _refuse_writes(execute: Callable[..., Any], statement: str, *args: Any) -> Any:
    is_probe = PROBE_TABLE in statement or "pg_temp." in statement
    if _WRITES.match(statement) and not is_probe:
        raise WriteWhilePlanning(f"planning it would run {statement[:60]}")
    return execute(statement, *args)


def _list_remaining_migrations(planner: Planner, reason: str) -> Iterator[Step]:
    """Yield a step without SQL for each migration that the preview hasn't reached."""
    caveats = [f"it can't be planned before the earlier steps have run: {reason}"]
    state = planner.get_state()
    context = Context(planner.connection, planner.stage, state, state, conversions=())
    for migration, is_backward in planner.schedule.plan:
        is_applied = (
            migration.app_label,
            migration.name,
        ) in planner.loader.applied_migrations
        if is_applied != is_backward:
            continue
        operations = flatten(migration.operations)
        changes = [
            get_change(operation, migration.app_label) for operation in operations
        ]
        yield Step(
            StepKind.MIGRATION,
            "; ".join(operation.describe() for operation in migration.operations),
            _do_nothing,
            get_key(migration),
            is_destructive=any(
                change.destroys_data(context, is_backward=is_backward)
                for change in changes
            ),
            caveats=caveats,
            migration_run=MigrationRun(migration, is_backward),
        )
    description = "Create or remove the temporary changes"
    yield Step(StepKind.SCHEMA, description, _do_nothing, caveats=caveats)


def _do_nothing() -> None:
    pass


def assess(database: Database, step: Step) -> PlannedStep:
    """Find out what a step does to its tables. The forecast has the steps before it."""
    effects = _find_effects(database, step)
    ordered = sorted(
        effects.values(), key=lambda effect: _rank(effect, step), reverse=True
    )
    caveats = _find_caveats(database, step, ordered)
    long_locks = list(_find_long_locks(database, step, ordered))
    slow_work = _find_slow_work(database, step, ordered)
    if database.is_preview:
        step = replace(step, statements=list(_add_online_clauses(database, step)))
    return PlannedStep(step, ordered, caveats, long_locks, slow_work)


def _find_effects(database: Database, step: Step) -> dict[str, TableEffect]:
    effects: dict[str, TableEffect] = {}
    held: dict[str, Lock] = {}
    names = database.forecast.copy()  # The step itself may rename a table.
    for statement in step.statements:
        names.add(statement)
    for accesses in [*_analyze(database, step), step.accesses]:
        if not step.is_atomic:
            held.clear()
        for access in accesses:
            if access == UNKNOWN_WORK:
                _assume_the_worst(effects, held, access.assumption)
            elif table := access.table or step.table:
                effect = effects.get(table) or _measure(database, table, names)
                effects[table] = _add_access(effect, access)
                held[table] = max(held.get(table, NO_LOCK), access.lock)
        if any(
            access.work and effects[access.table].size
            for access in accesses
            if access.table
        ):
            for table, lock in _select_blocking(held):
                effects[table] = replace(effects[table], long_lock=lock)
    if step.runs_python:
        _assume_the_worst(effects, held, "Python code runs while the lock is held")
    return effects


def _assume_the_worst(
    effects: dict[str, TableEffect], held: dict[str, Lock], why: str
) -> None:
    """Count work of an unknown duration as a scan of each table that is locked meanwhile."""
    for table, lock in _select_blocking(held):
        worst = Access(table, lock, Work.SCAN, why)
        effects[table] = replace(_add_access(effects[table], worst), long_lock=lock)


def _add_online_clauses(database: Database, step: Step) -> Iterator[Statement]:
    """Yield the statements of a step as they are sent. See ``Database.is_guarded``."""
    forecast = database.forecast.copy()
    for statement in step.statements:
        if database.is_guarded(
            statement.table, allows_long_locks=step.allows_long_locks
        ):
            yield replace(
                statement, sql=database.backend.get_online_sql(statement, forecast)
            )
        else:
            yield statement
        forecast.add(statement)


def _find_slow_work(
    database: Database, step: Step, effects: Sequence[TableEffect]
) -> SlowWork | None:
    sizes = {
        effect: effect.size.rows for effect in effects if effect.work and effect.size
    }
    if not sizes:
        return None
    effect = max(sizes, key=sizes.__getitem__)
    activity, rows = _get_activity(step, effect), sizes[effect]
    seconds = _estimate(database, activity, rows) if effect.is_large else None
    return SlowWork(activity, effect.table, rows, effect.is_large, seconds)


def _get_activity(step: Step, effect: TableEffect) -> Activity:
    if step.runs_python or effect.assumption:
        return Activity.UNKNOWN
    if step.kind is StepKind.CHECK:
        return Activity.VERIFICATION
    if effect.lock == ROW_LOCKS:
        return Activity.BACKFILL
    if effect.work is Work.REWRITE:
        return Activity.REWRITE
    if any(statement.matches(r"\b(INDEX|UNIQUE)\b") for statement in step.statements):
        return Activity.INDEX_BUILD
    return Activity.VALIDATION


def _estimate(database: Database, activity: Activity, rows: int) -> float | None:
    """Return the seconds for these rows at the rate of the most similar earlier step."""
    timings = database.journal.get_timings()
    timings = [timing for timing in timings if timing.activity == activity.value]
    if not timings or not rows:
        return None
    similar = min(timings, key=lambda timing: abs(math.log(timing.rows / rows)))
    return similar.seconds * rows / similar.rows


def _find_long_locks(
    database: Database, step: Step, effects: Sequence[TableEffect]
) -> Iterator[LongLock]:
    scanned = [effect for effect in effects if effect.is_large and effect.work]
    locked = [effect for effect in effects if effect.long_lock and effect.size]
    pairs = [(effect, effect) for effect in scanned if effect in locked]
    # A transaction keeps the locks of its earlier statements.
    if scanned and not pairs:
        pairs = [(effect, scanned[0]) for effect in locked]
    is_accepted = database.accepts_long_locks or step.allows_long_locks
    for effect, slow in pairs:
        subject = "it" if slow is effect else slow.table
        verb = "rewritten" if slow.work is Work.REWRITE else "scanned"
        reason = (
            slow.reason or step.obstacle or slow.assumption or "it has no online form"
        )
        sentence = f"{effect.table} is locked while {subject} is {verb}: {reason}."
        is_refused = not is_accepted and is_above_lock_limit(slow.size)
        yield LongLock(effect.table, sentence, is_refused)


def _analyze(database: Database, step: Step) -> Iterator[list[Access]]:
    """Yield what each statement of a step does to tables."""
    forecast = database.forecast.copy()
    for statement in _split(step.statements):
        yield database.backend.analyze(statement, forecast)
        forecast.add(statement)


def _select_blocking(locks: dict[str, Lock]) -> list[tuple[str, Lock]]:
    return [
        (table, lock) for table, lock in locks.items() if lock.blocks >= Blocks.WRITES
    ]


def _split(statements: Sequence[Statement]) -> Iterator[Statement]:
    """Yield single statements. On PostgreSQL, Django sends a whole ``RunSQL`` in one piece."""
    for statement in statements:
        is_ours = statement.template or statement.parts or statement.is_prepared
        if (
            is_ours
            or statement.matches(r"^CREATE TRIGGER\b")
            or not statement.matches(r";|--|/\*")
        ):
            yield statement
        else:
            yield from map(Statement, sql.statements(statement.sql))


def _measure(database: Database, table: str, forecast: Forecast) -> TableEffect:
    current_name = forecast.get_current_name(table)
    size = database.backend.read_size(current_name)
    return TableEffect(
        table, size, size is not None and database.backend.is_large(current_name)
    )


def _add_access(effect: TableEffect, access: Access) -> TableEffect:
    return replace(
        effect,
        lock=max(effect.lock, access.lock),
        work=max(effect.work, access.work),
        assumption=effect.assumption or access.assumption,
        reason=effect.reason or access.reason,
    )


def _rank(effect: TableEffect, step: Step) -> tuple[object, ...]:
    return (
        effect.is_large and bool(effect.long_lock),
        effect.table == step.table,
        effect.work,
    )


def _find_caveats(
    database: Database, step: Step, effects: Sequence[TableEffect]
) -> list[str]:
    if step.kind is StepKind.CHECK:
        return []
    forecast = database.forecast
    caveats = [*step.caveats, *forecast.caveats]
    if forecast.is_resumed:
        caveats.append("it depends on how far the interrupted run has come")
    caveats += [
        f"the catalog doesn't have {effect.table} under that name yet"
        for effect in effects
        if effect.table in forecast.renamed_tables
    ]
    return list(dict.fromkeys(caveats))
