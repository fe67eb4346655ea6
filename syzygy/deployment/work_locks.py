"""The work locks that keep ``migrate`` and ``backfill`` from doing the same work.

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
from syzygy.journal.lock import work_locks
from syzygy.journal.tables import Journal
from syzygy.operations import Backfill
from syzygy.planning.planner import Planner
from syzygy.rows.ranges import find_enqueued
from syzygy.stages.description import flatten
from syzygy.stages.fields import get_table
from syzygy.stages.graph import MigrationKey
from syzygy.stages.split import get_key
from syzygy.steps.concerned_tables import may_concern_large_table
from syzygy.steps.database import DatabaseUse
from syzygy.utils.output import format_migration
from syzygy.utils.states import model_key


def name_table_lock(table: str) -> str:
    """Return the name of the lock for the objects that are built on a table."""
    return f"the table {table}"


def name_backfills_lock(key: MigrationKey) -> str:
    """Return the name of the lock for the ``Backfill`` operations of a migration."""
    return format_migration(key)


def find_table_locks(migration: Migration, state: ProjectState) -> set[str]:
    """Return the locks of the tables that a migration alters or builds objects on.

    Tables that aren't in ``state`` get no lock.
    """
    names = set()
    for operation in flatten(migration.operations):
        if _adds_plain_column(operation):
            continue
        key = model_key(operation, migration.app_label)
        if key and key in state.models:
            table = get_table(key, state.models)
            names.add(name_table_lock(table))
    return names


def _adds_plain_column(operation: Operation) -> bool:
    if not isinstance(operation, AddField):
        return False
    field = operation.field
    if field.is_relation or field.unique:
        return False
    return not field.db_index  # type: ignore[attr-defined]


@contextmanager
def excluding_backfill(planner: Planner, state: ProjectState) -> Iterator[None]:
    """Take the work locks of the tables and migrations that ``migrate`` works on.

    ``state`` is the project state of the applied migrations. If the block succeeds,
    also delete the journal entries of enqueued backfills whose migrations are no longer
    postponed.
    """
    database = planner.database
    if database.use is not DatabaseUse.LIVE:
        yield
        return
    backfilling = _find_backfilling(planner)
    names = {name_backfills_lock(key) for key in backfilling}
    names.update(_find_all_table_locks(planner, state))
    with taking(database.journal, names, backfilling):
        yield
    _forget_obsolete_enqueued(planner)


def _find_backfilling(planner: Planner) -> set[MigrationKey]:
    """Return the migrations with a ``Backfill`` that a command applies."""
    if planner.schedule.is_backward:
        # A running Backfill doesn't interfere with a rollback, so a rollback doesn't
        # wait for it.
        return set()
    running = planner.schedule.running
    return {get_key(migration) for migration in running if _has_backfill(migration)}


def _forget_obsolete_enqueued(planner: Planner) -> None:
    journal = planner.database.journal
    backfills = find_enqueued(journal)
    if not backfills:
        return
    applied = planner.loader.applied_migrations
    pending = journal.get_postponed_by_deployed() - applied.keys()
    for enqueued in backfills:
        if enqueued.entry.owner not in pending:
            # Without the entry, the tasks that are still in the queue do nothing.
            journal.delete_entry(enqueued.entry)


@contextmanager
def taking(
    journal: Journal, names: Collection[str], backfilling: Collection[MigrationKey]
) -> Iterator[None]:
    """Take the work locks in ``names``.

    Also lock the unfinished ranges that were enqueued for the migrations in
    ``backfilling``, so that no worker backfills those ranges during the block.
    """
    if not names and not backfilling:
        yield
        return
    with work_locks(journal.connection, names):
        # Read the ranges after taking the locks: "backfill --enqueue" may have added
        # ranges while this process was waiting.
        range_locks = _find_range_locks(journal, backfilling)
        with work_locks(journal.connection, range_locks):
            yield


def _find_range_locks(
    journal: Journal, backfilling: Collection[MigrationKey]
) -> set[str]:
    if not backfilling:
        return set()
    names = set()
    for enqueued in find_enqueued(journal):
        if enqueued.entry.owner in backfilling:
            for index in enqueued.unfinished:
                names.add(enqueued.get_lock_name(index))
    return names


def _find_all_table_locks(planner: Planner, state: ProjectState) -> set[str]:
    database = planner.database
    obsolete = planner.find_obsolete_prebuilt()
    names = {name_table_lock(entry.key.table) for entry in obsolete}
    affected = list(_find_affected(planner))
    if may_concern_large_table(database, affected, state):
        for migration in affected:
            names.update(find_table_locks(migration, state))
    return names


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
        already_postponed = planner.database.journal.get_postponed_by_deployed()
        for migration in planner.schedule.postponed:
            if get_key(migration) not in already_postponed:
                yield migration
    for migration in planner.loader.get_unapplied():
        if planner.selection.withdraws(get_key(migration)):
            yield migration
