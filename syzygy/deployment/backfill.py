"""The steps of the ``backfill`` command: the slow and repeatable ones of ``migrate``.

The command reads the plan of ``migrate``. For each migration, it prebuilds the objects
of those statements that are safe now. ``migrate`` later finds these objects in the
journal, as it does after an interruption.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy.backends.postgresql import shadow_columns
from syzygy.backends.statements import Access, QuotedColumn, Statement
from syzygy.constants import Stage
from syzygy.deployment import work_locks
from syzygy.online import conflicts
from syzygy.online.planner import OnlinePlanner
from syzygy.operations import Backfill
from syzygy.planning.post_deploy import PostDeployPlanner
from syzygy.planning.request import Request
from syzygy.preview.plan import PlannedStep, make_plan
from syzygy.rows.ranges import find_enqueued_backfill
from syzygy.stages.description import describe_parts
from syzygy.stages.graph import MigrationKey
from syzygy.stages.ordering import find_blockers
from syzygy.stages.split import get_key
from syzygy.steps.collecting import CollectedSQL
from syzygy.steps.database import Database
from syzygy.steps.step import JournalUpdate, Source, Step, StepKind, Steps
from syzygy.utils.output import format_migration
from syzygy.utils.sql.locks import ROW_LOCKS, Work
from syzygy.utils.sql.text import unquote

# Matches the definition of a column that has or needs values from the start.
_HAS_VALUES = r"\b(DEFAULT|NOT NULL|GENERATED|PRIMARY KEY)\b"


@dataclass
class Job:
    """The work for one migration that can be done before ``migrate`` runs.

    The work is either the steps of ``prebuild``, or the ``backfills`` with which the
    migration begins. ``locks`` names the work locks that it needs. ``notes`` has a
    sentence for each piece of work that is left for ``migrate``.
    """

    migration: Migration
    locks: set[str] = field(default_factory=set)
    prebuild: Callable[[], Steps] | None = None
    backfills: list[Backfill] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def key(self) -> MigrationKey:
        """The app label and the name of the migration."""
        return get_key(self.migration)

    def leave(self, reason: str) -> None:
        """Add the note that work is left for ``migrate``. ``reason`` is a clause."""
        self.notes.append(f"Left for migrate: {reason}.")


class BackfillPlanner:
    """Finds the jobs of ``backfill`` for the current database. Changes nothing.

    With ``is_post_deploy``, the user has said that only the new release is running.
    """

    def __init__(
        self, connection: BaseDatabaseWrapper, *, is_post_deploy: bool
    ) -> None:
        self.connection = connection
        self.planner = PostDeployPlanner(connection, Request())
        self.loader = self.planner.loader
        self.loader.check_consistent_history(connection)
        targets = self.loader.graph.leaf_nodes()
        self.planner.select(targets)
        self.database = self.planner.database
        self.is_post_deploy = is_post_deploy
        self.postponed = self.database.journal.get_postponed_by_deployed()

    def find_jobs(self) -> Iterator[Job]:
        """Yield the jobs in the order of the migrations.

        Stop at the first data migration that can't be done completely now.
        """
        schedule = self.planner.schedule
        if not self.database.is_in_use or not schedule.migration_plan:
            return
        # Another deployment may be halfway through its temporary changes.
        plan = make_plan(self.planner, validates=False)
        # The data migrations that consist of backfills, all of which run now.
        backfilled: list[Migration] = []
        for position, planned in enumerate(plan):
            migration_run = planned.step.migration_run
            if not migration_run:
                continue
            migration = migration_run.migration
            if not _is_data_migration(migration):
                job = self._plan_prebuilding(migration, plan, position, backfilled)
                if job.prebuild or job.notes:
                    yield job
                continue
            job = self._plan_backfills(migration, backfilled)
            is_complete = len(job.backfills) == len(migration.operations)
            if is_complete:
                backfilled.append(migration)
                yield job
                continue
            if _get_later_migration_steps(plan, position):
                job.notes.append("The later migrations are left for migrate too.")
            yield job
            return

    # Schema migrations.

    def _plan_prebuilding(
        self,
        migration: Migration,
        plan: list[PlannedStep],
        position: int,
        backfilled: list[Migration],
    ) -> Job:
        """Return the job of a schema migration, whose step is ``plan[position]``."""
        job = Job(migration)
        planned = plan[position]
        earlier = plan[:position]
        for lock in planned.long_locks:
            job.notes.append(f"Left for migrate: {lock.sentence}")
        source = planned.step.source
        if not source or not _ends_with_slow_work(earlier, job.key):
            return job
        if backfilled:
            job.leave(f"it follows the data migration {backfilled[-1]}")
            return job
        later = _get_later_migration_steps(plan, position)
        statement_filter = _StatementFilter(
            self.database,
            earlier=_get_statements(earlier),
            later=_get_statements(later),
            obstacle=self._find_obstacle_to_restrictions(job.key),
        )
        for statement in source.statements:
            statement_filter.consider(statement)
        job.notes += statement_filter.notes
        # With an obstacle, the selection has only objects that reject no write, and
        # that may therefore exist before the rollout.
        stage = Stage.PRE_DEPLOY if statement_filter.obstacle else Stage.POST_DEPLOY
        selected = Source(statement_filter.statements, source.state)
        job.prebuild = partial(self._prebuild, job, selected, stage)
        job.locks = self._find_locks(migration, statement_filter.statements)
        return job

    def _find_locks(
        self, migration: Migration, statements: list[Statement]
    ) -> set[str]:
        state = self.planner.history.get_state()
        locks = work_locks.find_table_locks(migration, state)
        tables = {statement.table for statement in statements if statement.template}
        for table in tables:
            if self.database.is_large(table):
                locks.add(work_locks.name_table_lock(table))
        return locks

    def _find_obstacle_to_restrictions(self, key: MigrationKey) -> str:
        """Return why a migration's objects must not reject writes yet, or ""."""
        if key not in self.postponed:
            return "it may reject writes of the old release"
        if not self.is_post_deploy:
            return (
                "it may reject writes of the old release, so it needs "
                '"backfill --post-deploy"'
            )
        return ""

    def _prebuild(self, job: Job, source: Source, stage: Stage) -> Steps:
        online_planner = OnlinePlanner(self.database, job.key, prebuilt_for=stage)
        collected = CollectedSQL(list(source.statements))
        try:
            yield from online_planner.steps(collected, source.state)
        except (Exception, KeyboardInterrupt) as error:
            yield from online_planner.abort(error)
            raise
        if online_planner.obstacle and not job.notes:
            # The plan hasn't foreseen this obstacle.
            job.notes.append(
                f"Some work is left for migrate: {online_planner.obstacle}."
            )

    # Data migrations.

    def _plan_backfills(self, migration: Migration, backfilled: list[Migration]) -> Job:
        """Return the job with the leading backfills that can run now."""
        lock = work_locks.name_backfills_lock(get_key(migration))
        job = Job(migration, locks={lock})
        obstacle = self._find_obstacle_to_backfills(migration, backfilled)
        for operation in migration.operations:
            if not isinstance(operation, Backfill):
                job.leave("it is a data migration")
                break
            if operation.where is not None:
                obstacle = 'with "where", it may not be safe to repeat'
            if obstacle:
                description = operation.describe()
                job.leave(f"{description}: {obstacle}")
                break
            job.backfills.append(operation)
        return job

    def _find_obstacle_to_backfills(
        self, migration: Migration, backfilled: list[Migration]
    ) -> str:
        """Return why no backfill of a migration can run now, or ""."""
        if get_key(migration) not in self.postponed:
            # No trigger keeps the values current.
            return '"migrate --pre-deploy" has not postponed it'
        pending = {
            (other.app_label, other.name)
            for other in self.planner.selection.migrations
            if other not in backfilled
        }
        key = migration.app_label, migration.name
        blockers = find_blockers(self.loader.graph, key, pending)
        if blockers:
            blocker = format_migration(blockers[-1])
            return f"it needs {blocker}, which is pending"
        return ""

    def get_state(self, job: Job) -> ProjectState:
        """Return the project state with which the backfills of a job run."""
        key = job.migration.app_label, job.migration.name
        return self.loader.project_state(key, at_end=False)

    def find_unfinished_backfill(
        self, jobs: list[Job], job: Job, position: int
    ) -> Backfill | None:
        """Return a ``Backfill`` before ``job.backfills[position]`` that has left NULLs.

        ``migrate`` runs that ``Backfill`` again for these rows. It must not see the
        values of a later ``Backfill`` then.
        """
        earlier_jobs = jobs[: jobs.index(job)]
        for earlier_job in earlier_jobs:
            for operation in earlier_job.backfills:
                if self._has_remaining_rows(earlier_job, operation):
                    return operation
        for operation in job.backfills[:position]:
            if self._has_remaining_rows(job, operation):
                return operation
        return None

    def _has_remaining_rows(self, job: Job, operation: Backfill) -> bool:
        app_label = job.migration.app_label
        state = self.get_state(job)
        rows = operation.find_rows(self.connection, app_label, state)
        return rows is not None and rows.exists()

    def backfill(self, job: Job, position: int) -> Steps:
        """Yield the step that runs ``job.backfills[position]`` in this process.

        Afterwards, delete the entry of any ranges that were enqueued for workers.
        """
        operation = job.backfills[position]
        app_label = job.migration.app_label
        state = self.get_state(job)
        model = state.apps.get_model(app_label, operation.model_name)
        table = model._meta.db_table
        yield Step(
            kind=StepKind.BACKFILL,
            description=operation.describe(),
            run=partial(operation.update_rows, self.connection, app_label, state),
            owner=job.key,
            table=table,
            accesses=[Access(table, ROW_LOCKS, Work.SCAN)],
        )
        journal = self.database.journal
        enqueued = find_enqueued_backfill(journal, job.key, position)
        if enqueued:
            delete_entry = partial(journal.delete_entry, enqueued.entry)
            yield JournalUpdate(delete_entry)


