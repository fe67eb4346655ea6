"""Run a migration's operations while recording its progress in the journal.

For Django's operations, progress is saved before every statement. Custom code runs just
as it would under Django, with progress saved only before its first statement and after
it finishes. Nothing is saved while the user's SQL holds its own transaction or table
locks.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from functools import partial
from typing import cast

import django
from django.contrib.contenttypes.management import RenameContentType
from django.db import DatabaseError, ProgrammingError
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import RunSQL
from django.db.migrations.operations.base import Operation

from syzygy.analysis.sql.text import get_scripts, parse
from syzygy.database.backends import errors, timeouts
from syzygy.database.backends.editor import Editor, EditorSQL, Params
from syzygy.migrate.steps.resume.definitions import (
    find_altered_tables,
    may_remove_lines,
    read_lines,
)
from syzygy.migrate.steps.resume.outline import Outline, Recovery, get_recovery
from syzygy.migrate.steps.resume.progress import (
    Place,
    Progress,
    ResumePoint,
    drops_data,
    make_digest,
    read_history,
)
from syzygy.utils import internals

# An operation's ``database_forwards`` or ``database_backwards``, with every argument
# bound except the schema editor.
type _Run = Callable[[BaseDatabaseSchemaEditor], None]


class Tracker:
    """Runs one step's operations and records their progress.

    ``point`` holds the saved progress. If it lists statements left over from an
    interrupted operation, the caller must run those before using the tracker. Between
    operations, ``point.progress`` may be ahead of what's saved in the journal.
    """

    def __init__(self, point: ResumePoint, outline: Outline) -> None:
        self.point = point
        self.outline = outline
        self.connection = point.connection
        self.start = point.progress.place

    @property
    def _may_save(self) -> bool:
        """Whether the journal can be updated without disturbing the user's SQL.

        The journal can't be updated while the migration's own SQL has a transaction
        open or holds table locks.
        """
        return not timeouts.is_in_own_transaction(self.connection)

    def track(self, place: Place, operation: Operation) -> Operation:
        """Return a copy of an operation that records its progress as it runs.

        The copy does nothing if the operation already ran before the interruption.
        """

        def run(
            method: Callable[..., None],
            app_label: str,
            unused_editor: BaseDatabaseSchemaEditor,
            *states: object,
        ) -> None:
            if place >= self.start:
                self._run(
                    place, operation, lambda editor: method(app_label, editor, *states)
                )

        tracked = copy(operation)
        for name in ("database_forwards", "database_backwards"):
            setattr(tracked, name, partial(run, getattr(tracked, name)))
        return tracked

    def _run(self, place: Place, operation: Operation, run: _Run) -> None:
        point = self.point
        if isinstance(operation, RenameContentType):
            self._run_untracked(run)
            return
        if point.target.key is None:
            self._run_temporary_change(run)
            return
        point.progress = self.outline.move(point.progress, place)
        recovery = get_recovery(operation, is_backward=self.outline.is_backward)
        statements = None
        if recovery is Recovery.COMPARE and self._may_save:
            statements = self._collect_sql(run)
            self._note_deferred_drops(place)
        if statements is not None:
            run_statements(point, replace(point.progress, statements=statements))
        elif recovery is Recovery.SKIP:
            self._run_untracked(run)
        elif recovery is Recovery.REPEAT:
            self._run_untracked(run)
            backfill = point.progress.backfill or place
            point.progress = replace(point.progress, backfill=backfill)
        else:
            self._run_code(operation, run)
        has_effect = point.progress.statements or point.progress.has_begun_code
        point.progress = point.progress.after_piece()
        if has_effect and self._may_save:
            point.save(point.progress)

    def _note_deferred_drops(self, place: Place) -> None:
        """Note the indexes that an operation leaves until they can be replaced."""
        editor_class = cast("type[Editor]", self.connection.SchemaEditorClass)
        displaced = editor_class.syzygy_options.index_swaps.displaced
        actions = [change.action for change in displaced if not change.is_addition]
        progress = self.point.progress
        drops = dict.fromkeys(actions, place.position) | progress.deferred_drops
        self.point.progress = replace(progress, deferred_drops=drops)

    def _run_untracked(self, run: _Run) -> None:
        # Open a new schema editor for each operation. An editor runs its deferred SQL
        # when it exits, so that SQL runs now rather than at the end of the migration.
        with self.connection.schema_editor() as editor:
            run(editor)

    def _run_temporary_change(self, run: _Run) -> None:
        statements = self._collect_sql(run) or []
        if len(statements) > 1:
            history = read_history(self.point.journal)
            run_statements(self.point, Progress(statements=statements, history=history))
        elif statements:
            # No need to track a single statement. The catalog shows whether it ran.
            self._run_untracked(lambda editor: editor.execute(statements[0], None))

    def _collect_sql(self, run: _Run) -> list[str] | None:
        """Return an operation's statements, or ``None`` if they can't be collected."""
        try:
            with (
                internals.muting_schema_log(),
                self.connection.schema_editor(collect_sql=True) as editor,
            ):
                run(editor)
        except ProgrammingError:
            # Before 6.1, Django looks up a renamed model's many-to-many table by its
            # new name, which doesn't exist yet when the SQL is only being collected.
            if django.VERSION >= (6, 1) or self.point.target.key is None:
                raise
            return None
        return [sql.strip().removesuffix(";") for sql in editor.collected_sql]

    def _run_code(self, operation: Operation, run: _Run) -> None:
        """Run custom code, such as a ``RunPython`` or ``RunSQL`` operation.

        Just before the code first sends SQL through the schema editor, record in the
        journal that it has started, so that a later command knows it may have partly
        run. Queries that bypass the editor, such as the ORM's, don't trigger this.
        """
        point = self.point
        has_drop = False
        if isinstance(operation, RunSQL):
            sql = operation.reverse_sql if self.outline.is_backward else operation.sql
            # After an interruption, the next command needs to know whether a column or
            # table may have been dropped. Progress isn't saved in the middle of a
            # script, so check the whole script for such statements now.
            has_drop = drops_data(list(get_scripts(sql or "")))
        with self.connection.schema_editor() as editor:
            execute = partial(self._execute, editor.execute, has_drop=has_drop)
            editor.execute = execute  # type: ignore[method-assign]
            run(editor)
        if not isinstance(operation, RunSQL):
            # Python code may have written through the ORM, bypassing the editor.
            point.progress = replace(point.progress, has_begun_code=True)
        if point.progress.has_begun_code and self._may_save:
            point.progress = replace(point.progress, tables=point.read_digests())

    def _execute(
        self,
        execute: Callable[[EditorSQL, Params], None],
        sql: EditorSQL,
        params: Params = (),
        *,
        has_drop: bool,
    ) -> None:
        """Stand in for the schema editor's ``execute()`` while custom code runs."""
        point = self.point
        has_dropped = point.progress.has_dropped or has_drop or drops_data([str(sql)])
        begun = replace(point.progress, has_begun_code=True, has_dropped=has_dropped)
        if may_remove_lines(str(sql)):
            begun = replace(begun, removed=[*begun.removed, make_digest(str(sql))])
        if begun == point.progress or not self._may_save:
            point.progress = begun
        elif len(parse(str(sql), "mysql")) > 1:
            # A script with several statements may fail after some have run, so leave
            # it marked as started even if it raises an error.
            point.save(begun)
        else:
            with _attempting(point, begun):
                execute(sql, params)
            return
        execute(sql, params)

    def clean_up(self) -> None:
        """After an error, delete the saved progress if there's nothing to resume."""
        connection = self.connection
        if (
            not self._may_save
            or connection.needs_rollback
            or not connection.is_usable()
        ):
            return
        progress = self.point.progress
        if progress.is_under_way:
            return
        is_finished = self.point.target.key is None and not progress.remaining
        if progress.is_empty or is_finished:
            self.point.forget()


