"""Keep the journal's list of temporary changes in sync with the steps that make them.

If a step runs in a single transaction, its entries are committed along with it.
Otherwise, they're marked as *intended* or *ending* before the step runs. After an
interruption, the database's catalog shows whether the statements actually ran.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import DeleteModel, Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import find_state_only_models
from syzygy.analysis.states import advance, get_models_by_key
from syzygy.database.journal.records import Entry, EntryKey, EntryStatus
from syzygy.database.journal.tables import Journal
from syzygy.migrate.transitional.translation import (
    TemporaryChange,
    TemporaryChanges,
    find_earlier_places,
    find_elements,
)


def select_local(
    connection: BaseDatabaseWrapper, changes: TemporaryChanges, state: ProjectState
) -> TemporaryChanges:
    """Filter out temporary changes to models that are routed to another database."""
    models = {change.model for change in changes.values()}
    # A model may exist only in SeparateDatabaseAndState's database operations. There's
    # no class to ask the router about in that case, so its changes are kept.
    classes = get_models_by_key(state, models & state.models.keys())
    excluded = {
        model
        for model, model_class in classes.items()
        if not Operation().allow_migrate_model(connection.alias, model_class)
    }
    return {
        key: change for key, change in changes.items() if change.model not in excluded
    }


def select_staying(changes: TemporaryChanges, migration: Migration) -> TemporaryChanges:
    """Return ``changes`` without those for models that a migration moves between apps.

    Such a migration only deletes the model from the state, so its table still has the
    temporary changes. The caller compares the result with the changes after the
    migration. If a moved model's changes were included, they would seem to have ended,
    and their journal entries would be deleted.
    """
    moved = find_state_only_models(migration, DeleteModel)
    return {key: change for key, change in changes.items() if change.model not in moved}


def with_origins(
    before: TemporaryChanges,
    after: TemporaryChanges,
    migration: Migration,
    models: ProjectState,
    *,
    is_backward: bool,
) -> TemporaryChanges:
    """Return ``after`` with ``origin`` set on the temporary changes that were renamed.

    When a table or column is renamed, its temporary changes appear to end under one
    name and start under another, and ``origin`` links the two. ``migration`` is being
    applied or unapplied, and ``models`` is the state in which it isn't applied.
    """
    ending_keys = before.keys() - after.keys()
    new_keys = after.keys() - before.keys()
    if not ending_keys or not new_keys:
        return after
    later_models = advance(models, migration)
    later_keys = ending_keys if is_backward else new_keys
    changes = dict(after)
    elements = find_elements(later_models, later_keys)
    places = find_earlier_places(elements, migration, before=models)
    for later_key, earlier_key in places.items():
        if is_backward:
            origin, key = later_key, earlier_key
        else:
            origin, key = earlier_key, later_key
        if key in new_keys:
            changes[key] = replace(after[key], origin=origin)
    return changes


@contextmanager
def recorded(
    journal: Journal,
    before: TemporaryChanges,
    after: TemporaryChanges,
    owner: MigrationKey | None,
    outcome: EntryStatus = EntryStatus.DONE,
) -> Iterator[None]:
    """Update the journal for the step that runs inside the ``with`` block.

    ``before`` and ``after`` are the temporary changes that exist before and after the
    step. ``owner`` is the migration that needs the new changes. If ``owner`` is
    ``None``, no entries are added. New and updated entries get the status ``outcome``
    once the step succeeds.
    """
    if before == after:
        yield
        return

    entries = {entry.key: entry for entry in journal.get_entries()}
    ending_keys = before.keys() - after.keys()
    ending = [entries[key] for key in ending_keys if key in entries]
    updated = _find_updated(entries, after, owner)
    new = []
    for key, change in after.items():
        if owner and key not in entries and key not in before:
            entry = Entry(key, owner, change.definition, outcome)
            new.append(_inherit(entry, change, ending))

    connection = journal.connection
    if connection.in_atomic_block and connection.features.can_rollback_ddl:
        # The entries commit with the step, so their status is never in doubt.
        for entry in new:
            journal.add_entry(entry)
    else:
        updated += _record_intent(journal, new, ending)

    yield

    for entry in updated:
        journal.save_entry(replace(entry, status=outcome))
    # Delete all of these entries in one query to save time, since the step's
    # transaction may still be holding table locks.
    journal.delete_entries(ending)


def _find_updated(
    entries: Mapping[EntryKey, Entry],
    after: TemporaryChanges,
    owner: MigrationKey | None,
) -> list[Entry]:
    """Return the existing entries that a step changes, with their new definitions."""
    updated = []
    for key, change in after.items():
        entry = entries.get(key)
        if entry is None or _is_up_to_date(entry, change):
            continue
        new_owner = owner or entry.owner
        updated.append(replace(entry, definition=change.definition, owner=new_owner))
    return updated


def _record_intent(
    journal: Journal, new: Sequence[Entry], ending: Sequence[Entry]
) -> list[Entry]:
    """Record what a step is about to do. Return the new entries with their ids."""
    added = []
    for entry in new:
        intended = replace(entry, status=EntryStatus.INTENDED)
        added.append(journal.add_entry(intended))
    for entry in ending:
        journal.save_entry(replace(entry, status=EntryStatus.ENDING))
    return added


def _is_up_to_date(entry: Entry, change: TemporaryChange) -> bool:
    """Return whether an entry already records a temporary change as done."""
    if entry.status is not EntryStatus.DONE:
        return False
    return entry.definition == change.definition


def _inherit(entry: Entry, change: TemporaryChange, ending: Sequence[Entry]) -> Entry:
    """Return a new journal entry, with its history carried over after a rename.

    When a table or column is renamed, the entry under the old name ends and ``entry``
    replaces it. The new entry keeps the old one's migration and start time.
    """
    for earlier in ending:
        if earlier.key == change.origin and earlier.definition == entry.definition:
            return replace(entry, owner=earlier.owner, since=earlier.since)
    return entry
