"""Simulate a step's effect on the journal in a preview, where the step isn't run."""

from dataclasses import replace

from syzygy.database.backends.statements import Statement
from syzygy.database.journal.records import EntryKey, EntryStatus
from syzygy.migrate.steps.adapted_migration import AdaptedMigration
from syzygy.migrate.steps.database import Database
from syzygy.migrate.transitional.recording import recorded


def draft_journal(
    database: Database, adapted: AdaptedMigration, statements: list[Statement]
) -> None:
    """Update the journal as if ``statements`` had run, for a preview such as --plan.

    A preview only writes to a draft of the journal, not to the real one.
    """
    journal = database.journal
    # The statements don't run, so the block is empty.
    with recorded(journal, adapted.before, adapted.after, adapted.owner_of_changes):
        pass
    if not adapted.is_backward:
        return
    # The code above recorded every temporary change that unapplying is expected to
    # make, but reverse SQL and custom operations may not do what the migration state
    # says. If no statement touches a change's column, the SQL can't have made that
    # change. Mark it as unconfirmed (INTENDED), so that it's checked against the
    # database's catalog.
    for key in adapted.new_changes:
        if _is_touched(database, key, statements):
            continue
        entry = journal.find_entry(key)
        if entry:
            journal.save_entry(replace(entry, status=EntryStatus.INTENDED))


def _is_touched(database: Database, key: EntryKey, statements: list[Statement]) -> bool:
    """Return whether any statement touches a temporary change's column or M2M table."""
    column = database.backend.quote(key.column)
    join_table = f"{key.table}_{key.column}"
    for statement in statements:
        if statement.table.endswith(join_table):
            return True
        # Count a table copy too, since that's how SQLite drops a constraint.
        is_copy = statement.sql.startswith("CREATE TABLE")
        if key.table in statement.table and (is_copy or column in statement.sql):
            return True
    return False
