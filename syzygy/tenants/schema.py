"""The ``migrate`` of one schema. ``TENANT_BASE_MIGRATE_COMMAND`` names this command."""

import traceback
from typing import Any

from django.core.management import CommandError
from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.autodetector import MigrationAutodetector
from django_tenants.utils import get_public_schema_name

from syzygy.backends.errors import get_reason
from syzygy.diagnosis import explained
from syzygy.journal import Status
from syzygy.management.commands import migrate
from syzygy.planning.planner import Planner
from syzygy.planning.usage import Losses
from syzygy.tenants.states import SharedState, can_share_models


class SchemaFailed(CommandError):
    """The migrations of one tenant among many have failed, and the reason has been printed."""


class Command(migrate.Command):
    """Migrates the schema that the connection is set to."""

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command. For one tenant among many, print the error with the tenant's name."""
        connection: Any = connections[options["database"]]
        schema_name = connection.schema_name
        if schema_name != get_public_schema_name():
            self.autodetector = _NoChanges  # type: ignore[misc]
        try:
            return super().execute(*args, **options)
        except Exception as error:
            if not options.get("progress_file"):
                raise
            # An executor passes on only the first error, and only if it can be pickled.
            reason = (
                str(error)
                if isinstance(error, CommandError)
                else traceback.format_exc()
            )
            self.stderr.write(f'Error in the schema "{schema_name}": {reason}')
            if not connection.in_atomic_block:
                # It may be broken, and the next tenant would use it.
                connection.close()
            raise SchemaFailed(
                f'The migrations of "{schema_name}" have failed.'
            ) from None

    def _make_planner(
        self, connection: BaseDatabaseWrapper, options: dict[str, Any]
    ) -> Planner:
        planner = super()._make_planner(connection, options)
        if options.get("awaited"):
            name_sets = [set(map(tuple, names)) for names in options["awaited"]]
            planner.awaited = Losses(*name_sets)
        may_revert = planner.undo or planner.request.migration_name
        if not may_revert and can_share_models(planner.loader):
            planner.loader.state_class = SharedState
        return planner

    def _migrate(self, options: dict[str, Any]) -> None:
        try:
            super()._migrate(options)
        except BaseException as error:
            try:
                self._reopen_rollout()
            except (CommandError, Error) as failure:  # The first error matters more.
                error.add_note(
                    f"The journal can't be updated: {get_reason(failure)}\n"
                    'If "migrate --status" calls this schema up to date, it still needs a run '
                    "with --schema, which sends post_migrate."
                )
            raise

    def _reopen_rollout(self) -> None:
        """Keep the next run from skipping a tenant in which ``post_migrate`` has failed."""
        # Without an executor nothing has changed. A transaction is rolled back by its
        # owner.
        if not hasattr(self, "_executor") or self._executor.connection.in_atomic_block:
            return
        tracker = self._executor.rollouts
        if tracker.current is None:
            return
        # The tracker's copy of the rollout may be out of date.
        for rollout in tracker.journal.get_since(tracker.current.id)[:1]:
            if rollout.status is Status.COMPLETE:
                tracker.set_status([rollout], Status.APPLYING)

    @explained()
    def find_losses(self, options: dict[str, Any]) -> Losses:
        """Return the columns that these options would drop, and those that would lose a default."""
        self._select_silently(options)
        planner = self._planner
        if not planner.database.is_in_use:
            return Losses(set(), set())
        return planner.find_losses(planner.database.read_schema(planner.get_state()))


class _NoChanges(MigrationAutodetector):
    """Saves comparing the models with the migrations again. The public schema has done that."""

    def changes(self, *args: Any, **options: Any) -> dict[str, Any]:
        return {}
