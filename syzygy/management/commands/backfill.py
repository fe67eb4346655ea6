"""``backfill``: does the slow work of pending migrations ahead of ``migrate``."""

from functools import partial
from typing import Any

from django.core.management import CommandParser
from django.db import connections

from syzygy.backends import get_backend
from syzygy.backends.timeouts import lock_timeouts
from syzygy.diagnosis import explained
from syzygy.executor import Executor
from syzygy.lock import work_locks
from syzygy.management import Interruptible
from syzygy.output import printing_to
from syzygy.planning.ahead import AheadPlanner, Job


class Command(Interruptible):
    """Runs the steps of the plan that are slow and repeatable, without the migration lock.

    It applies no migration. ``migrate`` adopts the result, and does what is left.
    """

    help = "Build indexes and backfill rows for pending migrations, while others can migrate."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument(
            "--database", choices=connections, default="default", help="The database to work on."
        )
        parser.add_argument(
            "--post-deploy",
            action="store_true",
            help="Only the new release is running. Also build and validate the constraints of "
            "postponed migrations, which may reject writes of the old release.",
        )

    @explained()
    def handle(self, *args: Any, **options: Any) -> None:
        """Run one job after the other."""
        connection = connections[options["database"]]
        plan = partial(AheadPlanner, connection, is_post_deploy=options["post_deploy"])
        with printing_to(self.stdout), lock_timeouts(get_backend(connection)):
            jobs = list(plan().find_jobs())
            if not jobs:
                self.stdout.write("No pending migration has slow work that can be done ahead.")
            for job in jobs:
                self.stdout.write(f"{job.migration}:", self.style.MIGRATE_LABEL)
                if not (job.preparation or job.backfills):
                    self._report(job)
                    continue
                with work_locks(connection, job.locks):
                    # Hours may have passed, and other releases may have been deployed.
                    self._run(plan(), job)

    def _run(self, planner: AheadPlanner, planned: Job) -> None:
        job = next((job for job in planner.find_jobs() if job.key == planned.key), None)
        if job is None or not job.locks <= planned.locks:
            self.stdout.write("  Skipped: another process has done it, or has changed the plan.")
            return
        executor = Executor(planner.planner, stdout=self.stdout)
        if job.preparation:
            executor.run_ahead(job.preparation())
        for operation in job.backfills:
            executor.run_ahead(planner.fill(job, operation))
        self._report(job)

    def _report(self, job: Job) -> None:
        for remark in job.remarks:
            self.stdout.write(f"  {remark}")
