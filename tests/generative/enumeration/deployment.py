"""One deployment and its database, with the steps that make up a pipeline."""

import json
import logging
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace

from django.db import transaction
from django.db.migrations.executor import MigrationExecutor

from tests.generative.enumeration import rows
from tests.generative.enumeration.actions import Trial, Trials, try_actions
from tests.generative.enumeration.databases import Snapshot
from tests.generative.enumeration.project import (
    EnumeratedProject,
    define_models,
    forget_migrations,
    using_models,
)
from tests.generative.enumeration.rows import Row
from tests.generative.enumeration.writers import Rollout
from tests.generative.simulator.commands import Report, Status

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Run:
    """A ``migrate``, and the database before and after it."""

    report: Report
    before: Snapshot
    after: Snapshot
    permissions: set[str]

    @property
    def provisions(self) -> set[str]:
        """The permissions, extensions and collations that a release can use now."""
        objects = {line for line in self.after.schema if line.startswith("database: ")}
        return objects | {f"permission {codename}" for codename in self.permissions}

    @property
    def has_succeeded(self) -> bool:
        """Whether the exit status would have been 0."""
        return self.report.status is Status.SUCCEEDED

    @property
    def has_finished(self) -> bool:
        """Whether all the steps have run, even if the old schema isn't back."""
        return self.has_succeeded or "old schema isn't back" in self.report.error

    @property
    def error(self) -> list[str]:
        """The lines of the error."""
        return [line.strip() for line in self.report.error.splitlines()]


@dataclass(frozen=True)
class Checkpoint:
    """A state of the database. Only on SQLite can it be restored."""

    backup: bytes | None
    snapshot: Snapshot


class Deployment:
    """Runs commands and inserts, and knows the database after each of them."""

    # Many cases begin with the same tables and rows.
    _beginnings: dict[Hashable, Checkpoint] = {}

    def __init__(self, project: EnumeratedProject, rollout: Rollout) -> None:
        self.project = project
        self.database = project.database
        self.rollout = rollout
        self._snapshot: Snapshot | None = None

    @property
    def snapshot(self) -> Snapshot:
        """The database as it is now."""
        if self._snapshot is None:
            self._snapshot = self.database.read_snapshot()
        return self._snapshot

    def save(self) -> Checkpoint:
        """Return the current state."""
        return Checkpoint(self.database.save(), self.snapshot)

    def restore(self, checkpoint: Checkpoint | None) -> bool:
        """Return to a state with the new release's code. Return whether that worked."""
        if checkpoint is None or checkpoint.backup is None:
            return False
        self.project.check_out(self.rollout.new_source, self.rollout.files)
        self.database.restore(checkpoint.backup)
        self._snapshot = checkpoint.snapshot
        return True

    def begin(self, first_rows: Sequence[Row]) -> None:
        """Create the old release's tables and rows, and check out the new release."""
        key = (*self.rollout.old_files.values(), *first_rows)
        if self.restore(self._beginnings.get(key)):
            return
        if self.rollout.earlier:
            self._deploy_earlier(self.rollout.earlier, first_rows)
            first_rows = [row for row in first_rows if row is Row.OLD]
            self.project.check_out(self.rollout.new_source, self.rollout.files)
        else:
            self.project.check_out(self.rollout.new_source, self.rollout.files)
            self._create_tables()
        for row in first_rows:
            error = self.insert(row)
            assert not error, error
        if self.database.vendor == "sqlite":
            self._beginnings[key] = self.save()

    def _deploy_earlier(self, rollout: Rollout, first_rows: Sequence[Row]) -> None:
        """Deploy the old release with Syzygy, so that the journal knows of it."""
        earlier = Deployment(self.project, rollout)
        earlier.begin([row for row in first_rows if row is not Row.OLD])
        earlier.migrate("--pre-deploy")  # If it refuses, "migrate" does all the work.
        run = earlier.migrate()
        assert run.has_succeeded, run.error
        self._snapshot = run.after

    def _create_tables(self) -> None:
        self.database.reset()
        self._snapshot = None
        forget_migrations()
        executor = MigrationExecutor(self.database.connection)
        executor.migrate([("shop", self.rollout.last_deployed)])
        rows.insert_authors()

    def insert(self, row: Row) -> str:
        """Insert a row with the models of its release. Return the error, if any."""
        is_new = row in rows.NEW_ROWS
        source = self.rollout.new_source if is_new else self.rollout.old_source
        error = rows.insert(define_models(source), row)
        if row not in rows.FIRST_ROWS:
            logger.info("Insert the row %s: %s", row.name, error or "OK")
        if not error:
            self._snapshot = None
        return error

    def try_old_release(self) -> Trial:
        """Return what the old release can do now. This changes no row."""
        logger.info("The old release tries to:")
        return _try_release(self.rollout.old_source)

    def try_both_releases(self) -> Trials:
        """Return what each release can do now. This changes no row."""
        old = self.try_old_release()
        logger.info("The new release tries to:")
        # If the key has left only the state, the inserts take numbers from a sequence.
        with self.database.keeping_sequences():
            return Trials(old, _try_release(self.rollout.new_source))

    def delete_new_rows(self) -> None:
        """Correct the rows that keep a constraint from being restored."""
        # The foreign keys are checked at the commit, or on MySQL not at all.
        connection = self.database.connection
        with connection.constraint_checks_disabled(), transaction.atomic():
            for cell, value in self.snapshot.values.items():
                if value == cell.row and rows.is_in_rows(cell, rows.NEW_ROWS):
                    where = f"{cell.column} = {value}"
                    self.database.execute(f"DELETE FROM {cell.table} WHERE {where}")
        self._snapshot = None

    def withdraw(self) -> None:
        """Check out the old release."""
        logger.info("\nThe new release is withdrawn, and its files are deleted.")
        self.project.check_out(self.rollout.old_source, self.rollout.old_files)

    def migrate(self, *arguments: str) -> Run:
        """Run Syzygy's ``migrate``."""
        return self._run(self.project.run_syzygy, *arguments, "--allow-long-locks")

    def migrate_with_django(self, *arguments: str) -> Run:
        """Run the ``migrate`` of plain Django."""
        return self._run(self.project.run_django, *arguments)

    def _run(self, run_command: Callable[..., Report], *arguments: str) -> Run:
        before = self.snapshot
        report = run_command("migrate", *arguments)
        self._snapshot = None
        return Run(report, before, self.snapshot, self.project.permissions)

    def check_migrations(self) -> Report:
        """Run Syzygy's ``check_migrations``."""
        report = self.project.run_syzygy("check_migrations")
        if report.error == "SystemExit: 1":  # It has found an error in a migration.
            return replace(report, status=Status.DECLINED)
        assert report.status is Status.SUCCEEDED, report.error
        return report

    def plans_to_destroy_data(self, *arguments: str) -> bool:
        """Return whether the plan of a ``migrate`` says that it destroys data."""
        report = self.project.run_syzygy(
            "migrate", *arguments, "--allow-long-locks", "--plan", "--format=json"
        )
        if report.status is not Status.SUCCEEDED:
            return False
        plan = json.loads(report.output[report.output.index("{") :])
        return any(step["destructive"] for step in plan["steps"])


def _try_release(source: str) -> Trial:
    models = define_models(source)
    with using_models(models):
        return try_actions(models)
