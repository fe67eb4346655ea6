"""The ``migrate`` of one schema, which ``TENANT_BASE_MIGRATE_COMMAND`` names."""

import traceback
from typing import TYPE_CHECKING, Any

from django.core.management import CommandError
from django.db import Error, connections
from django.db.migrations import Migration
from django.db.migrations.autodetector import MigrationAutodetector
from django_tenants.utils import get_public_schema_name

from syzygy.database.backends.errors import get_reason
from syzygy.database.journal.records import Status
from syzygy.management.commands import migrate
from syzygy.management.deployment import Deployment
from syzygy.management.migrate_options import Options
from syzygy.migrate.planning.post_deploy import PostDeployPlanner
from syzygy.migrate.planning.waiting import Removals
from syzygy.utils.error_messages import explained

if TYPE_CHECKING:
    from django_tenants.postgresql_backend.base import DatabaseWrapper

__all__ = ["Command"]


def get_connection(alias: str) -> "DatabaseWrapper":
    """Return the connection of a database that has tenants."""
    return connections[alias]


class SchemaFailed(CommandError):
    """One tenant among many has failed, and the reason has been printed."""


class Command(migrate.Command):
    """Migrates the schema that the connection is set to."""

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command. For one tenant among many, print an error with its name."""
        connection = get_connection(options["database"])
        schema_name = connection.schema_name
        if schema_name != get_public_schema_name():
            self.autodetector = _NoChanges  # type: ignore[misc]
        if options.get("progress_file"):
            options["short_errors"] = True
        try:
            return super().execute(*args, **options)
        except Exception as error:
            if not options.get("progress_file"):
                raise
            # An executor passes on only the first error, and only if it can be pickled.
            if isinstance(error, CommandError):
                reason = str(error)
            else:
                reason = "".join(traceback.format_exception(error))
            self.stderr.write(f'Error in the schema "{schema_name}": {reason}')
            if not connection.in_atomic_block:
                # The connection may be broken, and the next tenant would use it.
                connection.close()
            message = f'The migrations of "{schema_name}" have failed.'
            raise SchemaFailed(message) from None

    def get_deployment_class(self) -> type[Deployment]:
        """Return the class that carries out the command."""
        return _SchemaDeployment

    @explained()
    def find_removals(self, options: Options) -> Removals:
        """Return the columns that the command drops, and those that lose a default."""
        deployment = self.make_deployment(options)
        deployment.select_silently(options)
        planner = deployment.planner
        if not isinstance(planner, PostDeployPlanner) or not planner.database.is_in_use:
            return Removals(set(), set())
        schema = planner.database.read_schema(planner.history.get_state())
        return planner.find_removals(schema)


class _SchemaDeployment(Deployment):
    """The deployment of one schema, whose rollout stays open if anything fails."""

    def take_turn(self) -> None:
        try:
            super().take_turn()
        except BaseException as error:
            try:
                self._reopen_rollout()
            except (CommandError, Error) as failure:
                # The first error matters more.
                error.add_note(
                    f"The journal can't be updated: {get_reason(failure)}\n"
                    'If "migrate --status" calls this schema up to date, it still '
                    "needs a run with --schema, which sends post_migrate."
                )
            raise

    def _reopen_rollout(self) -> None:
        """Keep the next run from skipping a tenant whose ``post_migrate`` failed."""
        if not hasattr(self, "executor"):
            # Nothing has changed.
            return
        if self.executor.connection.in_atomic_block:
            # The owner of the transaction rolls it back.
            return
        tracker = self.executor.rollout_recorder.rollouts
        if tracker.current is None:
            return
        # The tracker's copy of the rollout may be out of date.
        rollouts = tracker.journal.get_since(tracker.current.id)
        if rollouts and rollouts[0].status is Status.COMPLETE:
            tracker.set_status([tracker.current], Status.APPLYING)


class _NoChanges(MigrationAutodetector):
    """Skips comparing the models with the migrations. The public schema does that."""

    def changes(self, *args: Any, **options: Any) -> dict[str, list[Migration]]:
        return {}
