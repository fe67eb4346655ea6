"""The system check errors for ``Backfill`` operations, E004 and E005."""

from collections.abc import Iterator

from django.core.checks import Error
from django.db.migrations.loader import MigrationLoader

from syzygy import operations
from syzygy.analysis.graph import find_exempt_migrations
from syzygy.analysis.operation_info import flatten
from syzygy.checks.system.messages import align, format_message
from syzygy.migrate.planning.guards.empty_backfills import find_empty_backfills


def check_backfills(loader: MigrationLoader) -> Iterator[Error]:
    """Yield an error for each ``Backfill`` that's atomic or can't match any rows.

    E004 (the migration is atomic) applies to every migration. E005 (no rows can match)
    skips squashed migrations and those up to the baseline.
    """
    checked = loader.graph.nodes.keys() - find_exempt_migrations(loader)
    for error in find_empty_backfills(loader.graph, sorted(checked), each_alone=True):
        message = format_message("empty-backfill", error.reason)
        yield Error(message, align(error.fix), str(error.migration), "syzygy.E005")
    for migration in loader.disk_migrations.values():
        for operation in flatten(migration.operations):
            if operations.is_atomic_backfill(operation, migration):
                reason = f"{operation.describe()}: {operations.BACKFILL_IS_ATOMIC}"
                yield Error(
                    format_message("atomic-backfill", reason),
                    hint=operations.FIX_ATOMIC_BACKFILL,
                    obj=str(migration),
                    id="syzygy.E004",
                )
