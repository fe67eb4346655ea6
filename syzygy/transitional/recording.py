"""Writes the temporary changes of one step to the journal, together with the step itself.

If the step is one transaction, the rows commit with the change. Otherwise they are
first written as *intended* or *ending*, and after an interruption the catalog tells how
far the step has come.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import DeleteModel, Migration, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.journal import ChangeStatus, Journal, MigrationKey, TemporaryChange
from syzygy.transitional.differences import Differences


def select_local(
    connection: BaseDatabaseWrapper, differences: Differences, state: ProjectState
) -> Differences:
    """Return the differences of those models whose tables are in this database."""
    return {
        key: difference
        for key, difference in differences.items()
        # Only database operations know that model.
        if difference.model not in state.models
        or Operation().allow_migrate_model(
            connection.alias, state.apps.get_model(*difference.model)
        )
    }


def select_staying(differences: Differences, migration: Migration) -> Differences:
    """Return the differences of those models that a migration doesn't delete from the state alone.

    That is how a model moves to another app. Its table keeps its temporary changes
    meanwhile, and so the journal must keep their rows.
    """
    moved = {
        (migration.app_label, operation.name_lower)
        for separate in migration.operations
        if isinstance(separate, SeparateDatabaseAndState)
        for operation in separate.state_operations
        if isinstance(operation, DeleteModel)
    }
    return {
        key: difference
        for key, difference in differences.items()
        if difference.model not in moved
    }


@contextmanager
def recorded(
    journal: Journal,
    before: Differences,
    after: Differences,
    owner: MigrationKey | None,
    outcome: ChangeStatus = ChangeStatus.DONE,
) -> Iterator[None]:
    """Record a step that turns the differences ``before`` into those ``after``.

    ``owner`` is the migration that the new ones are for. Without one, the step only
    ends some. ``outcome`` is the status that the new ones have once the step has
    succeeded.
    """
    if before == after:
        yield
        return
    rows = {row.key: row for row in journal.get_changes()}
    ending_keys = before.keys() - after.keys()
    ending = [rows[key] for key in ending_keys if key in rows]
    changed = []
    for key, difference in after.items():
        if key in rows:
            row = rows[key]
            # No state tells whether "backfill" has made the change.
            definition = {
                name: value for name, value in row.definition.items() if name != "ahead"
            }
            if (
                definition != difference.definition
                or row.status is not ChangeStatus.DONE
            ):
                changed.append(
                    replace(
                        row, definition=difference.definition, owner=owner or row.owner
                    )
                )
        elif key not in before and owner:
            row = TemporaryChange(
                key, owner, difference.definition, ChangeStatus.INTENDED
            )
            changed.append(journal.add_change(_inherit(row, ending)))
    for row in ending:
        journal.save_change(replace(row, status=ChangeStatus.ENDING))
    yield
    for row in changed:
        journal.save_change(replace(row, status=outcome))
    for row in ending:
        journal.delete_change(row)


def _inherit(
    row: TemporaryChange, ending: Sequence[TemporaryChange]
) -> TemporaryChange:
    """Keep the owner and the age of a change if a step only renames its table."""
    for old in ending:
        moved_key = old.key._replace(table=row.key.table)
        if moved_key == row.key and old.definition == row.definition:
            return replace(row, owner=old.owner, since=old.since)
    return row
