"""Resumes interrupted migrations on MySQL and MariaDB, which can't roll back DDL.

Before an operation runs, the journal records its SQL statements. After each statement,
the journal records which statements remain. The next ``migrate`` runs the remaining
statements first, so that it doesn't have to plan around a partially applied operation.

The journal stores the SQL, because the next run may be unable to generate it again:
Django derives it from the catalog as it was before the operation, the next run may use
a release that doesn't have the migration, and the operation of a temporary change isn't
in any migration file.

Each entry has a name, such as "apply shop.0002_order" or "unapply shop.0002_order". An
entry isn't about a column, so the ``column`` of its key stores the name.
"""

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import TypeAlias

import django
from django.db import DatabaseError, ProgrammingError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.backends import errors, get_backend
from syzygy.backends.editor import EditorOptions
from syzygy.backends.statements import Statement
from syzygy.backends.timeouts import LockNotGranted
from syzygy.journal.loader import Loader
from syzygy.journal.records import Entry, EntryKey, EntryStatus, Kind
from syzygy.journal.tables import ENTRIES_TABLE, Journal
from syzygy.operations import ConvertFields
from syzygy.stages.description import Description, flatten
from syzygy.stages.graph import MigrationKey
from syzygy.stages.schedule import Schedule
from syzygy.steps.database import Database
from syzygy.steps.step import JournalUpdate, MigrationRun, Step, StepKind, Steps
from syzygy.utils import internals
from syzygy.utils.output import format_migration, say
from syzygy.utils.sql.actions import find_ddl_actions
from syzygy.utils.sql.locks import locks_table

# The first word in the name of a migration's entry.
_APPLY = "apply"
_UNAPPLY = "unapply"
# The name of the entry for an operation that belongs to no migration.
_TEMPORARY = "alter a temporary change"
# Stored instead of the table's digest if the server has rejected the next statement.
# That statement then counts as not run, even if the table changes before the next
# migrate.
_REFUSED = "refused"

# An operation's ``database_forwards`` or ``database_backwards``.
_DatabaseMethod: TypeAlias = Callable[
    [str, BaseDatabaseSchemaEditor, ProjectState, ProjectState], None
]


def get_entry_name(entry: Entry) -> str:
    """Return the name of an entry from :func:`find_unfinished`."""
    return entry.key.column


def select_finished(entry: Entry, operations: Sequence[Operation]) -> list[Operation]:
    """Return the operations that an entry from :func:`find_unfinished` has applied."""
    if not get_entry_name(entry).startswith(_APPLY):
        return []
    keys = entry.definition["done"]
    if entry.definition["left"]:
        keys = keys[:-1]
    # The positions in the keys are those of the adapted migration.
    descriptions = {key.partition(" ")[2] for key in keys}
    return [
        operation for operation in operations if operation.describe() in descriptions
    ]


def _make_entry_name(migration_run: MigrationRun | None) -> str:
    if migration_run is None:
        return _TEMPORARY
    verb = _UNAPPLY if migration_run.is_backward else _APPLY
    migration = migration_run.migration
    return f"{verb} {migration.app_label}.{migration.name}"


def _is_recorded(entry_name: str, applied: Container[MigrationKey]) -> bool:
    """Return whether Django has recorded the migration of an entry as finished."""
    verb, _, label = entry_name.partition(" ")
    app_label, _, migration_name = label.partition(".")
    if verb == _APPLY:
        return (app_label, migration_name) in applied
    if verb == _UNAPPLY:
        return (app_label, migration_name) not in applied
    return False


def _get_operation_key(position: int, operation: Operation) -> str:
    return f"{position} {operation.describe()}"


