"""Track prebuilt objects in the journal, and drop the ones that are no longer needed.

A prebuilt object is an index, constraint, column or shadow column that's created ahead
of its migration. It has a journal entry until the migration takes it over, so that the
next run can reuse or drop it after an interruption.

Journal entries can be forged, so nothing is dropped unless the database itself shows
that Syzygy created it. A prebuilt column is recognized by its comment, and any other
object by its temporary name.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from django.core.management import CommandError
from django.db import Error
from django.db.migrations.state import ProjectState

from syzygy.analysis.graph import MigrationKey
from syzygy.database.backends import errors, timeouts
from syzygy.database.backends.statements import Statement
from syzygy.database.journal.records import Entry, EntryKey, EntryKind, EntryStatus
from syzygy.migrate.online import conflicts
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.step import JournalUpdate, Steps
from syzygy.migrate.transitional.translation import find_element
from syzygy.utils.output import format_database_options, say
from syzygy.utils.redaction import get_message

# How long the cleanup after a failure keeps trying to get a lock. The original error
# isn't reported until the cleanup is over.
CLEANUP_SECONDS = 20


class PrebuiltObjects:
    """Tracks the indexes, constraints and columns built ahead of one migration.

    This includes objects that are reused from an earlier run. ``owner`` is the
    migration. For partitioned tables, ``partitions`` holds the unquoted names of the
    partitions that objects are built on.
    """

    def __init__(self, database: Database, owner: MigrationKey | None) -> None:
        self.database = database
        self.journal = database.journal
        self.owner = owner
        self.partitions: set[str] = set()
        self._keys: set[EntryKey] = set()
        # The subset of objects that can never cause a client's write to fail.
        self._harmless_keys: set[EntryKey] = set()

    def make_entry(
        self, kind: EntryKind, table: str, name: str, definition: dict[str, str]
    ) -> Entry:
        """Return the journal entry of an object that is about to be built."""
        return Entry(
            key=EntryKey(kind, table, name),
            owner=self.owner or ("", ""),
            definition=definition,
            status=EntryStatus.INTENDED,
        )

    def add(self, key: EntryKey, *, can_reject_writes: bool) -> None:
        """Register an object with this migration, without writing to the journal."""
        self._keys.add(key)
        if not can_reject_writes:
            self._harmless_keys.add(key)

    def make_update(self, entry: Entry, status: EntryStatus) -> JournalUpdate:
        """Return the ``JournalUpdate`` that writes an entry with the given status."""
        updated_entry = replace(entry, status=status)
        write = partial(self.journal.put_entry, updated_entry)
        return JournalUpdate(write)

    def _read_entries(self) -> list[Entry]:
        if not self._keys:
            return []
        entries = self.journal.get_entries()
        return [entry for entry in entries if entry.key in self._keys]

    def forget_taken_over(self) -> None:
        """Delete the journal entries of the prebuilt objects the migration just used.

        Those objects are now an ordinary part of the schema.
        """
        for entry in self._read_entries():
            if entry.key.table in self.partitions:
                # There may be hundreds of partitions and the table is still locked, so
                # let drop_unused() delete these entries after the transaction.
                continue
            # An object that the migration used no longer has its temporary name, so
            # _get_drop_sql() returns nothing for it. Columns never have a temporary
            # name, so they always count as used.
            is_column = entry.key.kind is EntryKind.PREBUILT_COLUMN
            if is_column or not _get_drop_sql(self.database, entry):
                self.journal.delete_entry(entry)

    def forget_all(self) -> None:
        """Delete the journal entries of all of the migration's prebuilt objects.

        This is for a preview, which assumes that the migration uses every object.
        """
        for entry in self._read_entries():
            self.journal.delete_entry(entry)

    def drop_unused(self) -> Steps:
        """Drop the prebuilt objects that the migration didn't end up using."""
        yield from drop_prebuilt(self.database, self._read_entries())

    def drop_after_failure(self, error: BaseException) -> Steps:
        """Drop a failed migration's objects so that they can't reject clients' writes.

        If the migration was only interrupted, keep the objects that can't reject writes
        for the next run to reuse. If the cleanup itself fails, add a note to ``error``.
        """
        if not self._keys or self.database.is_preview:
            return
        connection = self.database.connection
        is_open = connection.connection is not None
        if is_open and not connection.is_usable():
            connection.close()
        try:
            with (
                timeouts.giving_up_after(connection, CLEANUP_SECONDS),
                self.database.backend.locks.limiting_all_lock_waits(CLEANUP_SECONDS),
            ):
                entries = self._read_entries()
                if _is_interruption(error):
                    entries = [entry for entry in entries if not self._may_stay(entry)]
                yield from drop_prebuilt(self.database, entries)
        except (CommandError, Error) as failure:
            error.add_note(
                "This migration's temporary objects couldn't be dropped "
                f"({get_message(failure)}). They may reject writes until you run the "
                "command again."
            )

    def _may_stay(self, entry: Entry) -> bool:
        """Return whether an object is harmless to keep and can be reused later."""
        if entry.key not in self._harmless_keys:
            return False
        kind, table, name = entry.key
        if kind is not EntryKind.PREBUILT_INDEX:
            return True
        # A failed build leaves an invalid index, which queries can't use but writes may
        # still have to update.
        return self.database.backend.catalog.is_prebuilt_valid(table, name)

    def drop_conflicting_leftovers(
        self, statements: Sequence[Statement], is_obsolete: Callable[[Entry], bool]
    ) -> Steps:
        """Drop objects left over from earlier runs if they can no longer be used.

        That's the case if ``is_obsolete`` says so, or if one of the migration's
        ``statements`` is about to invalidate them.
        """
        entries = _find_prebuilt(self.database)
        leftovers = [entry for entry in entries if entry.key not in self._keys]
        invalid = []
        # The migrations whose shadow columns are being dropped.
        owners_of_shadows = set()
        for entry in leftovers:
            if is_obsolete(entry) or self._is_invalidated(entry, statements):
                invalid.append(entry)
                if entry.key.kind is EntryKind.SHADOW_COLUMN:
                    owners_of_shadows.add(entry.owner)
        # If a shadow column is being dropped, also drop every constraint that was
        # prebuilt for the same migration. One of them may be a foreign key that points
        # to the shadow column from another table.
        for entry in leftovers:
            is_constraint = entry.key.kind is EntryKind.PREBUILT_CONSTRAINT
            if is_constraint and entry.owner in owners_of_shadows:
                invalid.append(entry)
        oldest_first = [entry for entry in leftovers if entry in invalid]
        yield from drop_prebuilt(self.database, oldest_first)

    def _is_invalidated(self, entry: Entry, statements: Sequence[Statement]) -> bool:
        editor = self.database.editor
        return any(
            conflicts.invalidates_object(editor, statement, entry)
            for statement in statements
        )


