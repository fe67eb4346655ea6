"""Writes the temporary changes of a step to the journal, together with the step itself.

If the step is one transaction, the rows commit with the change. Otherwise they are
first written as *intended* or *ending*, and after an interruption the catalog shows
whether the statements have run.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import DeleteModel, Migration, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.changes.translation import (
    TemporaryChange,
    TemporaryChanges,
    find_earlier_place,
    locate,
)
from syzygy.journal.records import Entry, EntryKey, EntryStatus, MigrationKey
from syzygy.journal.tables import Journal
from syzygy.utils.states import ModelKey, advance, get_model


def select_local(
    connection: BaseDatabaseWrapper, differences: TemporaryChanges, state: ProjectState
) -> TemporaryChanges:
    """Return the differences of those models whose tables are in this database."""
    return {
        key: difference
        for key, difference in differences.items()
        if _is_local(connection, difference.model, state)
    }


def _is_local(
    connection: BaseDatabaseWrapper, model: ModelKey, state: ProjectState
) -> bool:
    if model not in state.models:
        # The model only exists in the database operations of SeparateDatabaseAndState.
        return True
    model_class = get_model(state, model)
    return Operation().allow_migrate_model(connection.alias, model_class)


def select_staying(
    differences: TemporaryChanges, migration: Migration
) -> TemporaryChanges:
    """Return the differences, except for models that a migration moves to another app.

    Such a migration deletes the model from the state alone. The table keeps its
    temporary changes meanwhile, so the journal must keep their rows.
    """
    moved = _find_moved_models(migration)
    return {
        key: difference
        for key, difference in differences.items()
        if difference.model not in moved
    }


def _find_moved_models(migration: Migration) -> set[ModelKey]:
    """Return the models that a migration deletes from the state alone."""
    moved = set()
    for operation in migration.operations:
        if not isinstance(operation, SeparateDatabaseAndState):
            continue
        for state_operation in operation.state_operations:
            if isinstance(state_operation, DeleteModel):
                moved.add((migration.app_label, state_operation.name_lower))
    return moved


def with_origins(
    before: TemporaryChanges,
    after: TemporaryChanges,
    migration: Migration,
    models: ProjectState,
    *,
    is_backward: bool,
) -> TemporaryChanges:
    """Return the differences ``after`` a step, with an ``origin`` for renamed ones.

    When a table or a column is renamed, each of its temporary changes ends under one
    name, and begins under the other. The step applies or reverts ``migration``, and
    ``models`` is the state without that migration.
    """
    ending_keys = before.keys() - after.keys()
    new_keys = after.keys() - before.keys()
    if not ending_keys or not new_keys:
        return after
    later_models = advance(models, migration)
    later_keys = ending_keys if is_backward else new_keys
    differences = dict(after)
    for later_key in later_keys:
        element = locate(later_models, later_key)
        if element is None:
            continue
        earlier_key = find_earlier_place(later_key, element, migration, before=models)
        if is_backward:
            origin, key = later_key, earlier_key
        else:
            origin, key = earlier_key, later_key
        if key in new_keys:
            differences[key] = replace(after[key], origin=origin)
    return differences


@contextmanager
def recorded(
    journal: Journal,
    before: TemporaryChanges,
    after: TemporaryChanges,
    owner: MigrationKey | None,
    outcome: EntryStatus = EntryStatus.DONE,
) -> Iterator[None]:
    """Record a step that turns the differences ``before`` into those ``after``.

    The step runs in the ``with`` block. ``owner`` is the migration that needs the new
    temporary changes. Without an owner, no row is added. ``outcome`` is the status of
    the new and updated rows once the step has succeeded.
    """
    if before == after:
        yield
        return

    rows = {row.key: row for row in journal.get_entries()}
    ending_keys = before.keys() - after.keys()
    ending = [rows[key] for key in ending_keys if key in rows]
    updated = _find_updated(rows, after, owner)
    new = []
    for key, difference in after.items():
        if owner and key not in rows and key not in before:
            row = Entry(key, owner, difference.definition, outcome)
            new.append(_inherit(row, difference, ending))

    connection = journal.connection
    if connection.in_atomic_block and connection.features.can_rollback_ddl:
        # The rows commit with the step, so their status is never in doubt.
        for row in new:
            journal.add_entry(row)
    else:
        updated += _record_intent(journal, new, ending)

    yield

    for row in updated:
        journal.save_entry(replace(row, status=outcome))
    for row in ending:
        journal.delete_entry(row)


def _find_updated(
    rows: Mapping[EntryKey, Entry],
    after: TemporaryChanges,
    owner: MigrationKey | None,
) -> list[Entry]:
    """Return the existing rows that a step changes, with their new definitions."""
    updated = []
    for key, difference in after.items():
        row = rows.get(key)
        if row is None or _is_up_to_date(row, difference):
            continue
        new_owner = owner or row.owner
        updated.append(replace(row, definition=difference.definition, owner=new_owner))
    return updated


def _record_intent(
    journal: Journal, new: Sequence[Entry], ending: Sequence[Entry]
) -> list[Entry]:
    """Record what a step is about to do. Return the new rows with their ids."""
    added = []
    for row in new:
        intended = replace(row, status=EntryStatus.INTENDED)
        added.append(journal.add_entry(intended))
    for row in ending:
        journal.save_entry(replace(row, status=EntryStatus.ENDING))
    return added


def _is_up_to_date(row: Entry, difference: TemporaryChange) -> bool:
    """Return whether a row of the journal already records a difference as done."""
    if row.status is not EntryStatus.DONE:
        return False
    return row.definition == difference.definition


def _inherit(row: Entry, difference: TemporaryChange, ending: Sequence[Entry]) -> Entry:
    """Return a new row, with the owner and the age of the row that it continues."""
    for earlier in ending:
        if earlier.key == difference.origin and earlier.definition == row.definition:
            return replace(row, owner=earlier.owner, since=earlier.since)
    return row