class _ResumePoint:
    """The journal entry ``name``, which records how far a migration has run.

    ``started`` has the keys of the operations that were started. ``remaining`` has the
    statements of the last operation that have yet to run. The entry stores these lists
    as "done" and "left". ``drops`` has the keys of the started operations that drop a
    column or a table, or that end a conversion.
    """

    def __init__(self, journal: Journal, name: str, owner: MigrationKey | None) -> None:
        self.journal = journal
        self.connection = journal.connection
        self.backend = get_backend(self.connection)
        self.name = name
        key = EntryKey(Kind.UNFINISHED_STATEMENT, table="", column=name)
        entry = journal.find_entry(key)
        if entry is None:
            entry = Entry(
                key=key,
                owner=owner or ("", ""),
                definition={},
                status=EntryStatus.DONE,
            )
        self.entry = entry
        definition = entry.definition
        self.started: list[str] = list(definition.get("done", []))
        self.remaining: list[str] = list(definition.get("left", []))
        self.drops: list[str] = list(definition.get("drops", []))
        self.allow_long_locks: bool = definition.get("allow_long_locks", False)
        if self.remaining and self._has_next_statement_run():
            del self.remaining[0]

    def _has_next_statement_run(self) -> bool:
        """Return whether migrate stopped between a statement and recording it.

        In that case the statement's table has changed since the entry was saved.
        """
        saved_digest = self.entry.definition["digest"]
        return saved_digest not in {_REFUSED, self._read_digest()}

    def _read_digest(self) -> str:
        """Return a digest of the table that the next statement changes."""
        definition = ""
        if self.remaining:
            definition = self.backend.read_definition(self.remaining[0])
        return sha256(definition.encode()).hexdigest()

    def save(self, digest: str | None = None) -> None:
        definition = {
            "done": self.started,
            "left": self.remaining,
            "drops": self.drops,
            "digest": digest or self._read_digest(),
            "allow_long_locks": self.allow_long_locks,
        }
        self.entry = replace(self.entry, definition=definition)
        if self.entry.id is None:
            self.entry = self.journal.add_entry(self.entry)
        else:
            self.journal.save_entry(self.entry)

    def forget(self) -> None:
        if self.entry.id is not None:
            self.journal.delete_entry(self.entry)
            self.entry = replace(self.entry, id=None)

    def track(self, operation: Operation, position: int) -> Operation:
        """Return a copy of an operation that records its progress in this entry.

        The copy does nothing if an earlier run has started the operation.
        """
        tracked = copy(operation)
        key = _get_operation_key(position, tracked)

        def run(
            method: _DatabaseMethod,
            app_label: str,
            unused_editor: BaseDatabaseSchemaEditor,
            from_state: ProjectState,
            to_state: ProjectState,
        ) -> None:
            if key in self.started:
                return

            def call_method(editor: BaseDatabaseSchemaEditor) -> None:
                method(app_label, editor, from_state, to_state)

            statements = self._collect_sql(tracked, call_method)
            if statements is None:
                with self.connection.schema_editor() as editor:
                    call_method(editor)
                statements = []
            if _drops_data(statements) or _ends_conversion(tracked, statements):
                self.drops.append(key)
            self._start(key, statements)

        for name in ("database_forwards", "database_backwards"):
            method = getattr(tracked, name)
            setattr(tracked, name, partial(run, method))
        return tracked

    def _collect_sql(
        self,
        operation: Operation,
        call_method: Callable[[BaseDatabaseSchemaEditor], None],
    ) -> list[str] | None:
        """Return an operation's statements, or ``None`` if they can't be collected."""
        for inner in flatten([operation]):
            if not _is_only_sql(inner):
                return None
        try:
            with (
                internals.muting_schema_log(),
                self.connection.schema_editor(collect_sql=True) as editor,
            ):
                call_method(editor)
        except ProgrammingError:
            # Before 6.1, Django looks for the join table of a renamed model by its new
            # name. The caller calls the method again, which custom code must be spared.
            description = Description(operation, app_label="")
            if django.VERSION >= (6, 1) or description.runs_project_code:
                raise
            return None
        return [sql.removesuffix(";") for sql in editor.collected_sql]

    def _start(self, key: str, statements: list[str]) -> None:
        """Record that an operation has started, and run its statements."""
        self.remaining = list(statements)
        self.started.append(key)
        try:
            self.finish()
        except (DatabaseError, LockNotGranted):
            if self.remaining == statements and self.connection.is_usable():
                # The server has rejected the first statement, so nothing was changed.
                self._discard_last_operation()
            raise

    def _discard_last_operation(self) -> None:
        """Let the next run generate the SQL again. The table may differ by then."""
        key = self.started.pop()
        if key in self.drops:
            self.drops.remove(key)
        self.remaining = []
        if self.started:
            self.save()
        else:
            self.forget()

    def finish(self) -> None:
        """Run the remaining statements, and update the journal after each statement."""
        self.save()
        while self.remaining:
            try:
                if locks_table(self.remaining[0], self.connection.vendor):
                    self._run_next_statement()
                else:
                    # A statement that changes rows shares a transaction with the update
                    # of the journal, so that it can't run twice.
                    with transaction.atomic(self.connection.alias):
                        self._run_next_statement()
            except DatabaseError as error:
                if self.name != _TEMPORARY or not _is_expected(error):
                    if self.connection.is_usable():
                        self.save(_REFUSED)
                    raise
                # Existing rows violate the new definition. Skip this statement, but run
                # the later statements, which restore what had to be dropped for it.
                del self.remaining[0]
                self.finish()
                # Ignore a duplicate: an earlier run may have restored one key of a join
                # table.
                if not errors.is_duplicate_foreign_key(error):
                    raise

    def _run_next_statement(self) -> None:
        sql = self.remaining[0]
        if self.connection.in_atomic_block:
            # Django's schema editor refuses every statement in a transaction.
            self.backend.execute_ddl(sql)
        else:
            with self.connection.schema_editor() as editor:
                editor.execute(sql, None)
        del self.remaining[0]
        self.save()


