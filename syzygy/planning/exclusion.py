"""The work locks by which ``migrate`` and ``backfill`` stay out of each other's way.

A table has one for its indexes, constraints and shadow columns, and a migration has one for its
``Backfill`` operations. So a deployment only waits for a ``backfill`` that works on the same thing.
"""

from collections.abc import Iterable, Iterator

from django.db.migrations import AddField, Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.constants import Stage
from syzygy.operations import Backfill
from syzygy.planning.planner import Planner
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import flatten
from syzygy.stages.rules import model_key
from syzygy.stages.split import get_key


def name_table_lock(table: str) -> str:
    """Return the name of the lock for the objects that are built on a table."""
    return f"the table {table}"


def name_migration_lock(key: tuple[str, str]) -> str:
    """Return the name of the lock for the ``Backfill`` operations of a migration."""
    return ".".join(key)


def find_table_locks(migration: Migration, state: ProjectState) -> set[str]:
    """Return the locks of the tables in ``state`` that a migration alters or builds objects on."""
    operations = [each for each in flatten(migration.operations) if not _adds_plain_column(each)]
    models = {model_key(operation, migration.app_label) for operation in operations}
    return {
        name_table_lock(get_table(key, state.models))
        for key in models
        if key and key in state.models
    }


def _adds_plain_column(operation: Operation) -> bool:
    if not isinstance(operation, AddField):
        return False
    field = operation.field
    return not (field.is_relation or field.unique or field.db_index)  # type: ignore[attr-defined]


def find_work_locks(planner: Planner, state: ProjectState) -> set[str]:
    """Return the locks that a ``migrate`` command needs. Most need none.

    ``state`` is that of the applied migrations.
    """
    database, schedule = planner.database, planner.schedule
    if not database.is_in_use or database.is_test:
        return set()
    names = {name_table_lock(row.key.table) for row in planner.find_obsolete_prebuilt()}
    if not schedule.is_backward:  # A rollback doesn't wait for a Backfill, which does it no harm.
        names.update(name_migration_lock(get_key(m)) for m in _select_backfills(schedule.running))
    affected = list(_find_affected(planner))
    if affected and database.backend.backfills_online and database.backend.has_large_table():
        for migration in affected:
            names.update(find_table_locks(migration, state))
    return names


def _select_backfills(migrations: Iterable[Migration]) -> Iterator[Migration]:
    for migration in migrations:
        if any(isinstance(operation, Backfill) for operation in migration.operations):
            yield migration


def _find_affected(planner: Planner) -> Iterator[Migration]:
    """Yield the migrations that a command runs, makes temporary changes for, or withdraws."""
    yield from planner.schedule.running
    if planner.stage is Stage.PRE_DEPLOY:
        postponed = planner.database.journal.get_awaiting()
        yield from (m for m in planner.schedule.waiting if get_key(m) not in postponed)
    yield from (m for m in planner.loader.get_unapplied() if planner.withdraws(get_key(m)))