def _is_interruption(error: BaseException) -> bool:
    """Return whether an error is likely transient, such as a timeout or Ctrl+C."""
    if isinstance(error, Error):
        return errors.is_interruption(error)
    return isinstance(error, (timeouts.LockNotGranted, KeyboardInterrupt))


def forget_taken_over_columns(
    database: Database, is_taken_over: Callable[[Entry], bool]
) -> Steps:
    """Stop tracking the prebuilt columns for which ``is_taken_over`` returns true.

    A prebuilt column is one that was added ahead of its migration. A model can gain the
    column without that migration running, for example with ``--fake``. Releases then
    write to the column, so it must never be dropped as a leftover.

    Remove the column's journal entry and the comment that marks it as prebuilt.
    """
    if not database.is_in_use:
        return
    for entry in _find_prebuilt(database):
        if entry.key.kind is EntryKind.PREBUILT_COLUMN and is_taken_over(entry):
            yield from _unmark_column(database, entry)
            yield _make_deletion(database, entry)


def _unmark_column(database: Database, entry: Entry) -> Steps:
    _, table, column = entry.key
    statements = database.backend.ddl.get_unmark_column_sql(table, column)
    if statements:
        description = f"Keep the prebuilt column {table}.{column}"
        yield database.make_sql_step(description, statements, entry.owner, table)


def drop_prebuilt(database: Database, entries: Sequence[Entry]) -> Steps:
    """Drop the prebuilt objects for the given journal entries and delete the entries.

    ``entries`` must be ordered oldest first. The objects are dropped in reverse order.
    """
    for entry in reversed(entries):
        statements = _get_drop_sql(database, entry)
        if statements:
            kind, table, name = entry.key
            yield database.make_sql_step(
                description=f"Remove the {kind.value} {table}.{name}",
                statements=statements,
                owner=entry.owner,
                table=table,
            )
        yield _make_deletion(database, entry)


def clean_up(
    database: Database, models: ProjectState, is_abandoned: Callable[[Entry], bool]
) -> Steps:
    """Drop the objects that were prebuilt for migrations that have been abandoned.

    Objects for a migration that was merely interrupted are kept, and reported to the
    user. ``models`` is the state of the applied migrations. Columns that appear in it
    are never dropped.
    """

    def is_declared(entry: Entry) -> bool:
        return find_element(models, entry.key) is not None

    yield from forget_taken_over_columns(database, is_declared)
    abandoned = []
    interrupted_tables = set()
    for entry in _find_prebuilt(database):
        if not _get_drop_sql(database, entry):
            yield _make_deletion(database, entry)
        elif is_abandoned(entry):
            abandoned.append(entry)
        else:
            interrupted_tables.add(entry.key.table)
    yield from drop_prebuilt(database, abandoned)
    if interrupted_tables and not database.is_preview:
        tables = ", ".join(sorted(interrupted_tables))
        option = format_database_options(database.connection.alias)
        say(
            f"An interrupted migration left temporary objects on {tables}. "
            "To finish the migration, run it again. To abandon it, run "
            f'"migrate APP NAME{option}", naming the last migration you want to keep.'
        )


def _find_prebuilt(database: Database) -> list[Entry]:
    if not database.backend.features.builds_online:
        return []
    entries = database.journal.get_entries()
    return [entry for entry in entries if entry.key.kind.is_prebuilt]


def _make_deletion(database: Database, entry: Entry) -> JournalUpdate:
    return JournalUpdate(partial(database.journal.delete_entry, entry))


def _get_drop_sql(database: Database, entry: Entry) -> list[str]:
    """Return the SQL to drop a prebuilt object, or an empty list if it's gone."""
    ddl = database.backend.ddl
    kind, table, name = entry.key
    if kind is EntryKind.PREBUILT_COLUMN:
        return ddl.get_drop_prebuilt_column_sql(table, name)
    # A forged journal entry can't make this drop one of the project's own objects.
    # database/journal/validation.py has already checked that ``name`` has the form of
    # Syzygy's temporary names.
    return ddl.get_drop_prebuilt_sql(table, name)
