"""Runs the steps of a planner, reports each, and records the rollout."""

import logging
import re
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from typing import Any, TypeVar

from django.core.management import CommandError
from django.core.management.base import OutputWrapper
from django.db import DatabaseError, IntegrityError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations.exceptions import InconsistentMigrationHistory
from django.db.migrations.state import ProjectState

from syzygy import signals
from syzygy.backends import errors
from syzygy.changes.translation import locate
from syzygy.constants import Stage
from syzygy.deployment import progress
from syzygy.deployment.work_locks import excluding_backfill
from syzygy.exceptions import StageError
from syzygy.journal.loader import Loader, Recorder
from syzygy.journal.rollouts import RolloutTracker
from syzygy.journal.tables import Entry, Kind, Status
from syzygy.lint.accepting import describe_acceptance
from syzygy.lint.problems import describe_errors, find_errors, report_problems
from syzygy.planning import rewritten_history
from syzygy.planning.planner import Planner, Request
from syzygy.planning.pre_deploy import PreDeployPlanner
from syzygy.preview.long_locks import LongLockGuard, describe_refused_locks
from syzygy.preview.plan import PlannedStep, assess, make_plan
from syzygy.rows.violations import describe_violations
from syzygy.stages.ordering import Key
from syzygy.stages.schedule import MigrationPlan
from syzygy.stages.split import get_key
from syzygy.steps import resume
from syzygy.steps.step import Begin, JournalUpdate, Step, StepKind, Steps
from syzygy.utils import memo, output
from syzygy.utils.internals import ExecutorHooks
from syzygy.utils.sql.locks import ROW_LOCKS

T = TypeVar("T")

logger = logging.getLogger("syzygy")

# The statements that aren't logged: queries, control of transactions and sessions, and
# the records of migrations and rollouts.
_READS_OR_CONTROLS = re.compile(
    r"\s*\(*(SELECT|SHOW|PRAGMA|SET (LOCAL|SESSION|STATEMENT)"
    r"|BEGIN|SAVEPOINT|RELEASE|ROLLBACK)\b",
    re.IGNORECASE,
)
_RECORDS = re.compile(
    r"(INSERT INTO|UPDATE|DELETE FROM|LOCK TABLE) (\S+\.)?.(django_migrations|syzygy_)"
)
# A batch of a backfill has at most this many statements.
_STATEMENTS_PER_BATCH = 3


