"""``backfill``: does the slow work of pending migrations ahead of ``migrate``."""

from functools import partial
from importlib.util import find_spec
from typing import Any

import django
from django.core.management import CommandError, CommandParser
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.backends import get_backend
from syzygy.backends.timeouts import lock_timeouts
from syzygy.diagnosis import explained
from syzygy.executor import Executor
from syzygy.journal import Journal
from syzygy.management import Interruptible
from syzygy.output import name_database, printing_to
from syzygy.planning import exclusion
from syzygy.planning.ahead import AheadPlanner, Job


class Command(Interruptible):
    """Runs the steps of the plan that are slow and repeatable, without the migration lock.

    It applies no migration. ``migrate`` adopts the result, and does the remaining work.
    """

    help = "Build indexes and backfill rows for pending migrations, without blocking migrate."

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
            help="Only the new release is running. Also build and validate the constraints of "
            "postponed migrations, which may reject writes of the old release.",
        )
        parser.add_argument(
            "--enqueue",
            nargs="?",
            const="default",
            metavar="QUEUE",
            help="Divide a Backfill operation into tasks for the workers of django.tasks, instead "
            'of running it (default queue: "default").',
        )

    @explained()
    def handle(self, *args: Any, **options: Any) -> None:
        """Run one job after the other."""
        connection = connections[options["database"]]
        self.queue = "default" if options["enqueue"] is True else options["enqueue"]
        if self.queue:
            _check_workers(connection, self.queue)
        plan = partial(AheadPlanner, connection, is_post_deploy=options["post_deploy"])
        with printing_to(self.stdout), lock_timeouts(get_backend(connection)):
            jobs = list(plan().find_jobs())
            if not jobs:
                self.stdout.write(
                    "No pending migration has slow work that can be done ahead."
                )
            for job in jobs:
                self.stdout.write(f"{job.migration}:", self.style.MIGRATE_LABEL)
                if not (job.preparation or job.backfills):
                    self._report(job)
                    continue
                backfilling = [job.key] if job.backfills and not self.queue else []
                with exclusion.holding(Journal(connection), job.locks, backfilling):
                    # Hours may have passed, and other releases may have been deployed.
                    is_done = self._run(plan(), job)
                if not is_done:
                    return

    def _run(self, planner: AheadPlanner, planned: Job) -> bool:
        """Run a job as it is now. Return false if the later jobs have to wait."""
        jobs = list(planner.find_jobs())
        job = next((job for job in jobs if job.key == planned.key), None)
        if job is None or not job.locks <= planned.locks:
            self.stdout.write(
                "  Skipped: another process has done it, or has changed the plan."
            )
            return True
        executor = Executor(planner.planner, stdout=self.stdout)
        if job.preparation:
            executor.run_ahead(job.preparation())
        for position in range(len(job.backfills)):
            if earlier := planner.find_unfinished_backfill(jobs, job, position):
                self.stdout.write(
                    f'  The rest is left for migrate: NULLs remain after "{earlier.describe()}".'
                )
                return False
            if not self.queue:
                executor.run_ahead(planner.fill(job, position))
            elif self._enqueue(planner, job, position):
                return False
        self._report(job)
        return True

    def _enqueue(self, planner: AheadPlanner, job: Job, position: int) -> int:
        """Enqueue the tasks of a ``Backfill``, and return their number."""
        from syzygy import workers

        journal, state = planner.database.journal, planner.get_state(job)
        count = workers.enqueue(journal, job.migration, position, state, self.queue)
        title = f"  {job.backfills[position].describe()}"
        if not count:
            self.stdout.write(f"{title}: all ranges are already backfilled.")
            return 0
        noun = "task" if count == 1 else "tasks"
        self.stdout.write(f"{title}: enqueued {count} {noun}.")
        self.stdout.write(
            f'"migrate --status{name_database(journal.connection.alias)}" shows the progress. Run '
            "this command again for the ranges that fail, and for what follows."
        )
        return count

    def _report(self, job: Job) -> None:
        for remark in job.remarks:
            self.stdout.write(f"  {remark}")


def _check_workers(connection: BaseDatabaseWrapper, queue: str) -> None:
    """Raise ``CommandError`` unless workers can run tasks for a database."""
    if django.VERSION < (6, 0) and not find_spec("django_tasks"):
        raise CommandError(
            'On Django 5.2, --enqueue needs django-tasks: pip install "django-syzygy[tasks]"',
            returncode=2,
        )
    if getattr(connection, "schema_name", "public") != "public":
        raise CommandError(
            "--enqueue doesn't work in the schema of a tenant, which a worker wouldn't select.",
            returncode=2,
        )
    from syzygy import workers

    workers.check_backend(queue)
