"""Plans the steps that run one migration, or one operation of a temporary change."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.models import Expression

from syzygy import states
from syzygy.analysis.description import describe, flatten
from syzygy.analysis.fields import get_table
from syzygy.backends.editor import EditorOptions
from syzygy.backends.statements import Obstacle, Statement
from syzygy.journal.records import Entry, EntryKey, EntryKind, EntryStatus
from syzygy.online.obstacles import (
    find_obstacle,
    find_obstacle_in_reverse,
    suggest_separate_files,
)
from syzygy.online.planner import OnlinePlanner
from syzygy.online.prebuilt import forget_taken_over_columns
from syzygy.online.takeover import Takeover
from syzygy.operations import find_conversions
from syzygy.rows.defaults import get_purpose
from syzygy.sql.transactions import find_isolation_level
from syzygy.states import model_key
from syzygy.steps.alteration import Alteration
from syzygy.steps.collecting import CollectedSQL, Collector
from syzygy.steps.concerned_tables import may_concern_large_table
from syzygy.steps.database import Database
from syzygy.steps.gaps import QUEUEING, find_gaps, guarding
from syzygy.steps.running import Runner
from syzygy.steps.step import Step, StepKind, Steps, StepsToState
from syzygy.transitional.elements import get_state_field
from syzygy.transitional.recording import recorded
from syzygy.transitional.translation import locate


class AlterationPlanner:
    """Plans one alteration. Call :meth:`steps` once."""

    def __init__(self, database: Database, alteration: Alteration) -> None:
        self.database = database
        self.alteration = alteration
        self.runner = Runner(database, alteration)

    def steps(self) -> StepsToState:
        """Yield the steps that do the slow work, and then the migration's own step.

        Return the state of the database afterwards.
        """
        alteration = self.alteration
        database = self.database
        backend = database.backend
        resumption = self.runner.resumption
        entries = []
        if database.is_in_use or backend.resumes_operations:
            entries = database.journal.get_entries()
        has_leftovers = any(entry.key.kind.is_prebuilt for entry in entries)
        if has_leftovers:
            yield from forget_taken_over_columns(database, self._is_declared)
        obstacle = self._find_obstacle()
        has_large_table = may_concern_large_table(
            database, [alteration.migration], alteration.state
        )
        can_run_online = backend.backfills_online and obstacle is None
        is_online = has_large_table and can_run_online
        options = self._get_editor_options(is_online=is_online)
        collect_sql = partial(self._collect_sql, options)
        gaps = find_gaps(database, alteration)
        with guarding(database, gaps):
            yield from resumption.steps(entries, collect_sql)
        # Collecting the SQL takes as long as running it on small tables.
        if database.is_preview or has_large_table or has_leftovers:
            collected = collect_sql(resumption.get_remaining())
        else:
            collected = CollectedSQL()
        online_planner = OnlinePlanner(database, alteration.owner)
        prebuilt = online_planner.prebuilt
        takeover = Takeover(obstacle=obstacle)
        try:
            if is_online:
                takeover = yield from online_planner.steps(
                    collected, self.runner.resulting_state
                )
            if has_leftovers:
                yield from prebuilt.drop_conflicting_leftovers(
                    collected.statements, self._is_obsolete
                )
            step = self._make_step(
                collected, online_planner, options, takeover, entries
            )
            step = replace(step, warnings=[QUEUEING] if gaps else [])
            with guarding(database, gaps):
                yield replace(step, may_concern_large_table=has_large_table)
        except (Exception, KeyboardInterrupt) as error:
            yield from online_planner.abort(error)
            raise
        if database.is_preview:
            self._draft_journal(collected.statements)
            prebuilt.forget_all()
            resumption.point.forget()
        self._remember_defaults()
        yield from prebuilt.drop_unused()
        if database.is_in_use and not alteration.is_backward:
            yield from self._analyze_expressions()
        return self.runner.resulting_state

    def _get_editor_options(self, *, is_online: bool) -> EditorOptions:
        alteration = self.alteration
        database = self.database
        # The history of a new database may drop columns that its own views use.
        find_views = database.backend.find_views if database.is_in_use else None
        return EditorOptions(
            find_views=find_views,
            is_temporary=alteration.migration_run is None,
            only_ends_changes=alteration.only_ends_changes,
            precedes_dropped_column=alteration.precedes_dropped_column,
            separates_constraints=is_online and database.backend.builds_online,
            is_guarded=partial(
                database.is_guarded, allow_long_locks=self._allow_long_locks
            ),
        )

    def _collect_sql(
        self, options: EditorOptions, migration: Migration
    ) -> CollectedSQL:
        state, is_backward = self.alteration.state, self.alteration.is_backward
        collector = Collector(self.database, options)
        return collector.collect(migration, state, is_backward=is_backward)

    def _analyze_expressions(self) -> Steps:
        """Collect statistics for new indexes on expressions.

        Autovacuum wouldn't collect them until enough rows have changed.
        """
        database = self.database
        owner = self.alteration.owner
        for table in sorted(self._find_tables_with_new_expressions()):
            statements = database.backend.get_analyze_sql(table)
            if statements:
                description = f"Analyze {table}"
                yield database.make_sql_step(description, statements, owner, table)

    def _find_tables_with_new_expressions(self) -> set[str]:
        alias = self.database.connection.alias
        tables = set()
        migration = self.alteration.migration
        for operation in flatten(migration.operations):
            key = model_key(operation, migration.app_label)
            if not (key and _adds_expression(operation)):
                continue
            state = self.runner.resulting_state
            if key not in state.models:
                continue
            model = states.get_model(state, key)
            if operation.allow_migrate_model(alias, model):
                tables.add(model._meta.db_table)
        return tables

    @property
    def _allow_long_locks(self) -> bool:
        return self.alteration.owner in self.database.allow_long_locks_in

    def _is_declared(self, entry: Entry) -> bool:
        """Return whether a model has a prebuilt column even without the migration."""
        return locate(self.alteration.state, entry.key) is not None

    def _is_obsolete(self, leftover: Entry) -> bool:
        """Return whether an unused object was built for an older form of the migration.

        If the object belongs to this migration, and no step has used it, the
        migration's file has been edited since.
        """
        alteration = self.alteration
        key = alteration.migration.app_label, alteration.migration.name
        if alteration.is_backward or leftover.owner != key:
            return False
        if leftover.key.kind is EntryKind.PREBUILT_COLUMN:
            # A column that the migration gives to a model may already be in use.
            return locate(self.runner.resulting_state, leftover.key) is None
        return True

    def _find_obstacle(self) -> Obstacle | None:
        """Return the reason why no work can be done online, or ``None``."""
        alteration = self.alteration
        if self.database.connection.in_atomic_block:
            remedy = 'Call "migrate" outside of transaction.atomic().'
            return Obstacle("the command runs inside a transaction", remedy)
        obstacle = find_obstacle(alteration.migration)
        if obstacle is None and alteration.is_backward:
            return find_obstacle_in_reverse(alteration.migration)
        if obstacle is None:
            return None
        # The remedy has to name the operations as the project has written them.
        return find_obstacle(alteration.written_migration) or obstacle

    def _with_remedy(self, obstacle: Obstacle | None) -> Obstacle | None:
        """Return an obstacle that advises separate files, unless it has a remedy."""
        if obstacle is None or obstacle.remedy:
            return obstacle
        remedy = suggest_separate_files(
            self.alteration.written_migration, obstacle.cause
        )
        return Obstacle(obstacle.cause, remedy)

    def _make_step(
        self,
        collected: CollectedSQL,
        online_planner: OnlinePlanner,
        options: EditorOptions,
        takeover: Takeover,
        entries: Sequence[Entry],
    ) -> Step:
        alteration = self.alteration
        backend = self.database.backend
        is_atomic = self.runner.is_atomic
        # The prologue runs first in the migration's transaction.
        prologue = []
        if is_atomic:
            prologue += self._get_isolation_sql()
            prologue += takeover.lock_sql
            if any(entry.key.kind is EntryKind.SYNC_TRIGGER for entry in entries):
                prologue += backend.triggers.get_refresh_sql()
        statements = [Statement(sql, needs_no_scan=True) for sql in prologue]
        statements += takeover.replace(collected.statements)
        options = replace(options, replacements=takeover.get_replacements())
        taking_over = partial(
            online_planner.taking_over, is_backward=alteration.is_backward
        )
        run = partial(
            self.runner.run,
            options,
            prologue,
            taking_over,
            takeover.check_locked_tables,
        )
        return Step(
            kind=StepKind.MIGRATION if alteration.migration_run else StepKind.SCHEMA,
            description=alteration.description,
            run=run,
            owner=alteration.owner,
            table=self._find_table(),
            statements=statements,
            accesses=collected.accesses,
            is_atomic=is_atomic,
            destructive_operations=(
                alteration.destructive_operations if collected.statements else ()
            ),
            runs_python=collected.runs_python,
            allow_long_locks=self._allow_long_locks,
            caveats=[*collected.caveats, *takeover.caveats],
            obstacle=self._with_remedy(takeover.obstacle),
            migration_run=alteration.migration_run,
        )

    def _find_table(self) -> str:
        """Return the table of the first operation that affects an existing model."""
        alteration = self.alteration
        models = alteration.state.models
        for operation in flatten(alteration.migration.operations):
            key = model_key(operation, alteration.migration.app_label)
            if key and key in models:
                return get_table(key, models)
        return ""

    def _get_isolation_sql(self) -> list[str]:
        """Return the SQL for the isolation level that the migration begins by setting.

        PostgreSQL can't change the level after Syzygy's first query, but it accepts a
        repetition. A conversion keeps its own level. See ``steps/running.py``.
        """
        migration = self.alteration.migration
        descriptions = describe(migration.operations, migration.app_label)
        if not descriptions:
            return []
        if self.alteration.is_backward:
            sql = descriptions[-1].reverse_sql
        else:
            sql = descriptions[0].sql
        level = find_isolation_level(sql)
        if not level or find_conversions([migration]):
            return []
        return self.database.backend.get_isolation_sql(level)

    # What a preview has to know about the steps that it doesn't run.

    def _draft_journal(self, statements: list[Statement]) -> None:
        """Update a preview's journal as running the statements would update it."""
        alteration = self.alteration
        journal = self.database.journal
        # The statements don't run, so the block is empty.
        with recorded(
            journal, alteration.before, alteration.after, alteration.owner_of_changes
        ):
            pass
        if not alteration.is_backward:
            return
        # Reverting relaxes only the columns that it touches. For the other temporary
        # changes, the catalog has to tell whether they exist.
        for key in alteration.new_changes:
            if self._is_touched(key, statements):
                continue
            entry = journal.find_entry(key)
            if entry:
                journal.save_entry(replace(entry, status=EntryStatus.INTENDED))

    def _is_touched(self, key: EntryKey, statements: list[Statement]) -> bool:
        """Return whether a statement names the column or the join table of a change."""
        column = self.database.backend.quote(key.column)
        join_table = f"{key.table}_{key.column}"
        for statement in statements:
            if statement.table.endswith(join_table):
                return True
            # SQLite drops a constraint by copying the table without it.
            is_copy = statement.sql.startswith("CREATE TABLE")
            if key.table in statement.table and (is_copy or column in statement.sql):
                return True
        return False

    def _remember_defaults(self) -> None:
        """Remember the temporary defaults that are set now.

        A preview can't read them from the catalog later.
        """
        alteration = self.alteration
        defaults = self.database.known_defaults
        only_table = "" if alteration.migration_run else self._find_table()
        for key in alteration.before.keys() | alteration.after.keys():
            if key.kind is not EntryKind.TEMPORARY_DEFAULT:
                continue
            column = key.table, key.column
            if only_table and key.table != only_table and column in defaults:
                continue  # A rollout can have hundreds of temporary changes.
            defaults.pop(column, None)
            state = self.runner.resulting_state
            if key not in alteration.after:
                continue
            location = locate(state, key)
            if location is None:
                continue
            model_field = get_state_field(state, location)
            default = model_field.db_default
            if get_purpose(model_field) and isinstance(default, Expression):
                defaults[column] = default


def _adds_expression(operation: Operation) -> bool:
    """Return whether an operation adds an index or a constraint on an expression."""
    index = getattr(operation, "index", None)
    constraint = getattr(operation, "constraint", None)
    addition = index or constraint
    return bool(getattr(addition, "contains_expressions", False))
