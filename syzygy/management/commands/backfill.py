"""``backfill``: fills ahead of ``migrate``, for as long as it takes."""

from typing import Any

from django.core.management import CommandParser
from django.db import connections

from syzygy.backends.timeouts import lock_timeouts
from syzygy.diagnosis import explained
from syzygy.management import Interruptible
from syzygy.operations import Backfill
from syzygy.output import below_open_line, printing_to
from syzygy.planning.planner import Planner, Request


class Command(Interruptible):
    """Does what each pending ``Backfill`` would do, without the migration lock.

    It records nothing. ``migrate`` fills the few rows that are left, and goes on.
    """

    help = "Fill what pending migrations would fill, while others can migrate."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add ``--database``."""
        parser.add_argument(
            "--database", choices=connections, default="default", help="The database to fill."
        )

    @explained()
    def handle(self, *args: Any, **options: Any) -> None:
        """Fill what is safe to fill twice."""
        connection = connections[options["database"]]
        planner = Planner(connection, Request())
        fills = [
            (migration, operation)
            for migration, _ in planner.select(planner.loader.graph.leaf_nodes())
            for operation in migration.operations
            if isinstance(operation, Backfill)
        ]
        if not fills:
            self.stdout.write("No back-fill is pending.")
        with printing_to(self.stdout), lock_timeouts(planner.database.backend):
            for migration, operation in fills:
                self.stdout.write(f"{migration}: {operation.describe()}...", ending="")
                self.stdout.flush()
                if operation.where is not None:
                    self.stdout.write(" left to migrate, as it may not be safe to repeat")
                    continue
                key = migration.app_label, migration.name
                state = planner.loader.project_state(key, at_end=False)
                with below_open_line():
                    operation.database_forwards(key[0], connection.schema_editor(), state, state)
                self.stdout.write(" OK")
