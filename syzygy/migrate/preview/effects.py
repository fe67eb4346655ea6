"""Work out how one step affects each table, and whether it takes a long lock."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from textwrap import shorten

from syzygy import third_party
from syzygy.analysis.sql.locks import NO_LOCK, Blocks, Lock, Work
from syzygy.analysis.sql.text import parse
from syzygy.analysis.table_changes import TableChange
from syzygy.database.backends.base import UNKNOWN_WORK, Backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.statements import (
    Access,
    LongLockCause,
    Statement,
    TableSize,
)
from syzygy.diagnostics import Diagnostic, Level, Prose
from syzygy.migrate.online.long_lock_causes import ACCEPT_LOCK, LOCK_IS_ACCEPTED
from syzygy.migrate.steps.database import Database, is_above_lock_limit
from syzygy.migrate.steps.step import Step, StepKind
from syzygy.utils.output import format_names


@dataclass(frozen=True)
class TableEffect:
    """How a step affects one table: its strongest lock, and any scan or rewrite.

    ``size`` is ``None`` if the table doesn't exist yet. ``long_lock`` is the lock, if
    any, that blocks other clients for as long as the step scans or rewrites a table.
    If ``work`` is only a worst-case guess, ``assumption`` says why.

    ``lock_causes`` maps each reason why the work can't be done online to the first
    statement it applies to. ``statement`` is the first statement that scans or rewrites
    the table while the step holds a blocking lock.
    """

    table: str
    size: TableSize | None
    is_large: bool
    lock: Lock = NO_LOCK
    work: Work = Work.NONE
    long_lock: Lock | None = None
    assumption: str = ""
    lock_causes: Mapping[LongLockCause, Statement | None] = field(
        default_factory=dict, compare=False
    )
    statement: Statement | None = field(default=None, compare=False)


@dataclass(frozen=True)
class LongLock:
    """A lock that blocks clients while a step scans or rewrites a large table.

    ``remedy`` says how to avoid the lock, and ``is_refused`` says whether ``migrate``
    will refuse to take it.
    """

    tables: tuple[str, ...]
    # The table being scanned or rewritten, or "" if it's the same as ``tables``.
    other_table: str
    work: Work
    cause: str
    remedy: Prose
    is_refused: bool
    # The schema change that needs the lock, if known.
    change: TableChange | None = field(compare=False)

    @property
    def sentence(self) -> str:
        """A sentence that says which tables are locked and why."""
        locked, slow = f"{format_names(self.tables)} is", "it is"
        if len(self.tables) > 1:
            locked, slow = f"{format_names(self.tables)} are", "they are"
        if self.other_table:
            slow = f"{self.other_table} is"
        verb = "rewritten" if self.work is Work.REWRITE else "scanned"
        return f"{locked} locked while {slow} {verb}: {self.cause}."

    def diagnose(self) -> Diagnostic:
        """Return a warning about the lock. The caller fills in its location."""
        return Diagnostic(
            Level.WARNING, code="long-lock", reason=self.sentence, advice=self.remedy
        )


@dataclass(frozen=True)
class PlannedStep:
    """A step and its ``effects`` on tables, with the most important effect first.

    ``caveats`` lists reasons why the SQL may be different when the step really runs.
    """

    step: Step
    effects: Sequence[TableEffect]
    caveats: Sequence[str]
    long_locks: Sequence[LongLock] = ()

    @property
    def is_refused(self) -> bool:
        """Whether ``migrate`` will refuse to run the step because of a long lock."""
        return any(lock.is_refused for lock in self.long_locks)

    @property
    def touches_large_table(self) -> bool:
        """Whether the step locks, reads or changes a large table."""
        return any(effect.is_large for effect in self.effects)

    @property
    def is_non_blocking(self) -> bool:
        """Whether other connections can keep writing to every table during a slow step.

        This is false for a step whose only work needs a blocking lock, such as adding a
        column. That's normally quick, but if it does turn out to be slow, writes to the
        table have to wait for it.
        """
        if self.step.runs_python or not self.effects:
            return False
        if any(effect.long_lock for effect in self.effects):
            return False
        if self.slowest_effect:
            return True
        return all(effect.lock.blocks < Blocks.WRITES for effect in self.effects)

    @property
    def slowest_effect(self) -> TableEffect | None:
        """The effect on the largest table (by rows) that the step scans or rewrites."""
        rows_by_effect = {}
        for effect in self.effects:
            if effect.work and effect.size:
                rows_by_effect[effect] = effect.size.rows
        return max(rows_by_effect, key=lambda key: rows_by_effect[key], default=None)


def assess(database: Database, step: Step) -> PlannedStep:
    """Work out a step's effects on tables, and return it as a ``PlannedStep``.

    In a preview, the earlier steps haven't really run, so their statements must have
    been added to ``database.forecast``.
    """
    effects = _find_effects(database, step)
    effects.sort(key=lambda effect: _get_importance(effect, step), reverse=True)
    caveats = _find_caveats(database, step, effects)
    long_locks = _find_long_locks(database, step, effects)
    if database.forecast.is_printed:
        step = replace(step, statements=_get_statements_as_sent(database, step))
    hide = database.forecast.hide_computed_defaults
    shown = [replace(sent, sql=hide(sent.sql)) for sent in step.statements]
    return PlannedStep(replace(step, statements=shown), effects, caveats, long_locks)


def _find_effects(database: Database, step: Step) -> list[TableEffect]:
    # The step may rename a table, but the table's size has to be looked up under the
    # name it has now. The forecast, which lists the statements planned so far, can
    # supply that name, so add this step's statements to a copy of it.
    forecast = database.forecast.copy()
    for statement in step.statements:
        forecast.add(statement)

    tracker = _EffectTracker(database.backend, forecast)
    accesses_by_statement = list(_analyze_statements(database, step))
    for source, accesses in [*accesses_by_statement, (None, step.accesses)]:
        if not step.is_atomic:
            tracker.release_locks()
        for access in accesses:
            table = access.table or step.table
            if access == UNKNOWN_WORK:
                tracker.assume_the_worst(access.assumption)
            elif table:
                tracker.add_access(table, access, source)
        for access in accesses:
            if tracker.reads_existing_table(access):
                tracker.mark_locks_as_long()
                tracker.blame(access.table, source)
    if step.runs_python:
        # This includes code that runs before a table is locked. PostgreSQL checks the
        # foreign keys that the code wrote at commit, while the lock is still held.
        tracker.assume_the_worst("Python code runs in the same transaction")
    return list(tracker.effects.values())


class _EffectTracker:
    """Builds a ``TableEffect`` for each table, tracking the locks that a step holds."""

    def __init__(self, backend: Backend, forecast: Forecast) -> None:
        self.backend = backend
        self.forecast = forecast
        self.effects: dict[str, TableEffect] = {}
        self.held_locks: dict[str, Lock] = {}

    def add_access(
        self, table: str, access: Access, source: Statement | None = None
    ) -> None:
        """Add a statement's lock and any scan or rewrite to the effect on ``table``.

        The lock counts as held until :meth:`release_locks` is called.
        """
        effect = self.effects.get(table)
        if effect is None:
            effect = self._measure(table)
        lock_causes = dict(effect.lock_causes)
        if access.lock_cause:
            lock_causes.setdefault(access.lock_cause, source)
        self.effects[table] = replace(
            effect,
            lock=max(effect.lock, access.lock),
            work=max(effect.work, access.work),
            assumption=effect.assumption or access.assumption,
            lock_causes=lock_causes,
        )
        held_lock = self.held_locks.get(table, NO_LOCK)
        self.held_locks[table] = max(held_lock, access.lock)

    def release_locks(self) -> None:
        """Release all locks, as the end of a transaction does."""
        self.held_locks.clear()

    def mark_locks_as_long(self) -> None:
        """Mark the blocking locks held right now as lasting for a scan or rewrite."""
        for table, lock in self._get_blocking_locks().items():
            effect = self.effects[table]
            self.effects[table] = replace(effect, long_lock=lock)

    def blame(self, table: str, statement: Statement | None) -> None:
        """Record which statement scans or rewrites a table under a blocking lock."""
        effect = self.effects[table]
        if effect.statement is None and self._get_blocking_locks():
            self.effects[table] = replace(effect, statement=statement)

    def assume_the_worst(self, assumption: str) -> None:
        """Assume a scan of every table on which the step holds a blocking lock.

        This is for work of unknown duration, such as Python code. ``assumption`` tells
        the user why it was assumed.
        """
        for table, lock in self._get_blocking_locks().items():
            scan = Access(table, lock, Work.SCAN, assumption=assumption)
            self.add_access(table, scan)
        self.mark_locks_as_long()

    def reads_existing_table(self, access: Access) -> bool:
        """Return whether an access scans or rewrites a table that already exists.

        The access must have been passed to :meth:`add_access` first.
        """
        if not access.table or not access.work:
            return False
        return self.effects[access.table].size is not None

    def _get_blocking_locks(self) -> dict[str, Lock]:
        return {
            table: lock
            for table, lock in self.held_locks.items()
            if lock.blocks >= Blocks.WRITES
        }

    def _measure(self, table: str) -> TableEffect:
        """Look up a table's size and return a ``TableEffect`` with no locks yet."""
        current_name = self.forecast.get_current_name(table)
        size = self.backend.catalog.read_size(current_name)
        is_large = size is not None and self.backend.catalog.is_large(current_name)
        return TableEffect(table, size, is_large)