class Executor(ExecutorHooks):
    """Takes the place of Django's executor in the ``migrate`` command.

    ``progress_callback`` is Django's, and reports the migrations. The other steps are
    reported to ``stdout``, if there is one. With ``lints``, ``--pre-deploy`` refuses
    the errors that ``check_migrations`` finds.
    """

    def __init__(
        self,
        planner: Planner,
        progress_callback: Callable[..., None] | None = None,
        stdout: OutputWrapper | None = None,
        *,
        lints: bool = True,
    ) -> None:
        self.planner = planner
        self.database = planner.database
        self.connection = planner.connection
        self.loader: Loader = planner.loader
        self.recorder: Recorder = planner.history.recorder
        self.journal = self.database.journal
        self.rollouts = RolloutTracker(self.journal)
        self.progress_callback = progress_callback
        self.stdout = stdout
        self.lints = lints
        self.long_locks = LongLockGuard(self.database)
        # Checks, optional steps and the creation of the journal don't count.
        self.has_changed_database = False
        self._has_large_table = False

    def migration_plan(self, targets: Any, clean_start: bool = False) -> MigrationPlan:
        """Return the migrations that run.

        Raises ``StageError`` and ``CommandError`` if the command is refused.
        """
        if clean_start:
            return self.planner.history.migration_plan(targets, clean_start)
        planner = self.planner
        if not self.lints or not isinstance(planner, PreDeployPlanner):
            return planner.select(targets)
        try:
            plan = planner.select(targets)
        except StageError:
            _refuse_all_problems(planner)
            raise
        _refuse_all_problems(planner)
        return plan

    def get_applied_state(self) -> ProjectState:
        """Return the state after the applied migrations."""
        return self.planner.get_state()

    def migrate(self, *args: Any, **options: Any) -> ProjectState:
        """Run all steps, and return the state in which they leave the database."""
        state = options["state"]
        for warning in self.planner.find_warnings():
            output.say(f"WARNING: {warning}")
        self._check_long_locks()
        with excluding_backfill(self.planner, state):
            self._run_all(self.planner.steps(state))
            self._record_replacements()
            if self.database.is_in_use:
                self._record_end()
                self.journal.forget_ended_holds()
        unfinished = resume.find_unfinished(self.journal)
        if unfinished:
            names = ", ".join(resume.get_entry_name(row) for row in unfinished)
            output.say(f"Interrupted, and only partially applied: {names}")
        return self.planner.state

    def run_backfill(self, steps: Steps) -> None:
        """Run steps of ``backfill``, which belong to no rollout."""
        self._has_large_table = self.database.has_large_table()
        self._run_all(steps)

    def _check_long_locks(self) -> None:
        """Refuse the command before its first step if it would take a long lock."""
        if not self.database.is_in_use:
            return
        if self.planner.schedule.selected or self.journal.get_entries():
            self._has_large_table = self.database.has_large_table()
        if self._has_large_table:
            self.long_locks.check_plan(self.planner)

    def _run_all(self, steps: Steps) -> None:
        """Run each step before the next one is planned.

        The error of a step is raised in the planner, which may handle it.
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
            self._record_beginning()
        elif isinstance(item, JournalUpdate):
            item.write()
        else:
            self._run_step(item)

    def _run_step(self, step: Step) -> None:
        planned = None
        if self._has_large_table:
            planned = assess(self.database, step)
            self.long_locks.check_step(planned)
        self._record_whether_faked(step)
        with (
            self._printing(step),
            self._logging(step),
            self._explaining(step),
            self._watching(planned),
        ):
            step.run()
        run = step.migration_run
        if run and run.is_backward and run.is_fake:
            self.rollouts.record_faked_revert(get_key(run.migration))
        if step.is_pending_change:
            self.has_changed_database = True
        # Tables may have grown during the step.
        self.database.forget_sizes()

    # Reporting.

    def _watching(self, planned: PlannedStep | None) -> AbstractContextManager[None]:
        """Show the progress of a statement that scans or rewrites a table."""
        if planned is None or planned.step.runs_python:
            return nullcontext()
        effect = planned.slowest_effect
        # A backfill shows its own progress, between its batches.
        if effect is None or effect.assumption or effect.lock == ROW_LOCKS:
            return nullcontext()
        return progress.watching(self.database.backend, effect.table)

    @contextmanager
    def _printing(self, step: Step) -> Iterator[None]:
        """Print a line for a step. For a migration, print Django's own line."""
        run = step.migration_run
        report = self.progress_callback
        # In a new database, the output stays as it is in Django.
        is_silent = step.kind is StepKind.JOURNAL and not self.database.is_in_use
        if run and report:
            verb = "unapply" if run.is_backward else "apply"
            report(f"{verb}_start", run.migration, run.is_fake)
            with output.below_open_line():
                yield
            report(f"{verb}_success", run.migration, run.is_fake)
        elif self.stdout and not is_silent:
            self.stdout.write(f"  {step.description}...", ending="")
            self.stdout.flush()
            with output.below_open_line():
                yield
            self.stdout.write(" OK")
        else:
            yield

    @contextmanager
    def _logging(self, step: Step) -> Iterator[None]:
        """Send the signals around a step, and log the statements that it has run."""
        sender = type(self)
        arguments = {
            "using": self.connection.alias,
            "migration": step.migration,
            "description": step.description,
            "table": step.table or None,
        }
        log = _StatementLog()
        signals.pre_step.send_robust(sender, **arguments)
        start = time.monotonic()
        failure = None
        try:
            with self.connection.execute_wrapper(log):
                yield
        except BaseException as error:
            failure = error
            raise
        finally:
            duration = time.monotonic() - start
            result = {
                "statements": log.statements,
                "duration": duration,
                "error": failure,
            }
            logger.info(
                "%s %s %.3f s%s",
                _get_title(step),
                "failed after" if failure else "took",
                duration,
                log.as_text(),
                extra=arguments | result,
            )
            signals.post_step.send_robust(sender, **arguments, **result)

    @contextmanager
    def _explaining(self, step: Step) -> Iterator[None]:
        """Add to an error of the database what to do about it."""
        try:
            yield
        except DatabaseError as error:
            if step.owner and step.owner in self.loader.graph.nodes:
                migration = self.loader.get_node(step.owner)
                for advice in self._advise(step, migration, error):
                    error.add_note(advice)
            raise

    def _advise(
        self, step: Step, migration: Migration, error: DatabaseError
    ) -> Iterator[str]:
        code = errors.get_code(error)
        if step.migration_run and code in errors.ALREADY_DONE:
            option = output.format_database_options(self.connection.alias)
            command = f"migrate {migration.app_label} {migration.name} --fake{option}"
            yield (
                "If an interrupted run has done this already, do the rest of the "
                f'migration by hand, and run "{command}".'
            )
        is_running = migration in self.planner.schedule.running
        if is_running and isinstance(error, IntegrityError):
            yield from self._name_violating_rows(migration)

    def _name_violating_rows(self, migration: Migration) -> Iterator[str]:
        try:
            state = self.planner.get_state()
            yield from describe_violations(
                migration.app_label, migration.operations, state, self.connection
            )
        except Exception as error:  # noqa: BLE001 - the step's error matters more
            yield f"Syzygy can't name the rows: {type(error).__name__}: {error}"

    # The record of the rollout.

    def _record_beginning(self) -> None:
        planner = self.planner
        schedule = planner.schedule
        if planner.undo:
            self.rollouts.set_status(planner.undo.rollouts, Status.UNDOING)
            self.journal.forget_ended_holds()
            return
        if schedule.is_backward or not self.database.is_in_use:
            return
        running = [get_key(migration) for migration in schedule.running]
        postponed = [get_key(migration) for migration in schedule.postponed]
        known = self.loader.get_known()
        if planner.stage is Stage.PRE_DEPLOY:
            stages = dict.fromkeys(running, Stage.PRE_DEPLOY)
            stages |= dict.fromkeys(postponed, Stage.POST_DEPLOY)
            self.rollouts.begin_pre_deploy(stages, known)
        elif self.database.is_rollout:
            self.rollouts.begin_post_deploy(running, postponed, known)

    def _record_whether_faked(self, step: Step) -> None:
        run = step.migration_run
        if run is None or run.is_backward:
            return
        if self.rollouts.current:
            key = get_key(run.migration)
            self.rollouts.set_faked(key, is_faked=run.is_fake)

    def _record_replacements(self) -> None:
        """Record each squashed migration whose replaced migrations are all applied."""
        if not self.loader.replacements:
            return
        if self.planner.schedule.migration_plan or self.database.is_in_use:
            self.planner.history.check_replacements()

    def _record_end(self) -> None:
        planner = self.planner
        if planner.schedule.migration_plan:
            self.loader.applied_migrations = self.recorder.applied_migrations()
        self.recorder.forget_completed_parts()
        if planner.stage is Stage.PRE_DEPLOY:
            self.rollouts.end_pre_deploy()
        elif planner.undo:
            # While orphans remain, the newer release can still finish the undo.
            if not self.find_orphans():
                self.rollouts.set_status(planner.undo.rollouts, Status.UNDONE)
        elif planner.request.drop_now:
            self.rollouts.end_drop(self.loader.applied_migrations)
        else:
            self._record_end_of_post_deploy()

    def _record_end_of_post_deploy(self) -> None:
        planner = self.planner
        held = {get_key(migration) for migration in planner.find_held()}
        # Nothing but the hold may be on record for a column whose migration is deleted.
        for entry in rewritten_history.find_stranded(planner.history):
            if entry.key.kind is Kind.HELD_DROP:
                held.add(entry.owner)
        if planner.is_last_release and not planner.moves_forward:
            self.rollouts.withdraw(self._find_left_out(held))
        known = self.loader.get_known()
        applied = known.intersection(self.loader.applied_migrations)
        self.rollouts.end_post_deploy(applied, held, planner.request.app_label)

    def _find_left_out(self, held: set[Key]) -> set[Key]:
        """Return the pending migrations of open rollouts that come after the target.

        This release may not have their files.
        """
        running = self.planner.schedule.running
        app_labels: set[str | None] = {migration.app_label for migration in running}
        app_labels.add(self.planner.request.app_label)
        planned = self.journal.get_open_migrations()
        pending = planned.difference(self.loader.applied_migrations, held)
        return {
            (app_label, name) for app_label, name in pending if app_label in app_labels
        }

    def find_orphans(self) -> list[Key]:
        """Return the applied migrations of open rollouts that have no file here."""
        known = self.loader.get_known()
        applied = self.loader.applied_migrations
        orphans = []
        for rollout in self.journal.get_open():
            for key, entry in rollout.migrations.items():
                has_run = key in applied or entry.first_part
                if has_run and key not in known:
                    orphans.append(key)
        return orphans

    def find_foreign_changes(self) -> list[Entry]:
        """Return what a newer release has temporarily changed in these models."""
        known = self.loader.get_known()
        foreign = []
        for entry in self.journal.get_entries():
            if entry.owner in known or entry.prebuilt_for:
                continue
            if entry.key.kind is Kind.HELD_DROP:
                continue
            if locate(self.planner.state, entry.key):
                foreign.append(entry)
        return foreign


