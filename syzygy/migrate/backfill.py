"""Find the postponed ``Backfill`` operations that can run ahead of ``migrate``.

They don't need the migration lock, because each batch locks its rows and only updates
those that are still NULL. ``migrate`` later reruns each operation on any rows that are
left.
"""

from copy import copy
from dataclasses import dataclass
from functools import cached_property, partial

from django.core.management import CommandError
from django.db import DatabaseError
from django.db.migrations import Migration
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from django.db.models import Q

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import analyze_migration
from syzygy.analysis.sql.locks import ROW_LOCKS, Work
from syzygy.analysis.states import ModelKey
from syzygy.database.backends import get_backend
from syzygy.database.backends.statements import Access
from syzygy.database.journal.loader import Loader
from syzygy.database.journal.tables import Journal
from syzygy.database.rows.batches import ALL_KEYS, KeyRange, has_rows
from syzygy.database.rows.fields import Rows
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.steps.step import Step, StepKind, Steps
from syzygy.operations import Backfill
from syzygy.stages.ordering.overtaking import find_blockers
from syzygy.stages.ordering.split import get_key
from syzygy.utils.output import format_migration


class NotPostponed(CommandError):
    """The backfill's migration has since been applied or is being rolled back."""


def require_postponed(journal: Journal, key: MigrationKey) -> None:
    """Raise :class:`NotPostponed` unless a migration is still awaiting ``migrate``."""
    applied = MigrationRecorder(journal.connection).applied_migrations()
    if key in applied or key not in journal.get_postponed_by_deployed():
        raise NotPostponed(
            f"Stopped because {format_migration(key)} has been applied or rolled back."
        )


@dataclass(frozen=True)
class Job:
    """One ``Backfill`` operation, at index ``position`` in a postponed migration."""

    loader: Loader
    migration: Migration
    position: int
    operation: Backfill
    # The pending backfills that run before this job. It may read the values they set.
    earlier: tuple[Job, ...]

    @property
    def model(self) -> ModelKey:
        """The model whose rows are backfilled."""
        return self.migration.app_label, self.operation.model_name.lower()

    @cached_property
    def state(self) -> ProjectState:
        """The project state just before the migration."""
        return self.loader.project_state(get_key(self.migration), at_end=False)

    def find_rows(self) -> Rows | None:
        """Return the rows that still need backfilling, or ``None`` if none do."""
        connection = self.loader.journal.connection
        app_label = self.migration.app_label
        rows = self.operation.find_rows(connection, app_label, self.state)
        if rows is None or not has_rows(rows):
            return None
        return rows

    def run(self, within: KeyRange = ALL_KEYS) -> None:
        """Backfill the remaining rows whose primary keys are in the range ``within``.

        Raise :class:`NotPostponed` if the migration is no longer postponed, which is
        checked between batches. ``Backfill.update_rows()`` may also raise
        ``CommandError``.
        """
        journal = self.loader.journal
        connection = journal.connection
        check = partial(require_postponed, journal, get_key(self.migration))
        operation = copy(self.operation)
        # This backfill may read values that the earlier ones set, so skip rows where
        # those values are still NULL, such as rows inserted since the earlier backfills
        # ran. "migrate" will later run all the backfills on those rows in order.
        operation.where = Q((f"{operation.name}__isnull", True))
        fields = self.state.models[self.model].fields
        for other in self.earlier:
            name = other.operation.name
            has_field = name in fields or name.removesuffix("_id") in fields
            if other.model == self.model and has_field:
                operation.where &= Q((f"{name}__isnull", False))
        check()
        try:
            with get_backend(connection).rows.storing_strictly():
                app_label = self.migration.app_label
                operation.update_rows(connection, app_label, self.state, within, check)
        except DatabaseError:
            # If "migrate" has run in the meantime, a later migration may have dropped a
            # column. Report that as NotPostponed rather than as a database error.
            check()
            raise

    def steps(self) -> Steps:
        """Yield a step that runs the whole backfill in the current process."""
        table = self.state.apps.get_model(*self.model)._meta.db_table
        yield Step(
            kind=StepKind.BACKFILL,
            description=Backfill.describe(self.operation),
            run=self.run,
            owner=get_key(self.migration),
            table=table,
            accesses=[Access(table, ROW_LOCKS, Work.SCAN)],
        )


def find_jobs(planner: Planner) -> tuple[list[Job], str]:
    """Return the backfills that can run now, and a message about those that can't.

    The message explains why the next pending data migration can't run yet. It's "" if
    the list covers every pending data migration. ``planner`` must be for a plain
    ``migrate``. This may raise ``InconsistentMigrationHistory``.
    """
    loader = planner.loader
    loader.check_consistent_history(planner.connection)
    planner.select(loader.graph.leaf_nodes())
    postponed = planner.journal.get_postponed_by_deployed()
    jobs: list[Job] = []
    schema_migrations = set()
    for migration in planner.selection.migrations:
        key = get_key(migration)
        if not any(info.may_write_rows for info in analyze_migration(migration)):
            schema_migrations.add(key)
            continue
        if key not in postponed:
            return jobs, f'"migrate --pre-deploy" hasn\'t postponed {migration}.'
        blockers = find_blockers(loader.graph, key, schema_migrations)
        if blockers:
            blocker = format_migration(blockers[-1])
            return jobs, f"{migration} needs {blocker}, which hasn't been applied yet."
        for position, operation in enumerate(migration.operations):
            if not isinstance(operation, Backfill):
                return jobs, f"{migration} has an operation that isn't a Backfill."
            if operation.where is not None:
                return jobs, f'{migration} uses "where", so it may be unsafe to repeat.'
            jobs.append(Job(loader, migration, position, operation, tuple(jobs)))
    return jobs, ""
