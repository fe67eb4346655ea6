"""Tell the user what state a failed step has left the database in."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django.core.management import CommandError
from django.db.migrations import Migration

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import analyze
from syzygy.analysis.sql.transactions import get_control
from syzygy.database.backends import errors
from syzygy.diagnostics.errors import OutcomeNote
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.steps.step import MigrationRun, Step
from syzygy.stages.ordering.split import get_graph_key, get_key
from syzygy.utils import internals, provenance
from syzygy.utils.output import format_database_options


class OutcomeWatcher:
    """Follows a command's steps and adds an ``OutcomeNote`` if one of them fails."""

    def __init__(self, planner: Planner) -> None:
        self.planner = planner
        self.connection = planner.connection
        # The migrations that the command has applied or unapplied so far.
        self._finished: set[MigrationKey] = set()
        # Whether the running step has sent SQL that ends its transaction, like COMMIT.
        self._ends_transaction = False
        # Whether it has registered on_commit() callbacks, which run after the commit.
        self._has_callbacks = False

    @contextmanager
    def watching(self, step: Step) -> Iterator[None]:
        """Watch ``step``, which runs inside the block."""
        self._ends_transaction = self._has_callbacks = False
        try:
            with self.connection.execute_wrapper(self._inspect):
                yield
        except CommandError:
            raise  # Syzygy's own errors already explain what happened.
        except Exception as error:
            # If the caller has opened a transaction, it decides what's committed.
            if not self.connection.in_atomic_block:
                done = "unapplied" if self.planner.schedule.is_backward else "applied"
                outcome = self._describe(step, error, done)
                if step.migration_run and _runs_python(step.migration_run):
                    outcome += (
                        " If its Python code runs again, it starts over and may repeat "
                        "whatever it has committed, in any database."
                    )
                # Don't mention other steps, since the planner is about to drop what
                # they built. It adds its own notes about anything that remains.
                if self._finished:
                    outcome += f" The migrations that ran before it stay {done}."
                error.add_note(OutcomeNote(outcome))
            raise
        if step.migration_run:
            self._finished.add(get_graph_key(step.migration_run.migration))

    def _inspect(
        self, execute: Callable[..., object], sql: str, *args: object
    ) -> object:
        if self.connection.in_atomic_block:
            control = get_control(str(sql), self.connection.vendor, in_transaction=True)
            self._ends_transaction |= control.ends_transaction
            self._has_callbacks |= internals.has_commit_callbacks(self.connection)
        return execute(sql, *args)

    def _describe(self, step: Step, error: Exception, done: str) -> str:
        migration = self._find_unfinished(step)
        if migration is None:
            return f'The step "{step.description}" didn\'t finish.'
        if self.planner.database.backend.features.resumes_operations:
            return (
                f"{migration} may be partially {done} because "
                f"{self.connection.display_name} can't roll back schema changes. The "
                "next command will resume it, or list what has already run."
            )
        if step.migration_run is None:
            return f"{migration} wasn't {done} because a preparatory step failed."
        if not step.is_atomic or self._ends_transaction:
            return (
                f"{migration} may be partially {done} because it doesn't run in a "
                "single transaction. The next command will start it over, so first "
                "reverse any of its changes that can't be repeated."
            )
        # A connection can be lost, and a callback can fail, after the commit.
        if errors.is_cancellation(error) or self._has_callbacks:
            options = format_database_options(self.connection.alias)
            return (
                f"{migration} was either {done} in full or not at all. Run "
                f'"migrate --plan{options}" to see whether it\'s listed as pending.'
            )
        return f"{migration} wasn't {done}, and its transaction was rolled back."

    def _find_unfinished(self, step: Step) -> Migration | None:
        """Return the migration that a step runs or prepares for, if there is one."""
        if step.migration_run:
            return step.migration_run.migration
        for migration in self.planner.schedule.running:
            if get_graph_key(migration) not in self._finished:
                return migration if get_key(migration) == step.owner else None
        return None


def _runs_python(run: MigrationRun) -> bool:
    """Return whether a migration calls a ``RunPython``'s code or a custom operation."""
    return any(
        provenance.runs_project_code(nested.operation, is_backward=run.is_backward)
        for info in analyze(run.migration.operations, run.migration.app_label)
        for nested in info.running_operations
    )