@contextmanager
def _attempting(point: ResumePoint, progress: Progress) -> Iterator[None]:
    """Save ``progress`` before the ``with`` block attempts to run a statement.

    If the connection is lost, the outcome is unknown, so leave ``progress`` in the
    journal. The next command then infers whether the statement ran from how its table
    has changed. If the database rejects the statement, restore the previous progress,
    so that a later change to the table can't be mistaken for the statement's work.
    """
    before = point.progress
    point.save(progress)
    try:
        yield
    except DatabaseError, timeouts.LockNotGranted:
        if point.connection.is_usable():
            point.save(before)
        raise


def run_statements(point: ResumePoint, progress: Progress) -> None:
    """Run the remaining statements in ``progress``, saving progress before each one.

    The final progress is left in ``point.progress`` for the caller to save. This can
    raise ``DatabaseError`` or ``LockNotGranted``.
    """
    while progress.remaining:
        try:
            progress = point.progress = _run_next_statement(point, progress)
        except DatabaseError as error:
            is_duplicate = errors.is_duplicate_foreign_key(error)
            is_expected = is_duplicate or errors.is_caused_by_rows(error)
            if point.target.key is not None or not is_expected:
                raise
            # A statement in a temporary change failed because of existing rows or a
            # duplicate foreign key. Skip it, but run the remaining statements before
            # raising the error. Earlier statements may have dropped something, such as
            # a foreign key, that the remaining ones add back.
            point.progress = replace(progress, done=progress.done + 1)
            run_statements(point, point.progress)
            # Don't report a duplicate foreign key. A many-to-many table has two foreign
            # keys, and an earlier run may already have restored one of them.
            if not is_duplicate:
                raise
            return


def _run_next_statement(point: ResumePoint, progress: Progress) -> Progress:
    sql = progress.remaining[0]
    tables = find_altered_tables(sql)
    before = {table: read_lines(point.backend, table) for table in tables}
    digests = {table: make_digest(lines) for table, lines in before.items()}
    lines = before[tables[0]] if tables else []
    attempt = replace(
        progress,
        lines=lines,
        tables=progress.tables | digests,
        before_piece=digests | progress.before_piece,
    )
    with _attempting(point, attempt), point.connection.schema_editor() as editor:
        editor.execute(sql, None)
    after = {table: read_lines(point.backend, table) for table in tables}
    return attempt.after_statement(lines, after)
