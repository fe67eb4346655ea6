"""The steps that run one migration, or one operation of a temporary change."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from django.core.management import CommandError
from django.db import DatabaseError
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import Expression

from syzygy.backends import errors, timeouts
from syzygy.backends.editor import EditorOptions
from syzygy.backends.statements import Obstacle, Statement
from syzygy.changes.elements import get_state_field
from syzygy.changes.recording import recorded
from syzygy.changes.translation import TemporaryChanges, locate
from syzygy.journal.records import Entry, EntryKey, EntryStatus, Kind
from syzygy.online.obstacles import (
    find_obstacle,
    find_obstacle_in_reverse,
    suggest_separate_files,
)
from syzygy.online.planner import OnlinePlanner
from syzygy.online.prebuilt import forget_taken_over_columns
from syzygy.operations import find_conversions
from syzygy.rows.defaults import get_purpose
from syzygy.stages.description import describe, flatten
from syzygy.stages.fields import get_table
from syzygy.stages.graph import MigrationKey
from syzygy.steps import project_code
from syzygy.steps.collecting import CollectedSQL, Collector
from syzygy.steps.concerned_tables import may_concern_large_table
from syzygy.steps.database import Database
from syzygy.steps.resume.resumption import Resumption
from syzygy.steps.step import MigrationRun, Step, StepKind, Steps
from syzygy.utils import internals, states
from syzygy.utils.sql.transactions import find_isolation_level
from syzygy.utils.states import model_key

_LATE_ISOLATION_LEVEL = (
    "Syzygy runs queries at the start of an atomic migration. Set the isolation level "
    "in a RunSQL that is the first operation to run."
)


@dataclass
class Alteration:
    """Runs a migration whose operations are already adapted to the database."""

    database: Database
    description: str
    migration: Migration
    # The state of the database without the migration.
    state: ProjectState
    # The migration that the alteration is for. It owns any new temporary change, unless
    # ``only_ends_changes`` is set.
    owner: MigrationKey | None
    # The temporary changes that exist before and after the alteration.
    before: TemporaryChanges = field(default_factory=dict)
    after: TemporaryChanges = field(default_factory=dict)
    only_ends_changes: bool = False
    destructive_operations: Sequence[str] = ()
    # Whether the migration overtakes SQL that drops a column.
    precedes_dropped_column: bool = False
    # How many operations of ``migration`` stand for each of the file's. See Adapter.
    part_counts: list[int] | None = None
    # The next three are set only for a migration of the project.
    migration_run: MigrationRun | None = None
    # Makes sure that no other process has run the migration.
    claim: Callable[[], None] | None = None
    # The method of Django's executor that applies or reverts the migration.
    run_and_record: Callable[[ProjectState, Migration], ProjectState] | None = None
    # The state of the database with the migration, once it is known.
    known_result: ProjectState | None = None

    @property
    def is_backward(self) -> bool:
        """Whether the migration is reverted."""
        return self.migration_run is not None and self.migration_run.is_backward

    def get_resulting_state(self) -> ProjectState:
        """Return the state of the database afterwards."""
        if self.is_backward:
            return self.state
        if self.known_result is None:
            self.known_result = states.advance(self.state, self.migration)
        return self.known_result

    def steps(self) -> Steps:
        """Yield the steps that do the slow work, and then the migration's own step."""
        database = self.database
        backend = database.backend
        entries = database.journal.get_entries() if database.is_in_use else []
        has_leftovers = any(entry.key.kind.is_prebuilt for entry in entries)
        if has_leftovers:
            yield from forget_taken_over_columns(database, self._is_declared)
        obstacle = self._find_obstacle()
        has_large_table = may_concern_large_table(
            database, [self.migration], self.state
        )
        can_run_online = backend.backfills_online and obstacle is None
        is_online = has_large_table and can_run_online
        options = self._get_editor_options(is_online=is_online)
        collect_sql = partial(self._collect_sql, options)
        yield from self._resumption.steps(collect_sql)
        # Collecting the SQL takes as long as running it on small tables.
        if database.is_preview or has_large_table or has_leftovers:
            collected = collect_sql(self._resumption.get_remaining())
        else:
            collected = CollectedSQL()
        online_planner = OnlinePlanner(database, self.owner)
        prebuilt = online_planner.prebuilt
        try:
            if is_online:
                yield from online_planner.steps(collected, self.get_resulting_state())
            if has_leftovers:
                yield from prebuilt.drop_conflicting_leftovers(
                    collected.statements, self._is_obsolete
                )
            step = self._make_step(
                collected, online_planner, options, obstacle, entries
            )
            yield replace(step, may_concern_large_table=has_large_table)
        except (Exception, KeyboardInterrupt) as error:
            yield from online_planner.abort(error)
            raise
        if database.is_preview:
            self._draft_journal(collected.statements)
            prebuilt.forget_all()
        self._remember_defaults()
        yield from prebuilt.drop_unused()
        if database.is_in_use and not self.is_backward:
            yield from self._analyze_expressions()

    def _get_editor_options(self, *, is_online: bool) -> EditorOptions:
        database = self.database
        # The history of a new database may drop columns that its own views use.
        find_views = database.backend.find_views if database.is_in_use else None
        return EditorOptions(
            find_views=find_views,
            is_temporary=self.migration_run is None,
            only_ends_changes=self.only_ends_changes,
            precedes_dropped_column=self.precedes_dropped_column,
            separates_constraints=is_online and database.backend.builds_online,
            is_guarded=partial(
                database.is_guarded, allow_long_locks=self._allow_long_locks
            ),
        )

    @cached_property
    def _resumption(self) -> Resumption:
        return Resumption(
            self.database,
            self.migration_run,
            self.owner,
            self.migration,
            self.part_counts,
        )

    def _collect_sql(
        self, options: EditorOptions, migration: Migration
    ) -> CollectedSQL:
        collector = Collector(self.database, options)
        return collector.collect(migration, self.state, is_backward=self.is_backward)

    def _analyze_expressions(self) -> Steps:
        """Collect statistics for new indexes on expressions.

        Autovacuum wouldn't collect them until enough rows have changed.
        """
        database = self.database
        for table in sorted(self._find_tables_with_new_expressions()):
            statements = database.backend.get_analyze_sql(table)
            if statements:
                description = f"Analyze {table}"
                yield database.make_sql_step(description, statements, self.owner, table)

    def _find_tables_with_new_expressions(self) -> set[str]:
        alias = self.database.connection.alias
        tables = set()
        for operation in flatten(self.migration.operations):
            key = model_key(operation, self.migration.app_label)
            if not (key and _adds_expression(operation)):
                continue
            state = self.get_resulting_state()
            if key not in state.models:
                continue
            model = states.get_model(state, key)
            if operation.allow_migrate_model(alias, model):
                tables.add(model._meta.db_table)
        return tables

    @property
    def _allow_long_locks(self) -> bool:
        return self.owner in self.database.allow_long_locks_in

    @property
    def _owner_of_changes(self) -> MigrationKey | None:
        if self.only_ends_changes:
            return None
        return self.owner

    @property
    def _new_changes(self) -> set[EntryKey]:
        return self.after.keys() - self.before.keys()

    def _is_declared(self, entry: Entry) -> bool:
        """Return whether a model has a prebuilt column even without the migration."""
        return locate(self.state, entry.key) is not None

    def _is_obsolete(self, leftover: Entry) -> bool:
        """Return whether an unused object was built for an older form of the migration.

        If the object belongs to this migration, and no step has used it, the
        migration's file has been edited since.
        """
        key = self.migration.app_label, self.migration.name
        if self.is_backward or leftover.owner != key:
            return False
        if leftover.key.kind is Kind.PREBUILT_COLUMN:
            # A column that the migration gives to a model may already be in use.
            return locate(self.get_resulting_state(), leftover.key) is None
        return True

    @property
    def _written_migration(self) -> Migration:
        """The migration with the operations of its file, if it has one."""
        if self.migration_run:
            return self.migration_run.migration
        return self.migration

    def _find_obstacle(self) -> Obstacle | None:
        """Return the reason why no work can be done online, or ``None``."""
        if self.database.connection.in_atomic_block:
            remedy = 'Call "migrate" outside of transaction.atomic().'
            return Obstacle("the command runs inside a transaction", remedy)
        obstacle = find_obstacle(self.migration)
        if obstacle is None and self.is_backward:
            return find_obstacle_in_reverse(self.migration)
        if obstacle is None:
            return None
        # The remedy has to name the operations as the project has written them.
        return find_obstacle(self._written_migration) or obstacle

    def _explain(self, online_planner: OnlinePlanner) -> Obstacle | None:
        """Return the reason why some of the work wasn't done online, or ``None``."""
        if not online_planner.obstacle:
            return None
        remedy = online_planner.remedy or suggest_separate_files(
            self._written_migration
        )
        return Obstacle(online_planner.obstacle, remedy)

    def _make_step(
        self,
        collected: CollectedSQL,
        online_planner: OnlinePlanner,
        options: EditorOptions,
        obstacle: Obstacle | None,
        entries: Sequence[Entry],
    ) -> Step:
        backend = self.database.backend
        is_atomic = self.migration.atomic and backend.can_enclose_migrations()
        # The prologue runs first in the migration's transaction.
        prologue = []
        if is_atomic:
            prologue += self._get_isolation_sql()
            prologue += online_planner.get_lock_sql(collected.statements)
            if any(entry.key.kind is Kind.SYNC_TRIGGER for entry in entries):
                prologue += backend.triggers.get_refresh_sql()
        statements = [Statement(sql, needs_no_scan=True) for sql in prologue]
        statements += online_planner.replace(collected.statements)
        options = replace(options, replacements=online_planner.get_replacements())
        return Step(
            kind=StepKind.MIGRATION if self.migration_run else StepKind.SCHEMA,
            description=self.description,
            run=partial(
                self._run, options, prologue, online_planner, is_atomic=is_atomic
            ),
            owner=self.owner,
            table=self._find_table(),
            statements=statements,
            accesses=collected.accesses,
            is_atomic=is_atomic,
            destructive_operations=(
                self.destructive_operations if collected.statements else ()
            ),
            runs_python=collected.runs_python,
            allow_long_locks=self._allow_long_locks,
            caveats=[*collected.caveats, *online_planner.caveats],
            obstacle=obstacle or self._explain(online_planner),
            migration_run=self.migration_run,
        )

    def _find_table(self) -> str:
        """Return the table of the first operation that affects an existing model."""
        models = self.state.models
        for operation in flatten(self.migration.operations):
            key = model_key(operation, self.migration.app_label)
            if key and key in models:
                return get_table(key, models)
        return ""

    def _get_isolation_sql(self) -> list[str]:
        """Return the SQL for the isolation level that the migration begins by setting.

        PostgreSQL can't change the level after Syzygy's first query, but it accepts a
        repetition. A conversion keeps its own level. See ``_begin_transaction()``.
        """
        migration = self.migration
        descriptions = describe(migration.operations, migration.app_label)
        if not descriptions or self.database.connection.vendor != "postgresql":
            return []
        sql = descriptions[-1].reverse_sql if self.is_backward else descriptions[0].sql
        level = find_isolation_level(sql)
        if not level or find_conversions([migration]):
            return []
        return [f"SET TRANSACTION ISOLATION LEVEL {level}"]

    # What a preview has to know about the steps that it doesn't run.

    def _draft_journal(self, statements: list[Statement]) -> None:
        """Update a preview's journal as running the statements would update it."""
        journal = self.database.journal
        # The statements don't run, so the block is empty.
        with recorded(journal, self.before, self.after, self._owner_of_changes):
            pass
        if not self.is_backward:
            return
        # Reverting relaxes only the columns that it touches. For the other temporary
        # changes, the catalog has to tell whether they exist.
        for key in self._new_changes:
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
            if key.table in statement.table and column in statement.sql:
                return True
        return False

    def _remember_defaults(self) -> None:
        """Remember the temporary defaults that are set now.

        A preview can't read them from the catalog later.
        """
        defaults = self.database.known_defaults
        for key in self.before.keys() | self.after.keys():
            if key.kind is not Kind.TEMPORARY_DEFAULT:
                continue
            column = key.table, key.column
            defaults.pop(column, None)
            state = self.get_resulting_state()
            if key not in self.after:
                continue
            location = locate(state, key)
            if location is None:
                continue
            model_field = get_state_field(state, location)
            default = model_field.db_default
            if get_purpose(model_field) and isinstance(default, Expression):
                defaults[column] = default

    # The executor calls the following methods, through the step's ``run``.

    def _run(
        self,
        options: EditorOptions,
        prologue: list[str],
        online_planner: OnlinePlanner,
        *,
        is_atomic: bool,
    ) -> None:
        backend = self.database.backend
        connection = self.database.connection
        transaction = self._begin_transaction if is_atomic else nullcontext
        running = timeouts.RunningMigration(
            name=str(self.migration),
            is_atomic=is_atomic,
            may_be_slow=project_code.may_be_slow(self.migration),
            new_tables=options.created_tables,
        )

        def attempt() -> None:
            # Before the first statement, so that no table is locked meanwhile.
            bound = states.bind(
                self.migration,
                self.state,
                connection,
                self.database.renderer,
                is_backward=self.is_backward,
                renders_for_python=self.database.is_in_use,
            )
            with internals.closing_abandoned_transaction(connection), transaction():
                self._check_builds(online_planner)
                for statement in prologue:
                    backend.execute_ddl(statement)
                returned_state = self._run_operations(bound, running)
                online_planner.prebuilt.forget_taken_over()
            self.known_result = bound.result or returned_state

        if self._new_changes:
            self.database.journal.ensure_tables()
        try:
            with backend.editing(options):
                timeouts.run_migration(connection, attempt, running)
        except DatabaseError as error:
            if is_atomic and errors.is_late_isolation_level(error):
                error.add_note(_LATE_ISOLATION_LEVEL)
            raise

    def _begin_transaction(self) -> AbstractContextManager[object]:
        lock_timeouts = timeouts.get_lock_timeouts(self.database.connection)
        editor_class = self.database.editor_class
        if lock_timeouts and project_code.is_plain_ddl(self.migration, editor_class):
            return lock_timeouts.atomic()
        # With an older snapshot, a conversion would neither copy nor verify the rows
        # that clients have written before it got the table's lock.
        converts = bool(find_conversions([self.migration]))
        return self.database.backend.migration_transaction(sees_commits=converts)

    def _check_builds(self, online_planner: OnlinePlanner) -> None:
        """Raise ``CommandError`` if a prebuilt index or constraint is missing.

        Django's statement would build the object again, under a long lock that the
        plan doesn't have.
        """
        build = online_planner.builder.find_lost_build()
        if build is None:
            return
        kind = "index" if build.is_index else "constraint"
        outcome = "reverted" if self.is_backward else "applied"
        subject = f"The {kind} {build.name} on {build.table}"
        problem = (
            f"{subject} was prebuilt as {build.temporary_name}, but is now missing "
            "or invalid. Another client may have dropped it."
        )
        advice = f"Run migrate again to rebuild the {kind} online."
        raise CommandError(f"{problem} The migration wasn't {outcome}.\n{advice}")

    def _run_operations(
        self, bound: states.BoundMigration, running: timeouts.RunningMigration
    ) -> ProjectState:
        journal = self.database.journal
        if self.claim:
            self.claim()
        outcome = EntryStatus.DONE
        if self.is_backward:
            # Reverse SQL and custom operations don't follow the state, so the catalog
            # has to confirm the temporary changes.
            outcome = EntryStatus.INTENDED
        watched = project_code.watch(bound.migration, running.note_code)
        with (
            recorded(journal, self.before, self.after, self._owner_of_changes, outcome),
            self._resumption.tracking(watched) as migration,
        ):
            running.take_first_locks(self.database.backend)
            if self.run_and_record:
                return self.run_and_record(bound.state, migration)
            with self.database.connection.schema_editor() as editor:
                return migration.apply(bound.state, editor)


def _adds_expression(operation: Operation) -> bool:
    """Return whether an operation adds an index or a constraint on an expression."""
    index = getattr(operation, "index", None)
    constraint = getattr(operation, "constraint", None)
    addition = index or constraint
    return bool(getattr(addition, "contains_expressions", False))