def _is_expected(error: DatabaseError) -> bool:
    """Return whether a temporary change goes on after this error of a statement."""
    return errors.is_caused_by_rows(error) or errors.is_duplicate_foreign_key(error)


def _drops_data(statements: Sequence[str]) -> bool:
    return any(action.is_drop for action in find_ddl_actions(statements))


def _ends_conversion(operation: Operation, statements: Sequence[str]) -> bool:
    """Return whether an operation drops sync triggers, so that a column goes stale."""
    is_conversion = any(
        isinstance(inner, ConvertFields) for inner in flatten([operation])
    )
    return is_conversion and bool(statements)


def _is_only_sql(operation: Operation) -> bool:
    """Return whether an operation's collected SQL has the operation's full effect."""
    if isinstance(operation, ConvertFields):
        return operation.is_verified
    return operation.reduces_to_sql


def skip_done(
    journal: Journal, migration_run: MigrationRun | None, migration: Migration
) -> Migration:
    """Return a migration for the plan, without the SQL of an interrupted run.

    The operations that the interrupted run has started change only the state.
    """
    name = _make_entry_name(migration_run)
    unfinished = find_unfinished(journal)
    entries = [entry for entry in unfinished if get_entry_name(entry) == name]
    if not entries or migration_run is None:
        return migration
    started = entries[0].definition["done"]
    operations: list[Operation] = []
    for position, operation in enumerate(migration.operations):
        if _get_operation_key(position, operation) in started:
            operations.append(SeparateDatabaseAndState(state_operations=[operation]))
        else:
            operations.append(operation)
    remaining = copy(migration)
    remaining.operations = operations
    return remaining


@contextmanager
def resumed(
    journal: Journal,
    migration_run: MigrationRun | None,
    owner: MigrationKey | None,
    operations: Sequence[Operation],
) -> Iterator[Sequence[Operation]]:
    """Provide copies of operations that skip the work of an interrupted run.

    The remaining statements of that run are executed first. ``migration_run`` is
    ``None`` for a temporary change. If a transaction protects the operations, provide
    the operations themselves.
    """
    connection = journal.connection
    has_ddl = any(operation.reduces_to_sql for operation in operations)
    is_atomic = connection.in_atomic_block and not has_ddl
    if is_atomic or not get_backend(connection).resumes_operations:
        yield operations
        return
    progress = _ResumePoint(journal, _make_entry_name(migration_run), owner)
    progress.allow_long_locks = bool(migration_run and migration_run.allow_long_locks)
    progress.finish()
    if migration_run is None:
        # All temporary changes share one entry. It may list a failed operation with the
        # same key, which must not cause this operation to be skipped.
        progress.started.clear()
    copies = [
        progress.track(operation, position)
        for position, operation in enumerate(operations)
    ]
    try:
        yield copies
    except Exception:
        if not progress.started and _accepts_queries(connection):
            progress.forget()
        raise
    progress.forget()


def _accepts_queries(connection: BaseDatabaseWrapper) -> bool:
    return connection.is_usable() and not connection.needs_rollback


def find_unfinished(journal: Journal) -> list[Entry]:
    """Return the entries of the migrations that were interrupted."""
    if not get_backend(journal.connection).resumes_operations:
        return []
    entries = journal.get_entries()
    return [entry for entry in entries if entry.key.kind is Kind.UNFINISHED_STATEMENT]


