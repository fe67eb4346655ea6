"""Resumes interrupted migrations on MySQL and MariaDB, which can't roll back DDL.

Before an operation runs, the journal records its SQL statements. After each statement,
the journal records which statements remain. The next ``migrate`` runs the remaining
statements first, so that it doesn't have to plan around a partially applied operation.

The journal stores the SQL, because the next run may be unable to generate it again:
Django derives it from the catalog as it was before the operation, the next run may use
a release that doesn't have the migration, and the operation of a temporary change isn't
in any migration file.
"""

from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from copy import copy
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

import django
from django.db import DatabaseError, ProgrammingError, transaction
from django.db.migrations import Migration, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation

from syzygy import internals
from syzygy.backends import errors, get_backend
from syzygy.backends.editor import EditorOptions
from syzygy.backends.statements import Statement
from syzygy.journal import (
    ChangeKey,
    ChangeStatus,
    Journal,
    Kind,
    MigrationKey,
    TemporaryChange,
)
from syzygy.operations import ConvertFields
from syzygy.output import say
from syzygy.planning.steps import Database, MigrationRun, Record, Step, StepKind, Steps
from syzygy.sql import locks_table
from syzygy.stages.ordering import flatten

# Stored instead of the table's digest if the server has rejected the next statement.
# That statement then counts as not run, even if the table changes before the next
# migrate.
_REFUSED = "refused"
# The name of the entry for an operation that belongs to no migration.
_TEMPORARY = "alter a temporary change"


class _Progress:
    """The journal entry that records how far a migration has run.

    ``done`` has the keys of the operations that were started. ``left`` has the
    statements of the last operation that have yet to run. ``name`` identifies the
    entry, for example "apply shop.0002_order".
    """

    def __init__(self, journal: Journal, name: str, owner: MigrationKey | None) -> None:
        self.journal = journal
        self.connection = journal.connection
        self.backend = get_backend(self.connection)
        self.name = name
        key = ChangeKey(Kind.UNFINISHED_STATEMENT, "", name)
        empty = TemporaryChange(key, owner or ("", ""), {}, ChangeStatus.DONE)
        self.row = journal.find_change(key) or empty
        self.done: list[str] = list(self.row.definition.get("done", []))
        self.left: list[str] = list(self.row.definition.get("left", []))
        self.allows_long_locks: bool = self.row.definition.get(
            "allows_long_locks", False
        )
        if self.left and self.row.definition["digest"] not in {
            _REFUSED,
            self._get_digest(),
        }:
            # The table has changed, so the statement ran, and migrate stopped before
            # recording it.
            del self.left[0]

    def save(self, digest: str | None = None) -> None:
        definition = {
            "done": self.done,
            "left": self.left,
            "digest": digest or self._get_digest(),
            "allows_long_locks": self.allows_long_locks,
        }
        self.row = replace(self.row, definition=definition)
        if self.row.id is None:
            self.row = self.journal.add_change(self.row)
        else:
            self.journal.save_change(self.row)

    def forget(self) -> None:
        if self.row.id is not None:
            self.journal.delete_change(self.row)
            self.row = replace(self.row, id=None)

    def _get_digest(self) -> str:
        """Return a digest of the table that the next statement changes."""
        definition = self.backend.read_definition(self.left[0]) if self.left else ""
        return sha256(definition.encode()).hexdigest()

    def run(
        self, key: str, method: Any, app_label: str, _: object, *states: Any
    ) -> None:
        """Run an operation's ``database_forwards`` or ``database_backwards``, unless it is done."""
        if key in self.done:
            return
        statements = self._collect_or_run(method, app_label, states)
        self.left = list(statements)
        self.done.append(key)
        try:
            self.finish()
        except DatabaseError:
            if self.left == statements and self.connection.is_usable():
                # The server has rejected the first statement, so nothing was changed.
                # Discard the SQL: the next run generates it again, because the table
                # may be different by then.
                self.done.pop()
                self.left = []
                if self.done:
                    self.save()
                else:
                    self.forget()
            raise

    def _collect_or_run(
        self, method: Any, app_label: str, states: Sequence[Any]
    ) -> list[str]:
        """Return the SQL statements of an operation, without running them.

        If the operation can't be collected as SQL, run it, and return an empty list.
        """
        if all(map(_is_only_sql, flatten([method.__self__]))):
            try:
                with (
                    internals.muting_schema_log(),
                    self.connection.schema_editor(collect_sql=True) as editor,
                ):
                    method(app_label, editor, *states)
                return [sql.removesuffix(";") for sql in editor.collected_sql]
            except ProgrammingError:
                # Before 6.1, Django looks for the join table of a renamed model by its
                # new name.
                if django.VERSION >= (6, 1):
                    raise
        with self.connection.schema_editor() as editor:
            method(app_label, editor, *states)
        return []

    def finish(self) -> None:
        """Run the remaining statements, and update the journal after each statement."""
        self.save()
        while self.left:
            # A statement that changes rows shares a transaction with the update of the
            # journal, so that it can't run twice.
            is_ddl = locks_table(self.left[0])
            try:
                with (
                    nullcontext()
                    if is_ddl
                    else transaction.atomic(self.connection.alias)
                ):
                    self._execute(self.left[0])
                    del self.left[0]
                    self.save()
            except DatabaseError as error:
                if self.name != _TEMPORARY:
                    if self.connection.is_usable():
                        self.save(_REFUSED)
                    raise
                # Existing rows violate the new definition. Skip this statement, but run
                # the later statements, which restore what had to be dropped for it.
                del self.left[0]
                self.finish()
                # Ignore a duplicate: an earlier run may have restored one key of a join
                # table.
                if errors.get_code(error) != errors.DUPLICATE_FOREIGN_KEY:
                    raise

    def _execute(self, sql: str) -> None:
        # There, Django's editor refuses any statement.
        if self.connection.in_atomic_block:
            self.backend.execute_ddl(sql)
            return
        with self.connection.schema_editor() as editor:
            editor.execute(sql, None)


