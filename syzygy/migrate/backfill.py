"""Finds the postponed ``Backfill`` operations that can run before ``migrate`` does.

They need no lock: a batch locks its rows, and changes only those that are still NULL.
``migrate`` runs each operation again, for the rows that remain.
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
    """The migration of a backfill was applied, or its rollout is being rolled back."""


def require_postponed(journal: Journal, key: MigrationKey) -> None:
    """Raise :class:`NotPostponed` unless a migration still waits for ``migrate``."""
    applied = MigrationRecorder(journal.connection).applied_migrations()
    if key in applied or key not in journal.get_postponed_by_deployed():
        raise NotPostponed(
            f"Stopped: {format_migration(key)} was applied or rolled back."
        )


@dataclass(frozen=True)
class Job:
    """The ``Backfill`` at a ``position`` of a postponed migration."""

    loader: Loader
    migration: Migration
    position: int
    operation: Backfill
    # The pending backfills before this one, whose values it may read.
    earlier: "tuple[Job, ...]"

    @property
    def model(self) -> ModelKey:
        """The model whose rows are backfilled."""
        return self.migration.app_label, self.operation.model_name.lower()

    @cached_property
    def state(self) -> ProjectState:
        """The models before the migration."""
        return self.loader.project_state(get_key(self.migration), at_end=False)

    def find_rows(self) -> "Rows | None":
        """Return the remaining rows, or ``None`` if there are none."""
        connection = self.loader.journal.connection
        app_label = self.migration.app_label
        rows = self.operation.find_rows(connection, app_label, self.state)
        if rows is None or not has_rows(rows):
            return None
        return rows

    def run(self, within: KeyRange = ALL_KEYS) -> None:
        """Backfill the remaining rows whose primary keys are ``within`` a range.

        Raises :class:`NotPostponed` between two batches, and ``CommandError`` as
        ``Backfill.update_rows()`` does.
        """
        journal = self.loader.journal
        check = partial(require_postponed, journal, get_key(self.migration))
        operation = copy(self.operation)
        # A client may have inserted a row since the earlier backfills have run. That
        # row is left for "migrate", which keeps their order.
        operation.where = Q((f"{operation.name}__isnull", True))
        fields = self.state.models[self.model].fields
        for other in self.earlier:
            name = other.operation.name
            has_field = name in fields or name.removesuffix("_id") in fields
            if other.model == self.model and has_field:
                operation.where &= Q((f"{name}__isnull", False))
        check()
        try:
            operation.update_rows(
                journal.connection, self.migration.app_label, self.state, within, check
            )
        except DatabaseError:
            check()  # A later migration may just have dropped a column.
            raise

    def steps(self) -> Steps:
        """Yield the step that backfills all rows in this process."""
        table = self.state.apps.get_model(*self.model)._meta.db_table
        yield Step(
            kind=StepKind.BACKFILL,
            description=self.operation.describe(),
            run=self.run,
            owner=get_key(self.migration),
            table=table,
            accesses=[Access(table, ROW_LOCKS, Work.SCAN)],
        )


def find_jobs(planner: Planner) -> tuple[list[Job], str]:
    """Return the backfills that can run now, and why the next data migration can't.

    ``planner`` is that of a plain ``migrate``. The reason is "" if no such migration is
    pending. Raises ``InconsistentMigrationHistory``.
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
            return jobs, f'{migration}: "migrate --pre-deploy" has not postponed it.'
        blockers = find_blockers(loader.graph, key, schema_migrations)
        if blockers:
            blocker = format_migration(blockers[-1])
            return jobs, f"{migration}: it needs {blocker}, which is pending."
        for position, operation in enumerate(migration.operations):
            if not isinstance(operation, Backfill):
                return jobs, f"{migration}: it has another operation than Backfill."
            if operation.where is not None:
                return jobs, f'{migration}: with "where", it may not be safe to repeat.'
            jobs.append(Job(loader, migration, position, operation, tuple(jobs)))
    return jobs, ""