def describe_abandoned_drop(
    journal: Journal, loader: Loader, schedule: Schedule, *, withdraws: bool
) -> str | None:
    """Return a message with the fix if a command turns back from an interrupted drop.

    The command would complete the drop, or go on with a release that needs the column.
    ``withdraws`` tells that the command abandons the migrations that it doesn't apply.
    """
    continued = {
        _make_entry_name(MigrationRun(migration, schedule.is_backward))
        for migration in schedule.running
    }
    for entry in find_unfinished(journal):
        name = get_entry_name(entry)
        if name == _TEMPORARY or name in continued:
            continue
        has_drops = bool(entry.definition.get("drops"))
        if not has_drops or _is_recorded(name, loader.applied_migrations):
            continue
        # The pre-deploy stage of a newer release postpones the migration again.
        is_still_wanted = entry.owner in loader.get_known() and not withdraws
        if name.startswith(_APPLY) and is_still_wanted:
            continue
        progress = _ResumePoint(journal, name, entry.owner)
        return _advise_on_drop(progress)
    return None


def _advise_on_drop(progress: _ResumePoint) -> str:
    migration = format_migration(progress.entry.owner)
    if progress.name.startswith(_APPLY):
        subject = f"Applying {migration}"
        command = '"migrate"'
    else:
        subject = f"Reverting {migration}"
        command = '"migrate --undo"'
    lines = [
        f"{subject} was interrupted while it dropped a column or a table, and this "
        "command doesn't complete that drop. Nothing was changed."
    ]
    if len(progress.started) == 1 and _drops_data(progress.remaining):
        statements = "; ".join(progress.remaining)
        lines.append(
            f"Only these statements of its first operation remain: {statements}\n"
            "To keep the data, revert by hand any statement of that operation that "
            f"has run, and then run: {_get_delete_sql(progress)}"
        )
    lines.append(
        f"To complete the drop, repeat the interrupted command, such as {command}, "
        "with the release that ran it. Then run this command again. It restores "
        "converted fields with their data, but other columns and tables without."
    )
    return "\n".join(lines)


def _get_delete_sql(progress: _ResumePoint) -> str:
    return f"DELETE FROM {ENTRIES_TABLE} WHERE id = {progress.entry.id};"


def complete_interrupted(database: Database, applied: Container[MigrationKey]) -> Steps:
    """Yield the steps that run the remaining statements of interrupted operations.

    ``applied`` has the migrations that are recorded as applied.
    """
    # DDL would commit the transaction of a test.
    if database.connection.in_atomic_block:
        return
    for entry in find_unfinished(database.journal):
        name = get_entry_name(entry)
        progress = _ResumePoint(database.journal, name, entry.owner)
        if _is_recorded(name, applied):
            yield JournalUpdate(progress.forget)
            continue
        database.forecast.is_resumed = True
        yield from _complete(database, progress)
        if name == _TEMPORARY:
            yield JournalUpdate(progress.forget)


def _complete(database: Database, progress: _ResumePoint) -> Steps:
    if not progress.remaining:
        yield JournalUpdate(progress.save)
        return
    statements = [Statement(sql) for sql in progress.remaining]
    allow_long_locks = progress.allow_long_locks
    is_guarded = partial(database.is_guarded, allow_long_locks=allow_long_locks)

    def run() -> None:
        options = EditorOptions(is_guarded=is_guarded)
        with database.backend.editing(options):
            progress.finish()

    step = Step(
        kind=StepKind.SCHEMA,
        description="Complete an interrupted operation",
        run=run,
        owner=progress.entry.owner,
        table=statements[0].table,
        statements=statements,
        allow_long_locks=allow_long_locks,
    )
    try:
        yield step
    except DatabaseError as error:
        if not database.connection.is_usable():
            raise
        if progress.name == _TEMPORARY and progress.remaining:
            # No migration would run these statements again.
            remaining = "; ".join(progress.remaining)
            error.add_note(
                f"These statements of a temporary change remain: {remaining}\n"
                "If they can't succeed, make their changes by hand, and then run: "
                f"{_get_delete_sql(progress)}"
            )
            raise
        # Continue, because this command may be the fix, such as a rollback. If the
        # command runs the interrupted migration, the statement fails again there.
        reason = errors.get_reason(error)
        say(f"An interrupted statement can't be completed: {reason}")
