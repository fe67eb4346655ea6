"""The work locks that keep ``migrate`` and ``backfill`` from doing the same work concurrently.

Each table has a lock for its indexes, constraints and shadow columns. Each migration
has a lock for its ``Backfill`` operations. Each range of keys that was enqueued for
workers also has a lock. A deployment therefore waits only for a process that works on
the same table, migration or range.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from django.db.migrations import AddField, Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.constants import Stage
from syzygy.journal import Journal, Kind, MigrationKey
from syzygy.lock import work_locks
from syzygy.operations import Backfill
from syzygy.planning.planner import Planner
from syzygy.rows.ranges import find_enqueued
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import flatten
from syzygy.stages.rules import model_key
from syzygy.stages.split import get_key


def name_table_lock(table: str) -> str:
    """Return the name of the lock for the objects that are built on a table."""
    return f"the table {table}"


def name_migration_lock(key: MigrationKey) -> str:
    """Return the name of the lock for the ``Backfill`` operations of a migration."""
    return ".".join(key)


def find_table_locks(migration: Migration, state: ProjectState) -> set[str]:
    """Return the locks of the tables in ``state`` that a migration alters or builds objects on."""
    operations = [
        operation
        for operation in flatten(migration.operations)
        if not _adds_plain_column(operation)
    ]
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


@contextmanager
def excluding_backfill(planner: Planner, state: ProjectState) -> Iterator[None]:
    """Hold the work locks of the tables and migrations that a ``migrate`` command works on.

    ``state`` is the project state of the applied migrations. If the block succeeds,
    also delete the journal entries of enqueued backfills whose migrations are no longer
    postponed.
    """
    database, schedule = planner.database, planner.schedule
    if not database.is_in_use or database.is_test:
        yield
        return
    # A running Backfill doesn't interfere with a rollback, so a rollback doesn't wait
    # for it.
    applying = [] if schedule.is_backward else schedule.running
    backfilling = {
        get_key(migration) for migration in applying if _has_backfill(migration)
    }
    names = {
        *map(name_migration_lock, backfilling),
        *_find_all_table_locks(planner, state),
    }
    with holding(database.journal, names, backfilling):
        yield
    if entries := find_enqueued(database.journal):
        pending = (
            database.journal.get_postponed_by_deployed()
            - planner.loader.applied_migrations.keys()
        )
        for entry in entries:
            if entry.row.owner not in pending:
                # Without the entry, the tasks that are still in the queue do nothing.
                database.journal.delete_change(entry.row)


@contextmanager
def holding(
    journal: Journal, names: Collection[str], backfilling: Collection[MigrationKey]
) -> Iterator[None]:
    """Hold the work locks in ``names``.

    Also lock the unfinished ranges that were enqueued for the migrations in
    ``backfilling``, so that no worker backfills those ranges during the block.
    """
    with work_locks(journal.connection, names):
        # Read the ranges after taking the locks: "backfill --enqueue" may have added
        # ranges while this process was waiting.
        enqueued = find_enqueued(journal) if backfilling else []
        entries = [entry for entry in enqueued if entry.row.owner in backfilling]
        ranges = {
            entry.get_lock_name(index)
            for entry in entries
            for index in entry.unfinished
        }
        with work_locks(journal.connection, ranges):
            yield


def _find_all_table_locks(planner: Planner, state: ProjectState) -> set[str]:
    backend = planner.database.backend
    names = {name_table_lock(row.key.table) for row in planner.find_obsolete_prebuilt()}
    if planner.is_last_release or planner.schedule.planned:
        names.update(_find_shadow_locks(planner, state))
    affected = list(_find_affected(planner))
    if affected and backend.backfills_online and backend.has_large_table():
        for migration in affected:
            names.update(find_table_locks(migration, state))
    return names


def _find_shadow_locks(planner: Planner, state: ProjectState) -> set[str]:
    """Return the locks of the tables on which the command may drop shadow columns of renames."""
    rows = planner.database.journal.get_changes()
    if not any(row.key.kind is Kind.SHADOW_COLUMN for row in rows):
        return set()
    schema = planner.database.read_schema(state)
    dropped = (
        schema.shadows
        if planner.is_last_release
        else planner.find_obsolete_shadows(schema)
    )
    return {name_table_lock(schema.shadows[renamed].key.table) for renamed in dropped}


def _has_backfill(migration: Migration) -> bool:
    return any(isinstance(operation, Backfill) for operation in migration.operations)


def _find_affected(planner: Planner) -> Iterator[Migration]:
    """Yield the migrations whose tables a command may alter.

    These are the migrations that the command runs, those that it postpones for the
    first time (they may need temporary changes), and the pending migrations that it
    abandons.
    """
    yield from planner.schedule.running
    if planner.stage is Stage.PRE_DEPLOY:
        postponed = planner.database.journal.get_postponed_by_deployed()
        yield from (
            migration
            for migration in planner.schedule.postponed
            if get_key(migration) not in postponed
        )
    yield from (
        migration
        for migration in planner.loader.get_unapplied()
        if planner.withdraws(get_key(migration))
    )
