"""Run a planner's steps, finishing each one before the next is planned."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext

from django.core.management.base import OutputWrapper
from django.db import DatabaseError
from django.db.migrations.state import ProjectState

from syzygy.database.backends.errors import is_duplicate_name
from syzygy.database.backends.timeouts import get_lock_timeouts
from syzygy.diagnostics import Diagnostic
from syzygy.migrate.execution.long_locks import LongLockGuard
from syzygy.migrate.execution.outcomes import OutcomeWatcher
from syzygy.migrate.execution.receivers import ReceiverWatcher
from syzygy.migrate.execution.recording import DeploymentRecorder, ReleaseRecorder
from syzygy.migrate.execution.reporting import Reporter
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.preview.effects import assess
from syzygy.migrate.steps.resume import advice, interrupted
from syzygy.migrate.steps.step import Begin, JournalUpdate, Step, Steps
from syzygy.utils import output


class CheckHooks:
    """Hooks that let checks reject a planned command or add warnings to it.

    This base class does nothing. ``checks/migrate/`` has a subclass for each stage.
    ``rehearse`` and ``migrate --check`` pass ``refuses_errors=False`` to get only the
    warnings.
    """

    def __init__(self, planner: Planner, *, refuses_errors: bool = True) -> None:
        self.planner = planner
        self.refuses_errors = refuses_errors

    def refuse_problems(self) -> None:
        """Raise ``CommandError`` if the scheduled migrations shouldn't run."""

    def find_warnings(self) -> Iterable[Diagnostic]:
        """Return the warnings to print before the first step."""
        return ()

    def find_late_warnings(self) -> Iterable[Diagnostic]:
        """Return the warnings to print after ``--wait`` but before the first change."""
        return ()

    def watching(self, step: Step) -> AbstractContextManager[None]:
        """Return a context manager to enter while a step runs."""
        return nullcontext()


class Executor:
    """Runs a planner's steps and calls ``hooks`` along the way.

    Migrations are reported through Django's ``progress_callback``. Other steps are
    written to ``stdout``, if it's given.
    """

    def __init__(
        self,
        planner: Planner,
        hooks: CheckHooks,
        progress_callback: Callable[..., None] | None = None,
        stdout: OutputWrapper | None = None,
    ) -> None:
        self.planner = planner
        self.hooks = hooks
        self.database = planner.database
        self.connection = planner.connection
        self.loader = planner.loader
        self.journal = self.database.journal
        self.deployment_recorder = DeploymentRecorder(planner)
        self.release_recorder = ReleaseRecorder(planner)
        self.reporter = Reporter(planner, progress_callback, stdout, sender=Executor)
        self.long_locks = LongLockGuard()
        self.receivers = ReceiverWatcher(self.connection)
        self.outcomes = OutcomeWatcher(planner)
        # Whether a step has changed the schema or the data. Read-only steps, optional
        # steps, and creating the journal don't count.
        self.has_changed_database = False
        # Whether to analyze every step in order to check its locks and show progress.
        self._assesses_steps = False

    def find_warnings(self) -> Iterator[Diagnostic]:
        """Yield the warnings to print before the first step."""
        yield from self.planner.find_warnings()
        yield from self.hooks.find_warnings()

    def migrate(self, state: ProjectState) -> ProjectState:
        """Run all the steps and return the resulting project state."""
        timeouts = get_lock_timeouts(self.connection)
        if timeouts and not self.database.is_in_use:
            # A new database has no queries to block, so it doesn't get lock timeouts.
            # Here, "new" has to mean that there are no tables at all, not just that no
            # migrations are applied. In a project with one schema per tenant, a new
            # tenant has no applied migrations, but migrating it may lock shared tables
            # that other tenants are using.
            timeouts.is_database_new = self.database.backend.catalog.is_empty()
        # Record the release before the safety checks run. If they refuse to run because
        # the code is older than the database, the error suggests rolling back to this
        # release. That's only possible if the release has been recorded.
        self.release_recorder.begin()
        output.report(self.find_warnings())
        self._check_long_locks(state)
        with self.receivers.naming_lost():
            self._run_all(self.planner.steps(state))
            self._record_replacements()
            if self.database.is_in_use:
                is_new_release = self.release_recorder.is_first_run
                self.deployment_recorder.end(is_new_release=is_new_release)
            self.release_recorder.end()
        unfinished = interrupted.find_pending(
            self.journal, self.loader.applied_migrations
        )
        for point in unfinished:
            owner = point.entry.owner
            # A rollback doesn't concern a migration that another service is applying.
            is_own = not self.loader.is_foreign(owner)
            is_withdrawn = is_own and self.planner.selection.withdraws(owner)
            output.say(advice.describe_remains(point, is_withdrawn=is_withdrawn))
        return self.planner.state

    def run_backfill(self, steps: Steps) -> None:
        """Run steps for the ``backfill`` command, without recording a deployment."""
        self._assesses_steps = self.database.backend.features.backfills_online
        self._run_all(steps)

    def _check_long_locks(self, state: ProjectState) -> None:
        """Fail before the first step if any step needs a long lock that isn't allowed.

        This is skipped if the command can't affect a large table.
        """
        self._assesses_steps = self.planner.may_touch_large_table(state)
        if self._assesses_steps:
            self.long_locks.check_plan(self.planner)

    def _run_all(self, steps: Steps) -> None:
        """Run each step before the next one is planned.

        If a step fails, throw its exception into the planner, which may handle it.
        """
        with closing(steps):
            item = next(steps, None)
            while item is not None:
                try:
                    self._run(item)
                except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001
                    item = _throw(steps, error)
                else:
                    item = next(steps, None)

    def _run(self, item: Step | JournalUpdate | Begin) -> None:
        if isinstance(item, Begin):
            output.report(self.hooks.find_late_warnings())
            # Try to record the release again. The first attempt, in migrate(), may have
            # come before the releases table was created.
            self.release_recorder.begin()
            self.deployment_recorder.begin()
        elif isinstance(item, JournalUpdate):
            item.write()
        else:
            with self.hooks.watching(item), self.outcomes.watching(item):
                self._run_step(item)

    def _run_step(self, step: Step) -> None:
        planned = None
        # Check the locks again, since a table may have grown since the command started.
        if self._assesses_steps or step.may_touch_large_table:
            planned = assess(self.database, step)
            self.long_locks.check_step(planned)
        self.deployment_recorder.begin_step(step)
        with (
            self._disowning_duplicates(step),
            self.reporter.reporting(step, planned),
            self.receivers.watching(step),
            # A migration may have the project's own code. See steps/strict_mode.py.
            nullcontext() if step.migration_run else self.database.storing_strictly(),
        ):
            step.run()
        if step.is_pending_work:
            self.has_changed_database = True

    @contextmanager
    def _disowning_duplicates(self, step: Step) -> Iterator[None]:
        try:
            yield
        except DatabaseError as error:
            if is_duplicate_name(error) and not self.connection.in_atomic_block:
                self.deployment_recorder.disown(step)
            raise

    def _record_replacements(self) -> None:
        """Mark each squashed migration as applied if all the ones it replaces are."""
        if not self.loader.replacements:
            return
        if self.planner.schedule.migration_plan or self.database.is_in_use:
            self.planner.history.check_replacements()


def _throw(steps: Steps, error: BaseException) -> Step | JournalUpdate | Begin | None:
    """Throw ``error`` into the planner, and return its next item if it recovers."""
    try:
        return steps.throw(error)
    except StopIteration:
        return None
