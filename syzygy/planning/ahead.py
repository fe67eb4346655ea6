"""The steps of ``backfill``: the slow and repeatable part of the plan of ``migrate``.

It reads that plan, and repeats the preparation of each migration with those of its
statements that are safe now. ``migrate`` finds the objects in the journal, as it does
after an interruption.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Any

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration, RenameField
from django.db.migrations.state import ProjectState

from syzygy.backends.base import ROW_LOCKS
from syzygy.backends.postgresql import shadow_columns
from syzygy.backends.statements import Access, Statement, Work, unquote
from syzygy.changes.rename_field import select_renamed
from syzygy.constants import Stage
from syzygy.exceptions import StageError
from syzygy.journal import MigrationKey
from syzygy.operations import Backfill
from syzygy.planning import conflicts, exclusion, renames
from syzygy.planning.collecting import CollectedSQL
from syzygy.planning.online import Preparation
from syzygy.planning.plan import PlannedStep, make_plan
from syzygy.planning.planner import Planner, Request
from syzygy.planning.pre_deploy import PreDeployPlanner
from syzygy.planning.steps import Database, Record, Source, Step, StepKind, Steps
from syzygy.rows.ranges import find_entry
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import find_blockers, flatten, get_effect
from syzygy.stages.split import get_key


@dataclass
class Job:
    """What can be done ahead for one migration, under the work ``locks``.

    That is either its ``preparation``, or the ``backfills`` with which it begins.
    ``remarks`` has a sentence for each thing that is left to ``migrate``.
    """

    migration: Migration
    locks: set[str] = field(default_factory=set)
    preparation: Callable[[], Steps] | None = None
    backfills: Sequence[Backfill] = ()
    remarks: list[str] = field(default_factory=list)

    @property
    def key(self) -> MigrationKey:
        """The app label and the name of the migration."""
        return get_key(self.migration)


class AheadPlanner:
    """Finds the jobs of ``backfill``, from the database as it is now. Changes nothing.

    With ``is_post_deploy``, the user has said that only the new release is running.
    """

    def __init__(
        self, connection: BaseDatabaseWrapper, *, is_post_deploy: bool
    ) -> None:
        self.planner = Planner(connection, Request())
        self.planner.loader.check_consistent_history(connection)
        self.planner.select(self.planner.loader.graph.leaf_nodes())
        self.database = self.planner.database
        self.is_post_deploy = is_post_deploy
        self.postponed = self.database.journal.get_postponed_by_deployed()

    def find_jobs(self) -> Iterator[Job]:
        """Yield the jobs in the order of the migrations, up to the first data migration."""
        if not (self.database.is_in_use and self.planner.schedule.plan):
            return
        schema = self.database.read_schema(self.planner.get_state())
        applied = self.planner.loader.applied_migrations
        renames.refuse_stale_shadows(schema, self.planner.order, applied)
        # Another deployment may be halfway through its temporary changes.
        plan = make_plan(self.planner, validates=False)
        runs = [
            (position, planned.step.migration_run)
            for position, planned in enumerate(plan)
            if planned.step.migration_run
        ]
        filled: list[Migration] = []
        for position, run in runs:
            migration = run.migration
            if not _is_data_migration(migration):
                job = self._plan_preparation(migration, plan, position, filled)
                if not (filled or job.preparation):
                    self._plan_shadow_columns(job)
                if job.preparation or job.remarks:
                    yield job
                continue
            job = self._plan_backfills(migration, filled)
            if len(job.backfills) == len(migration.operations):
                filled.append(migration)
                yield job
                continue
            if position < runs[-1][0]:
                job.remarks.append("The later migrations are left for migrate too.")
            yield job
            return

    def _plan_preparation(
        self,
        migration: Migration,
        plan: list[PlannedStep],
        position: int,
        filled: list[Migration],
    ) -> Job:
        job, planned = Job(migration), plan[position]
        job.remarks += [
            f"Left for migrate: {lock.sentence}" for lock in planned.long_locks
        ]
        preceding = takewhile(
            lambda earlier: not earlier.step.source, reversed(plan[:position])
        )
        is_slow = any(
            earlier.step.owner == job.key and earlier.slow_work for earlier in preceding
        )
        source = planned.step.source
        if not (is_slow and source):
            return job
        if filled:
            job.remarks.append(
                f"Left for migrate: it follows the data migration {filled[-1]}."
            )
            return job
        later = [
            following
            for following in plan[position + 1 :]
            if following.step.migration_run
        ]
        selection = _Selection(
            self.database,
            _get_statements(plan[:position]),
            _get_statements(later),
            self._find_obstacle_to_restrictions(job.key),
        )
        statements = selection.select(source.statements)
        job.remarks += selection.remarks
        stage = Stage.PRE_DEPLOY if selection.obstacle else Stage.POST_DEPLOY
        job.preparation = partial(
            self._prepare, job, Source(statements, source.state), stage
        )
        job.locks = exclusion.find_table_locks(migration, self.planner.get_state())
        tables = {statement.table for statement in statements if statement.template}
        job.locks.update(
            map(exclusion.name_table_lock, filter(self.database.is_large, tables))
        )
        return job

    def _find_obstacle_to_restrictions(self, key: MigrationKey) -> str:
        if key not in self.postponed:
            return "it may reject writes of the old release"
        if not self.is_post_deploy:
            return 'it may reject writes of the old release, so it needs "backfill --post-deploy"'
        return ""

    def _prepare(self, job: Job, source: Source, stage: Stage) -> Steps:
        preparation = Preparation(self.database, job.key, ahead=stage)
        try:
            yield from preparation.steps(
                CollectedSQL(list(source.statements)), source.state
            )
        except (Exception, KeyboardInterrupt) as error:
            yield from preparation.abort(error)
            raise
        if preparation.obstacle and not job.remarks:  # The plan hasn't foreseen it.
            job.remarks.append(f"A part is left for migrate: {preparation.obstacle}.")

    def _plan_shadow_columns(self, job: Job) -> None:
        """Add the shadow columns of all renames, in the job of the last migration with a rename.

        ``migrate --pre-deploy`` begins with the same steps. Elsewhere than on
        PostgreSQL, a concurrent ``migrate`` would take them for interrupted ones.
        """
        operations = flatten(job.migration.operations)
        is_renaming = any(
            isinstance(operation, RenameField) for operation in operations
        )
        if not (is_renaming and self.database.backend.builds_online):
            return
        planner = PreDeployPlanner(self.database.connection, Request())
        try:
            planner.select(planner.loader.graph.leaf_nodes())
            rollout = planner.read_rollout()
        except (CommandError, StageError):
            job.remarks.append(
                'Left for migrate: "migrate --pre-deploy" would refuse this release.'
            )
            return
        fields = select_renamed(rollout)
        owners = {renames.find_owner(rollout, renamed) for renamed in fields}
        owners_in_order = [
            key for key in map(get_key, self.planner.order) if key in owners
        ]
        is_last_owner = owners_in_order[-1:] == [job.key]
        tables = {
            get_table(renamed.model, rollout.schema.models.models) for renamed in fields
        }
        if is_last_owner and any(map(self.database.is_large, tables)):
            job.preparation = partial(
                renames.add_shadow_columns, planner.database, rollout, is_ahead=True
            )
            job.locks = set(map(exclusion.name_table_lock, tables))

    def _plan_backfills(self, migration: Migration, filled: list[Migration]) -> Job:
        backfills: list[Backfill] = []
        job = Job(
            migration,
            {exclusion.name_migration_lock(get_key(migration))},
            None,
            backfills,
        )
        obstacle = self._find_obstacle_to_backfills(migration, filled)
        for operation in migration.operations:
            if not isinstance(operation, Backfill):
                job.remarks.append("Left for migrate: it is a data migration.")
                break
            if operation.where is not None:
                obstacle = 'with "where", it may not be safe to repeat'
            if obstacle:
                job.remarks.append(
                    f"Left for migrate: {operation.describe()}: {obstacle}."
                )
                break
            backfills.append(operation)
        return job

    def _find_obstacle_to_backfills(
        self, migration: Migration, filled: list[Migration]
    ) -> str:
        if get_key(migration) not in self.postponed:
            # No trigger keeps the values current.
            return '"migrate --pre-deploy" has not postponed it'
        pending = {(m.app_label, m.name) for m in self.planner.order if m not in filled}
        key = migration.app_label, migration.name
        if blockers := find_blockers(self.planner.loader.graph, key, pending):
            return f"it needs {'.'.join(blockers[-1])}, which is pending"
        return ""

    def get_state(self, job: Job) -> ProjectState:
        """Return the models with which the backfills of a job run."""
        key = job.migration.app_label, job.migration.name
        return self.planner.loader.project_state(key, at_end=False)

    def find_unfinished_backfill(
        self, jobs: list[Job], job: Job, position: int
    ) -> Backfill | None:
        """Return a ``Backfill`` that precedes one of a job, and still has rows with NULL.

        ``migrate`` runs it again for these rows. It must not see the values of a later
        one then.
        """
        earlier = [
            (other, op) for other in jobs[: jobs.index(job)] for op in other.backfills
        ]
        earlier += [(job, operation) for operation in job.backfills[:position]]
        for owner, operation in earlier:
            app_label, state = owner.migration.app_label, self.get_state(owner)
            rows = operation.find_rows(self.database.connection, app_label, state)
            if rows is not None and rows.exists():
                return operation
        return None

    def fill(self, job: Job, position: int) -> Steps:
        """Yield the step that runs one of the backfills of a job, in place of any workers."""
        operation, journal = job.backfills[position], self.database.journal
        connection, state = self.database.connection, self.get_state(job)
        app_label = job.migration.app_label
        table = state.apps.get_model(app_label, operation.model_name)._meta.db_table
        run = partial(operation.fill, connection, app_label, state)
        accesses = [Access(table, ROW_LOCKS, Work.SCAN)]
        yield Step(
            StepKind.BACKFILL, operation.describe(), run, job.key, table, (), accesses
        )
        if entry := find_entry(journal, job.key, position):
            yield Record(partial(journal.delete_change, entry.row))


def _is_data_migration(migration: Migration) -> bool:
    operations = flatten(migration.operations)
    return any(get_effect(operation, migration.app_label) for operation in operations)


def _get_statements(plan: Sequence[PlannedStep]) -> list[Statement]:
    sources = [planned.step.source for planned in plan if planned.step.source]
    return [statement for source in sources for statement in source.statements]


class _Selection:
    """Selects the statements of a migration whose slow work can be done now.

    ``earlier`` and ``later`` are the statements of the other pending steps.
    ``obstacle`` says why nothing may be built that can reject a write, if that is so.
    """

    def __init__(
        self,
        database: Database,
        earlier: list[Statement],
        later: list[Statement],
        obstacle: str,
    ) -> None:
        self.database = database
        self.editor: Any = type(database.connection).SchemaEditorClass
        self.earlier = earlier
        self.later = later
        self.obstacle = obstacle
        self.remarks: list[str] = []
        # Both by table and column.
        self._empty_columns: set[tuple[str, str]] = set()
        self._widened_columns: set[tuple[str, str]] = set()

    def select(self, statements: Sequence[Statement]) -> list[Statement]:
        """Return the statements for the preparation. It ignores those that take no time."""
        selected = []
        for statement in statements:
            if statement.template == self.editor.sql_create_column:
                if not self._is_empty_column(statement):
                    self.earlier.append(statement)
                    continue
                self._empty_columns.add(
                    (statement.get("table"), statement.get("column"))
                )
            elif self._is_slow(statement) and (
                obstacle := self._find_obstacle(statement)
            ):
                self.earlier.append(statement)
                if self.database.is_large(statement.table):
                    self.remarks.append(
                        f"Left for migrate, as {obstacle}: {statement.sql}"
                    )
                continue
            if column := shadow_columns.find_retyped_column(statement):
                self._widened_columns.add((statement.get("table"), column))
            selected.append(statement)
        return selected

    def _is_empty_column(self, addition: Statement) -> bool:
        """Return whether a new column can be added now, and is NULL until the migration."""
        has_values = addition.matches(r"\b(DEFAULT|NOT NULL|GENERATED|PRIMARY KEY)\b")
        return not has_values and not self._is_invalidated(addition, self.earlier)

    def _is_slow(self, statement: Statement) -> bool:
        if statement.template == self.editor.sql_update_with_default:
            return True
        slow = r"^CREATE (UNIQUE )?INDEX\b|\bADD CONSTRAINT\b|\bSET NOT NULL\b|\bCOLUMN \? TYPE\b"
        is_known = self.database.backend.builds_online and bool(statement.template)
        return is_known and statement.matches(slow)

    def _is_invalidated(
        self, statement: Statement, others: Sequence[Statement]
    ) -> bool:
        return any(
            conflicts.invalidates_statement(self.editor, o, statement) for o in others
        )

    def _find_obstacle(self, statement: Statement) -> str:
        if self._is_invalidated(statement, self.earlier):
            return "it needs an earlier statement"
        if self._is_harmless(statement):
            return ""
        # The new release is written for the last of the pending migrations.
        is_lifted = any(
            conflicts.drops_constraint(other)
            and other.get("name") == statement.get("name")
            for other in self.later
        )
        if is_lifted or self._is_invalidated(statement, self.later):
            return "a later migration changes the same column or constraint"
        return self.obstacle

    def _is_harmless(self, statement: Statement) -> bool:
        """Return whether the work for a statement accepts all that the table accepts now."""
        editor, backend, table = (
            self.editor,
            self.database.backend,
            statement.get("table"),
        )
        if statement.template == editor.sql_create_unique:
            is_empty = (table, statement.get("columns")) in self._empty_columns
            return is_empty and not statement.get("nulls_distinct")
        if statement.template == editor.sql_create_fk:
            column = table, statement.get("column")
            target = statement.get("to_table"), statement.get("to_column")
            is_widened = not self._widened_columns.isdisjoint({column, target})
            return column in self._empty_columns or (
                is_widened and self._has_copy(statement)
            )
        if shadow_columns.find_retyped_column(statement):
            is_required = statement.matches(r"\bSET NOT NULL\b")
            return shadow_columns.is_lossless(backend, statement) and not is_required
        return statement.sql.startswith("CREATE INDEX ")

    def _has_copy(self, foreign_key: Statement) -> bool:
        """Return whether the table has this foreign key already. Django creates it again."""
        columns = [unquote(foreign_key.get("column"))]
        target = (
            unquote(foreign_key.get("to_table")),
            unquote(foreign_key.get("to_column")),
        )
        constraints = self.database.backend.read_table(
            foreign_key.table
        ).constraints.values()
        return any(
            constraint["columns"] == columns and constraint["foreign_key"] == target
            for constraint in constraints
        )