class _StatementLog:
    """An execute wrapper that collects the statements that the server has accepted.

    The parameters may be rows, so they stay out of the log.
    """

    def __init__(self) -> None:
        self.statements: list[str] = []

    def __call__(self, execute: Callable[..., T], sql: str, *args: object) -> T:
        result = execute(sql, *args)
        if self._is_worth_logging(sql):
            self.statements.append(sql)
        return result

    def _is_worth_logging(self, sql: str) -> bool:
        # A backfill repeats its statements for each batch.
        if sql in self.statements[-_STATEMENTS_PER_BATCH:]:
            return False
        return not (_READS_OR_CONTROLS.match(sql) or _RECORDS.match(sql))

    def as_text(self) -> str:
        return "".join(f"\n{statement};" for statement in self.statements)


def _get_title(step: Step) -> str:
    if step.migration:
        return f"{step.migration}: {step.description}"
    return step.description


def _throw(steps: Steps, error: BaseException) -> Step | JournalUpdate | Begin | None:
    """Raise an error in the planner. Return its next item, if it handles the error."""
    try:
        return steps.throw(error)
    except StopIteration:
        return None


def _refuse_all_problems(planner: PreDeployPlanner) -> None:
    """Raise one ``CommandError`` with all problems, if the migrations have any."""
    schedule = planner.schedule
    if planner.request.is_fake or schedule.is_backward:
        return
    if not schedule.judged:
        return
    loader = planner.loader
    applied = frozenset(loader.applied_migrations)
    key = "findings", memo.identify(planner.order), applied
    lint = partial(find_errors, loader.graph, schedule, planner.connection)
    findings = memo.recall(key, lint)
    # No comment can give a migration a stage.
    problems = report_problems(schedule.problems, findings, may_ignore=False)
    findings = [*findings, *problems]
    if not findings:
        return
    paragraphs = [*describe_errors(schedule, findings), *_preview_refusals(planner)]
    paragraphs.append(describe_acceptance(loader.graph, schedule, planner.connection))
    paragraphs.append("Nothing was applied.")
    refusal = CommandError("\n\n".join(paragraphs))
    planner.note_causes(refusal)
    raise refusal from None


def _preview_refusals(planner: PreDeployPlanner) -> Iterator[str]:
    """Yield the problems that only the steps of a refused schedule show."""
    try:
        plan = make_plan(planner)
    except CommandError as error:
        yield str(error)
    except Exception as error:  # noqa: BLE001 - the known problems matter more
        yield f"The locks can't be checked yet: {type(error).__name__}: {error}"
    else:
        locks = describe_refused_locks(plan)
        if locks:
            yield locks


def find_refusal(connection: BaseDatabaseWrapper) -> str | None:
    """Return why ``migrate --pre-deploy`` would refuse to migrate, if it would.

    This makes the plan, and runs no step. So it doesn't try to convert any row.
    """
    planner = PreDeployPlanner(connection, Request())
    executor = Executor(planner)
    try:
        planner.loader.check_consistent_history(connection)
        executor.migration_plan(planner.loader.graph.leaf_nodes())
        if planner.database.is_in_use:
            make_plan(planner)
    except (CommandError, InconsistentMigrationHistory, StageError) as error:
        return str(error)
    return None