def _analyze_statements(
    database: Database, step: Step
) -> Iterator[tuple[Statement, list[Access]]]:
    """Yield each of a step's statements with the locks and scans that it needs."""
    forecast = database.forecast.copy()
    for script in step.statements:
        for statement in _split(script):
            yield statement, database.backend.analyzer.analyze(statement, forecast)
            forecast.add(statement)


def _split(script: Statement) -> list[Statement]:
    """Split a SQL script into individual statements.

    This is needed on PostgreSQL, where Django sends a whole ``RunSQL`` in one piece.
    """
    # Don't split CREATE TRIGGER. On MySQL and SQLite, its body isn't quoted, so the
    # semicolons in it would look like statement separators.
    if script.is_generated or script.matches(r"^CREATE TRIGGER [^;]*\b(BEGIN|THEN)\b"):
        return [script]
    statements = parse(script.sql, script.vendor)
    return [
        replace(script, sql=parsed.sql, key="", change=None) for parsed in statements
    ]


def _get_importance(effect: TableEffect, step: Step) -> tuple[bool, bool, Work]:
    blocks_large_table = effect.is_large and effect.long_lock is not None
    is_main_table = effect.table == step.table
    return blocks_large_table, is_main_table, effect.work


def _find_caveats(
    database: Database, step: Step, effects: Sequence[TableEffect]
) -> list[str]:
    """Return the distinct reasons why a step's SQL may differ when it really runs."""
    if step.kind is StepKind.CHECK:
        return []
    forecast = database.forecast
    caveats = [*step.caveats, *forecast.caveats]
    if forecast.is_resumed:
        caveats.append("it depends on how far the interrupted run got")
    caveats += [
        f"the table hasn't been renamed to {effect.table} yet"
        for effect in effects
        if effect.table in forecast.renamed_tables
    ]
    return list(dict.fromkeys(caveats))