def _is_data_migration(migration: Migration) -> bool:
    return any(part.may_write_rows for part in describe_parts(migration))


def _ends_with_slow_work(plan: list[PlannedStep], owner: MigrationKey) -> bool:
    """Return whether the last steps of a plan do slow work for the migration ``owner``.

    Only the steps after the previous migration or temporary change count. That step is
    the last one with a ``source``.
    """
    for planned in reversed(plan):
        if planned.step.source:
            break
        if planned.step.owner == owner and planned.slowest_effect:
            return True
    return False


def _get_later_migration_steps(
    plan: list[PlannedStep], position: int
) -> list[PlannedStep]:
    later = plan[position + 1 :]
    return [planned for planned in later if planned.step.migration_run]


def _get_statements(plan: Sequence[PlannedStep]) -> list[Statement]:
    """Return Django's own statements for the steps of a plan."""
    statements: list[Statement] = []
    for planned in plan:
        if planned.step.source:
            statements += planned.step.source.statements
    return statements


class _StatementFilter:
    """Selects the statements of a migration whose slow work can be done now.

    ``earlier`` and ``later`` are the statements of the other pending steps.
    ``obstacle`` says why no object may be built that can reject a write, or is "".

    ``statements`` collects the selected statements. They include fast statements, which
    ``OnlinePlanner`` ignores. ``notes`` names the slow statements that are left out.
    """

    def __init__(
        self,
        database: Database,
        earlier: list[Statement],
        later: list[Statement],
        obstacle: str,
    ) -> None:
        self.database = database
        self.backend = database.backend
        self.editor = database.editor_class
        # The statements that precede the current one, and that only "migrate" runs.
        self.unapplied = earlier
        self.later = later
        self.obstacle = obstacle
        self.statements: list[Statement] = []
        self.notes: list[str] = []
        # The columns that the selected statements add, and that hold only NULLs.
        self._empty_columns: set[QuotedColumn] = set()
        # The columns that get a new type from the selected statements.
        self._widened_columns: set[QuotedColumn] = set()

    def consider(self, statement: Statement) -> None:
        """Select the migration's next statement, or leave it for ``migrate``."""
        if statement.template == self.editor.sql_create_column:
            if not self._is_empty_column(statement):
                self.unapplied.append(statement)
                return
            self._empty_columns.add(statement.column_key)
        elif self._is_slow(statement):
            obstacle = self._find_obstacle(statement)
            if obstacle:
                self._leave_out(statement, obstacle)
                return
        retyped_column = shadow_columns.find_retyped_column(statement)
        if retyped_column:
            key = QuotedColumn(statement.quoted_table, retyped_column)
            self._widened_columns.add(key)
        self.statements.append(statement)

    def _leave_out(self, statement: Statement, obstacle: str) -> None:
        """Leave a slow statement for ``migrate``. Later statements may depend on it."""
        self.unapplied.append(statement)
        if self.database.is_large(statement.table):
            self.notes.append(f"Left for migrate, as {obstacle}: {statement.sql}")

    def _is_empty_column(self, addition: Statement) -> bool:
        """Return whether a column can be added now, and is NULL until its migration."""
        if addition.matches(_HAS_VALUES):
            return False
        return not self._is_invalidated(addition, self.unapplied)

    def _is_slow(self, statement: Statement) -> bool:
        if statement.template == self.editor.sql_update_with_default:
            return True
        if not (self.backend.builds_online and statement.template):
            return False
        locking = statement.locking
        return locking.may_rewrite or locking.work is not Work.NONE

    def _is_invalidated(
        self, statement: Statement, others: Sequence[Statement]
    ) -> bool:
        return any(
            conflicts.invalidates_statement(self.editor, other, statement)
            for other in others
        )

    def _find_obstacle(self, statement: Statement) -> str:
        """Return why the work for a statement can't be done now, or ""."""
        if self._is_invalidated(statement, self.unapplied):
            return "it needs an earlier statement"
        if self._is_harmless(statement):
            return ""
        # The new release is written for the last of the pending migrations.
        constraint = statement.get_placeholder("name")
        is_dropped = self._is_dropped_later(constraint)
        if is_dropped or self._is_invalidated(statement, self.later):
            return "a later migration changes the same column or constraint"
        return self.obstacle

    def _is_dropped_later(self, constraint: str) -> bool:
        return any(
            conflicts.drops_constraint(other)
            and other.get_placeholder("name") == constraint
            for other in self.later
        )

    def _is_harmless(self, statement: Statement) -> bool:
        """Return whether a statement's objects accept every write that is valid now."""
        if statement.template == self.editor.sql_create_unique:
            # A constraint on several columns has no match among the empty columns.
            columns = statement.get_placeholder("columns")
            key = QuotedColumn(statement.quoted_table, columns)
            rejects_second_null = statement.get_placeholder("nulls_distinct")
            return key in self._empty_columns and not rejects_second_null
        if statement.template == self.editor.sql_create_fk:
            return self._is_harmless_foreign_key(statement)
        if shadow_columns.find_retyped_column(statement):
            is_required = statement.matches(r"\bSET NOT NULL\b")
            is_lossless = shadow_columns.is_lossless(self.backend, statement)
            return is_lossless and not is_required
        return statement.sql.startswith("CREATE INDEX ")

    def _is_harmless_foreign_key(self, statement: Statement) -> bool:
        column = statement.column_key
        target = QuotedColumn(
            table=statement.get_placeholder("to_table"),
            column=statement.get_placeholder("to_column"),
        )
        if column in self._empty_columns:
            return True
        # Django drops a foreign key and creates it again when a column's type changes.
        if column in self._widened_columns or target in self._widened_columns:
            return self._has_foreign_key(statement)
        return False

    def _has_foreign_key(self, statement: Statement) -> bool:
        """Return whether the foreign key that a statement adds already exists."""
        column = unquote(statement.quoted_column)
        to_table = unquote(statement.get_placeholder("to_table"))
        to_column = unquote(statement.get_placeholder("to_column"))
        table = self.backend.read_table(statement.table)
        for constraint in table.constraints.values():
            if constraint["columns"] != [column]:
                continue
            if constraint["foreign_key"] == (to_table, to_column):
                return True
        return False