def _is_only_sql(operation: Operation) -> bool:
    """Return whether running the operation's collected SQL has the operation's full effect."""
    if isinstance(operation, ConvertFields):
        return operation.is_verified
    return operation.reduces_to_sql


def _get_name(migration_run: MigrationRun | None) -> str:
    """Return the name of the entry in the journal."""
    if migration_run is None:
        return _TEMPORARY
    verb = "unapply" if migration_run.is_backward else "apply"
    return f"{verb} {migration_run.migration.app_label}.{migration_run.migration.name}"


def _get_key(number: int, operation: Operation) -> str:
    return f"{number} {operation.describe()}"


def skip_done(
    journal: Journal, migration_run: MigrationRun | None, migration: Migration
) -> Migration:
    """Return the migration for the plan, with the operations that are done made state-only."""
    name = _get_name(migration_run)
    rows = [row for row in find_unfinished(journal) if row.key.column == name]
    if not (rows and migration_run):
        return migration
    remaining = copy(migration)
    remaining.operations = [
        SeparateDatabaseAndState(state_operations=[operation])
        if _get_key(number, operation) in rows[0].definition["done"]
        else operation
        for number, operation in enumerate(migration.operations)
    ]
    return remaining


@contextmanager
def resumed(
    journal: Journal,
    migration_run: MigrationRun | None,
    owner: MigrationKey | None,
    operations: Sequence[Operation],
) -> Iterator[Sequence[Operation]]:
    """Provide copies of operations that skip what an interrupted run has done."""
    connection = journal.connection
    has_ddl = any(operation.reduces_to_sql for operation in operations)
    is_atomic = connection.in_atomic_block and not has_ddl
    if is_atomic or not get_backend(connection).resumes_operations:
        yield operations
        return
    progress = _Progress(journal, _get_name(migration_run), owner)
    progress.allows_long_locks = (
        migration_run is not None and migration_run.allows_long_locks
    )
    progress.finish()
    if not migration_run:
        # All temporary changes share one entry. It may list a failed operation with the
        # same key, which must not cause this operation to be skipped.
        progress.done.clear()
    copies = [copy(operation) for operation in operations]
    for number, operation in enumerate(copies):
        key = _get_key(number, operation)
        for method in ("database_forwards", "database_backwards"):
            setattr(
                operation,
                method,
                partial(progress.run, key, getattr(operation, method)),
            )
    try:
        yield copies
    except Exception:
        if (
            not progress.done
            and connection.is_usable()
            and not connection.needs_rollback
        ):
            progress.forget()
        raise
    progress.forget()


def find_unfinished(journal: Journal) -> list[TemporaryChange]:
    """Return the entries of the migrations that were interrupted."""
    if not get_backend(journal.connection).resumes_operations:
        return []
    return [
        row
        for row in journal.get_changes()
        if row.key.kind is Kind.UNFINISHED_STATEMENT
    ]


def complete_interrupted(database: Database, applied: Container[MigrationKey]) -> Steps:
    """Yield the steps that run the remaining statements of interrupted operations."""
    # DDL would commit the transaction of a test.
    if database.connection.in_atomic_block:
        return
    for row in find_unfinished(database.journal):
        progress = _Progress(database.journal, row.key.column, row.owner)
        verb, _, migration = progress.name.partition(" ")
        is_applied = tuple(migration.split(".", 1)) in applied
        is_recorded = {"apply": is_applied, "unapply": not is_applied}.get(verb, False)
        if not is_recorded:
            database.forecast.is_resumed = True
            yield from _complete(database, progress)
        if is_recorded or progress.name == _TEMPORARY:
            yield Record(progress.forget)


def _complete(database: Database, progress: _Progress) -> Steps:
    if not progress.left:
        yield Record(progress.save)
        return
    statements = [Statement(sql) for sql in progress.left]
    description = "Complete an interrupted operation"
    owner, table = progress.row.owner, statements[0].table
    is_guarded = partial(
        database.is_guarded, allows_long_locks=progress.allows_long_locks
    )

    def run() -> None:
        with database.backend.editing(EditorOptions(is_guarded=is_guarded)):
            progress.finish()

    step = Step(StepKind.SCHEMA, description, run, owner, table, statements)
    try:
        yield replace(step, allows_long_locks=progress.allows_long_locks)
    except DatabaseError as error:
        if not database.connection.is_usable():
            raise
        # Continue, because this command may be the fix, such as a rollback. If the
        # command runs the interrupted migration, the statement fails again there.
        say(f"An interrupted statement can't be completed: {errors.get_reason(error)}")