def _find_long_locks(
    database: Database, step: Step, effects: Sequence[TableEffect]
) -> list[LongLock]:
    scanned = [effect for effect in effects if effect.is_large and effect.work]
    if not scanned:
        return []
    locked = [effect for effect in effects if effect.long_lock and effect.size]
    scanned_and_locked = [effect for effect in scanned if effect in locked]
    pairs = [(effect, effect) for effect in scanned_and_locked]
    if not pairs:
        # A transaction holds on to the locks from its earlier statements, so even a
        # scan that blocks nothing by itself prolongs the locks on other tables.
        pairs = [(effect, scanned[0]) for effect in locked]
    long_locks: list[LongLock] = []
    for locked_effect, scanned_effect in pairs:
        long_locks += _make_long_locks(
            database, step, locked=locked_effect, scanned=scanned_effect
        )
    return _merge_tables(long_locks)


def _merge_tables(locks: Sequence[LongLock]) -> list[LongLock]:
    """Merge locks that differ only in their tables."""
    tables_by_lock: dict[LongLock, tuple[str, ...]] = defaultdict(tuple)
    for lock in locks:
        tables_by_lock[replace(lock, tables=())] += lock.tables
    return [replace(lock, tables=tables) for lock, tables in tables_by_lock.items()]


def _make_long_locks(
    database: Database, step: Step, *, locked: TableEffect, scanned: TableEffect
) -> Iterator[LongLock]:
    """Yield the long locks held on ``locked`` while ``scanned`` is being scanned.

    There's a ``LongLock`` for each reason why that scan or rewrite can't be done
    online. The two arguments may refer to the same table.
    """
    is_accepted = database.allow_long_locks or step.allow_long_locks
    lock_causes = scanned.lock_causes or {
        _explain_long_lock(database, step, scanned): scanned.statement
    }
    for lock_cause, statement in lock_causes.items():
        remedy = lock_cause.remedy
        if step.allow_long_locks:
            remedy = LOCK_IS_ACCEPTED
        elif step.owner and third_party.is_third_party(step.owner[0]):
            remedy = f"{ACCEPT_LOCK} The migration belongs to a third-party app."
        yield LongLock(
            tables=(locked.table,),
            other_table="" if scanned is locked else scanned.table,
            work=scanned.work,
            cause=lock_cause.cause,
            remedy=remedy,
            is_refused=not is_accepted and is_above_lock_limit(scanned.size),
            change=statement.change if statement else None,
        )


