"""``backfill``: does the slow work of pending migrations before ``migrate`` runs."""

from enum import Enum, auto
from importlib.util import find_spec
from typing import Any

import django
from django.core.management import CommandError, CommandParser
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.backends import get_backend
from syzygy.backends.timeouts import lock_timeouts
from syzygy.deployment import work_locks
from syzygy.deployment.backfill import BackfillPlanner, Job
from syzygy.deployment.executor import Executor
from syzygy.journal.loader import History
from syzygy.journal.tables import Journal
from syzygy.management.base import Interruptible, Validating
from syzygy.management.options import read_name
from syzygy.operations import Backfill
from syzygy.stages.split import get_key
from syzygy.utils.diagnosis import explained
from syzygy.utils.output import format_database_options, pluralize, printing_to


class _Next(Enum):
    """What the command does after a job."""

    CONTINUE = auto()
    # The later jobs have to wait for the workers, or for migrate.
    STOP = auto()


class Command(Interruptible, Validating):
    """Runs the slow and repeatable steps of the plan, without the migration lock.

    The command applies no migration. ``migrate`` takes over the result, and does the
    remaining work.
    """

    help = (
        "Build indexes and backfill rows for pending migrations, without blocking "
        "migrate."
    )
    own_options = ("database", "enqueue")

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument(
            "--database",
            choices=connections,
            default="default",
            help="The database to work on.",
        )
        parser.add_argument(
            "--post-deploy",
            action="store_true",
            help=(
                "Only the new release is running. Also build and validate the "
                "constraints of postponed migrations, which may reject writes of the "
                "old release."
            ),
        )
        parser.add_argument(
            "--enqueue",
            nargs="?",
            const="default",
            type=read_name,
            metavar="QUEUE",
            help=(
                "Divide a Backfill operation into tasks for the workers of "
                'django.tasks, instead of running it (default queue: "default").'
            ),
        )

    def get_check_kwargs(self, options: Any) -> Any:
        """Check only the command's database, as ``migrate`` does."""
        return {"databases": [options["database"]]}

    @explained()
    def handle(self, *args: Any, **options: Any) -> None:
        """Run one job after the other."""
        self.connection = connections[options["database"]]
        self.is_post_deploy = options["post_deploy"]
        self.queue = options["enqueue"]
        self.has_enqueued = False
        if self.queue:
            _check_workers(self.connection, self.queue)
        backend = get_backend(self.connection)
        with printing_to(self.stdout), lock_timeouts(backend):
            jobs = list(self._make_planner().find_jobs())
            if not jobs:
                self.stdout.write(
                    "No pending migration has slow work that can be done now."
                )
            for job in jobs:
                self.stdout.write(f"{job.migration}:", self.style.MIGRATE_LABEL)
                if not job.prebuild and not job.backfills:
                    self._print_notes(job)
                    continue
                next_action = self._run_with_locks(job)
                if next_action is _Next.STOP:
                    break
            if jobs and not self.has_enqueued:
                self._print_next_command()

    def _print_next_command(self) -> None:
        """Print the stage of ``migrate`` that takes over the work."""
        option = format_database_options(self.connection.alias)
        loader = History(self.connection).loader
        pending = {get_key(migration) for migration in loader.get_unapplied()}
        if not pending:
            return
        if self.is_post_deploy or pending <= loader.journal.get_postponed_by_deployed():
            self.stdout.write("When only the new release is running, run:")
            self.stdout.write(f"  migrate{option}")
        else:
            self.stdout.write("Before the rollout, run:")
            self.stdout.write(f"  migrate --pre-deploy{option}")

    def _make_planner(self) -> BackfillPlanner:
        """Return a planner for the current state of the database."""
        return BackfillPlanner(self.connection, is_post_deploy=self.is_post_deploy)

    def _run_with_locks(self, planned: Job) -> _Next:
        """Take the work locks of a job, plan the job again, and run it."""
        backfilling = []
        if planned.backfills and not self.queue:
            backfilling.append(planned.key)
        journal = Journal(self.connection)
        with work_locks.taking(journal, planned.locks, backfilling):
            # Hours may have passed, and other releases may have been deployed.
            planner = self._make_planner()
            jobs = list(planner.find_jobs())
            job = _find_current_job(jobs, planned)
            if job is None:
                self.stdout.write(
                    "  Skipped: another process has done it, or has changed the plan."
                )
                return _Next.CONTINUE
            return self._run(planner, jobs, job)

    def _run(self, planner: BackfillPlanner, jobs: list[Job], job: Job) -> _Next:
        """Run ``job``, which is one of the planner's ``jobs``."""
        executor = Executor(planner.planner, stdout=self.stdout)
        if job.prebuild:
            executor.run_backfill(job.prebuild())
        for position, operation in enumerate(job.backfills):
            unfinished = planner.find_unfinished_backfill(jobs, job, position)
            if unfinished:
                self.stdout.write(
                    "  The rest is left for migrate: "
                    f'NULLs remain after "{unfinished.describe()}".'
                )
                return _Next.STOP
            if self.queue:
                task_count = self._enqueue(planner, job, position)
                self._print_task_count(operation, task_count)
                if task_count:
                    self.has_enqueued = True
                    return _Next.STOP
            else:
                executor.run_backfill(planner.backfill(job, position))
        self._print_notes(job)
        return _Next.CONTINUE

    def _enqueue(self, planner: BackfillPlanner, job: Job, position: int) -> int:
        """Enqueue the tasks of a ``Backfill``, and return their number."""
        from syzygy.deployment import workers

        return workers.enqueue(
            journal=planner.database.journal,
            migration=job.migration,
            position=position,
            state=planner.get_state(job),
            queue=self.queue,
        )

    def _print_task_count(self, operation: Backfill, count: int) -> None:
        description = operation.describe()
        if not count:
            self.stdout.write(f"  {description}: all ranges are already backfilled.")
            return
        tasks = pluralize(count, "task")
        self.stdout.write(f"  {description}: enqueued {tasks}.")
        option = format_database_options(self.connection.alias)
        self.stdout.write(
            f'"migrate --status{option}" shows the progress. Run this command again '
            "for the ranges that fail, and for what follows."
        )

    def _print_notes(self, job: Job) -> None:
        for note in job.notes:
            self.stdout.write(f"  {note}")


def _find_current_job(jobs: list[Job], planned: Job) -> Job | None:
    """Return the job for the migration of ``planned``, unless it needs other locks."""
    for job in jobs:
        if job.key != planned.key:
            continue
        if not job.locks.issubset(planned.locks):
            return None
        return job
    return None


def _check_workers(connection: BaseDatabaseWrapper, queue: str) -> None:
    """Raise ``CommandError`` unless workers can run tasks for a database."""
    if django.VERSION < (6, 0) and not find_spec("django_tasks"):
        raise CommandError(
            "On Django 5.2, --enqueue needs django-tasks: "
            'pip install "django-tasks>=0.12"',
            returncode=2,
        )
    # django-tenants sets schema_name.
    schema = getattr(connection, "schema_name", "public")
    if schema != "public":
        raise CommandError(
            "--enqueue doesn't work in the schema of a tenant, which a worker wouldn't "
            "select.",
            returncode=2,
        )
    from syzygy.deployment import workers

    workers.check_backend(queue)
