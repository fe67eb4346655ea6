"""The single-schema ``migrate`` that ``TENANT_BASE_MIGRATE_COMMAND`` points to."""

import traceback
from typing import TYPE_CHECKING, Any

from django.core.management import CommandError
from django.db import Error, connections
from django.db.migrations import Migration
from django.db.migrations.autodetector import MigrationAutodetector
from django_tenants.utils import get_public_schema_name

from syzygy.checks.migrate.losses import Loss
from syzygy.database.backends.errors import get_reason
from syzygy.database.journal.records import Status
from syzygy.management import accepted_losses
from syzygy.management.commands import migrate
from syzygy.management.migrate_handler import MigrateHandler
from syzygy.management.migrate_options import Options
from syzygy.migrate.planning.post_deploy import PostDeployPlanner
from syzygy.migrate.planning.waiting import Removals
from syzygy.utils.error_messages import explained

if TYPE_CHECKING:
    from django_tenants.postgresql_backend.base import DatabaseWrapper

__all__ = ["Command"]


def get_connection(alias: str) -> DatabaseWrapper:
    """Return the connection for ``alias``, typed as a django-tenants connection."""
    return connections[alias]


class SchemaFailed(CommandError):
    """One of several tenants failed to migrate. The error has already been printed."""


class Command(migrate.Command):
    """Migrates the connection's current schema."""

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command.

        If this schema is one of several tenants being migrated, catch any error. Print
        it along with the schema's name, and raise :class:`SchemaFailed` instead.
        """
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
            # Print the error here, because django-tenants' executors only propagate the
            # first one, and only if it can be pickled.
            if isinstance(error, CommandError):
                reason = str(error)
            else:
                reason = "".join(traceback.format_exception(error))
            self.stderr.write(f'Error in schema "{schema_name}": {reason}')
            if not connection.in_atomic_block:
                # The connection may be broken, so don't let the next tenant reuse it.
                connection.close()
            message = f'Migrating schema "{schema_name}" failed.'
            raise SchemaFailed(message) from None

    def get_handler_class(self) -> type[MigrateHandler]:
        """Return the ``MigrateHandler`` class that does the command's work."""
        return _SchemaHandler

    @explained()
    def find_removals(self, options: Options) -> Removals:
        """Return the tables, columns and defaults that the command would drop."""
        handler = self.make_handler(options)
        handler.select_silently(options)
        planner = handler.planner
        if not isinstance(planner, PostDeployPlanner) or not planner.database.is_in_use:
            return Removals(set(), set())
        schema = planner.database.read_schema(planner.history.get_state())
        return planner.find_removals(schema)

    @explained()
    def find_losses(self, options: Options) -> list[Loss]:
        """Return what the command may lose, without changing anything."""
        handler = self.make_handler(options)
        handler.select_silently(options)
        if handler.planner.schedule.problems:
            return []
        return list(accepted_losses.find_losses(handler.planner, options))


class _SchemaHandler(MigrateHandler):
    """Migrates one schema. Its deployment stays marked unfinished if anything fails."""

    def take_turn(self) -> None:
        try:
            super().take_turn()
        except BaseException as error:
            try:
                self._reopen_deployment()
            except (CommandError, Error) as failure:
                # Don't let this failure hide the original error.
                error.add_note(
                    f"Couldn't update the journal: {get_reason(failure)}\n"
                    'Even if "migrate --status" says this schema is up to date, rerun '
                    "the command with --schema so that post_migrate is sent."
                )
            raise

    def _reopen_deployment(self) -> None:
        """Mark this run's deployment as unfinished if it was recorded as complete.

        Otherwise, the next run would skip a tenant whose ``post_migrate`` failed.
        """
        if not hasattr(self, "executor"):
            # The command failed before it could change anything.
            return
        if self.executor.connection.in_atomic_block:
            # The caller opened this transaction and will roll it back.
            return
        tracker = self.executor.deployment_recorder.tracker
        if tracker.current is None:
            return
        # Reread the deployment, since the tracker's copy may be out of date.
        records = tracker.journal.get_since(tracker.current.id)
        if records and records[0].status is Status.COMPLETE:
            tracker.set_status([tracker.current], Status.APPLYING)


class _NoChanges(MigrationAutodetector):
    """An autodetector that never reports any changes, used in tenant schemas.

    ``migrate`` looks for model changes that have no migration. That's already done for
    the public schema, so there's no need to repeat it for every tenant.
    """

    def changes(self, *args: Any, **options: Any) -> dict[str, list[Migration]]:
        return {}