def _explain_long_lock(
    database: Database, step: Step, scanned: TableEffect
) -> LongLockCause:
    """Return why a step takes a long lock, and how to avoid it.

    This is the fallback for when analyzing the step's statements didn't give a reason.
    """
    backend = database.backend
    statement = scanned.statement
    sql = _abbreviate(statement, database.forecast) if statement else ""
    # First check whether the statement itself can't run online. Prefer that reason to
    # step.lock_cause (such as "its migration also runs Python code or SQL"), since
    # moving such a statement to a separate migration wouldn't avoid the lock.
    lock_cause = None
    if statement and statement.change:
        lock_cause = backend.analyzer.predict_lock_cause(statement.change)
    if statement and not lock_cause:
        lock_cause = backend.analyzer.explain_long_lock(statement)
    if lock_cause:
        return lock_cause
    is_own_sql = statement and not statement.is_generated
    if statement and is_own_sql and statement.locking.lock.blocks >= Blocks.WRITES:
        return LongLockCause(f"it runs {sql}", ACCEPT_LOCK)
    if step.lock_cause:
        return step.lock_cause
    if scanned.assumption or statement is None:
        cause = scanned.assumption or "it updates all rows in one transaction"
        return LongLockCause(cause, ACCEPT_LOCK)
    return LongLockCause(f"the server can't run {sql} online", ACCEPT_LOCK)


def _abbreviate(statement: Statement, forecast: Forecast) -> str:
    sql = forecast.hide_computed_defaults(statement.sql)
    return shorten(sql, width=120, placeholder=" ...")


def _get_statements_as_sent(database: Database, step: Step) -> list[Statement]:
    """Return a step's statements as they'll be sent to the server.

    On MySQL, a statement may get a clause such as ``ALGORITHM=INSTANT``, so that it
    can't take a long lock (see ``Database.is_guarded``) or lose rows.
    """
    forecast = database.forecast.copy()
    statements = []
    for statement in step.statements:
        is_guarded = database.is_guarded(
            statement.table, allow_long_locks=step.allow_long_locks
        )
        analyzer = database.backend.analyzer
        sql = analyzer.get_sent_sql(statement, forecast, is_guarded=is_guarded)
        statements.append(replace(statement, sql=sql))
        forecast.add(statement)
    return statements
