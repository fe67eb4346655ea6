"""Runs the operations of a migration, and records the progress after each statement.

Nothing is recorded while a user's SQL has a transaction or table locks of its own. So
the next command runs that part again from its beginning, as Django would.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from enum import Enum, auto
from functools import cached_property, partial
from typing import TypeAlias

import django
from django.db import DatabaseError, ProgrammingError, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation

from syzygy.backends import errors, timeouts
from syzygy.backends.editor import EditorSQL, Params
from syzygy.operations import ConvertFields
from syzygy.steps.resume import advice
from syzygy.steps.resume.fingerprints import add_statement
from syzygy.steps.resume.outline import Outline, Place
from syzygy.steps.resume.progress import (
    Attempt,
    Current,
    Progress,
    ResumePoint,
    read_history,
)
from syzygy.utils import code, internals
from syzygy.utils.sql.actions import find_ddl_actions
from syzygy.utils.sql.locks import locks_table
from syzygy.utils.sql.text import find_table, matches
from syzygy.utils.sql.transactions import Control, get_control, has_adjacent_statements

# An operation's ``database_forwards`` or ``database_backwards``, with all arguments
# except the schema editor.
_Run: TypeAlias = Callable[[BaseDatabaseSchemaEditor], None]
# The ``execute`` of a schema editor.
_Execute: TypeAlias = Callable[[EditorSQL, Params], None]

_CHANGES_ROWS = r"^(INSERT|REPLACE|UPDATE|DELETE)\b"
# MariaDB's "SET STATEMENT ... FOR" runs another statement.
_PREPARES_SESSION = r"^(SET(?! STATEMENT\b)|PREPARE)\b"


class Author(Enum):
    """Who writes the statements of an operation, which decides how it is resumed."""

    # Django's operation. Its statements are collected and stored before they run.
    DJANGO = auto()
    # A RunSQL. The statements that have run are skipped.
    SCRIPT = auto()
    # A custom operation. It is resumed like a RunSQL, unless it now begins with another
    # statement.
    CUSTOM = auto()
    # Python code that reads and writes rows. It runs again from its beginning.
    PYTHON = auto()


def get_author(operation: Operation) -> Author:
    """Return who writes the statements of an operation that has no nested ones."""
    if isinstance(operation, ConvertFields) and operation.is_verified:
        return Author.DJANGO
    if isinstance(operation, ConvertFields) or not operation.reduces_to_sql:
        return Author.PYTHON
    # The class is asked, because the methods of a running operation are wrapped.
    operation_class = type(operation)
    methods = operation_class.database_forwards, operation_class.database_backwards
    packages = {code.get_package(method) for method in methods}
    is_known = packages <= code.KNOWN_PACKAGES
    if not is_known or isinstance(operation, SeparateDatabaseAndState):
        return Author.CUSTOM
    if not isinstance(operation, RunSQL):
        return Author.DJANGO
    if code.are_djangos(operation_class, "_run_sql"):
        return Author.SCRIPT
    return Author.CUSTOM


def drops_data(statements: Sequence[str]) -> bool:
    """Return whether statements drop a column or a table."""
    return any(action.is_drop for action in find_ddl_actions(statements))


class Tracker:
    """Runs the operations of one step. ``point`` has no SQL left to complete."""

    def __init__(self, point: ResumePoint, outline: Outline) -> None:
        self.point = point
        self.outline = outline
        self.connection = point.connection
        # Where the interrupted run has stopped.
        self.start = point.progress
        # The progress of this run, which may be ahead of the entry.
        self.progress = point.progress
        # The digest of the statements that the current operation has sent so far, and
        # how many more of them are skipped.
        self._digest = ""
        self._to_skip = 0
        # Whether no statement may come between those of the current operation.
        self._is_indivisible = False

    @cached_property
    def _history(self) -> str:
        return read_history(self.point.journal)

    @property
    def may_save(self) -> bool:
        """Whether the journal can be updated without disturbing a user's SQL."""
        if self._is_indivisible:
            return False
        return not timeouts.is_in_own_transaction(self.connection)

    def _save(self) -> None:
        if self.may_save and self.progress != self.point.progress:
            self.point.save(self.progress)

    def _save_untracked(self) -> None:
        """Save after code that may have reverted earlier changes of the migration."""
        if self.may_save:
            originals = self.progress.originals
            self.progress = self.point.without_reverted(self.progress, originals)
        self._save()

    def track(self, place: Place, operation: Operation) -> Operation:
        """Return a copy of an operation that skips what has run, and is recorded."""

        def run(
            method: Callable[..., None],
            app_label: str,
            unused_editor: BaseDatabaseSchemaEditor,
            *states: object,
        ) -> None:
            if place >= (self.start.position, self.start.current.part):
                self._run(
                    place, operation, lambda editor: method(app_label, editor, *states)
                )

        tracked = copy(operation)
        for name in ("database_forwards", "database_backwards"):
            setattr(tracked, name, partial(run, getattr(tracked, name)))
        return tracked

    def _run(self, place: Place, operation: Operation, run: _Run) -> None:
        self._move_to(place)
        author = get_author(operation)
        statements = None
        if author is Author.DJANGO and self.may_save:
            statements = self._collect_sql(run)
        if statements is not None:
            self._run_django_statements(operation, statements)
        elif author in {Author.SCRIPT, Author.CUSTOM}:
            self._run_user_statements(operation, author, run)
        else:
            # Each operation has an editor of its own, which runs its deferred SQL.
            with self.connection.schema_editor() as editor:
                run(editor)
        self.progress = self.outline.finish_part(self.progress)
        # Until the next operation makes progress, a script may still get more
        # statements, and an operation without any SQL may still be edited.
        if statements:
            self._save()
        elif statements is None and author is not Author.SCRIPT:
            self._save_untracked()

    def _move_to(self, place: Place) -> None:
        position = place.position
        if position != self.progress.position:
            digest = self.outline.digests[position]
            self.progress = self.progress.at_operation(position, digest)
        fingerprint = self.outline.fingerprints[position]
        self.progress = self.progress.with_current(
            fingerprint=fingerprint, part=place.part
        )

    # Django's statements.

    def _collect_sql(self, run: _Run) -> list[str] | None:
        """Return an operation's statements, or ``None`` if they can't be collected."""
        try:
            with (
                internals.muting_schema_log(),
                self.connection.schema_editor(collect_sql=True) as editor,
            ):
                run(editor)
        except ProgrammingError:
            # Before 6.1, Django looks for the join table of a renamed model by its new
            # name.
            if django.VERSION >= (6, 1):
                raise
            return None
        return [sql.strip().removesuffix(";") for sql in editor.collected_sql]

    def _run_django_statements(
        self, operation: Operation, statements: list[str]
    ) -> None:
        if not statements:
            return
        # A conversion drops its sync triggers, so that a column goes stale.
        drops = isinstance(operation, ConvertFields) or drops_data(statements)
        before = self.point.progress
        self.point.progress = self.progress.with_current(
            remaining=statements, drops=drops, history=self._history
        )
        try:
            run_remaining(self.point)
        except (DatabaseError, timeouts.LockNotGranted):
            current = self.point.progress.current
            if not current.ran and self.connection.is_usable():
                # The server has rejected the first statement. The next command writes
                # the SQL again, because the file or the table may differ by then.
                self.point.save(before)
            raise
        self.progress = self.point.progress

    # A user's statements.

    def _run_user_statements(
        self, operation: Operation, author: Author, run: _Run
    ) -> None:
        self._digest = ""
        self._to_skip = self.progress.current.count
        if isinstance(operation, RunSQL):
            sql = operation.reverse_sql if self.outline.is_backward else operation.sql
            self._is_indivisible = has_adjacent_statements(sql or "")
        was_indivisible = self._is_indivisible
        with self.connection.schema_editor() as editor:
            execute = partial(self._execute, editor.execute, author)
            editor.execute = execute  # type: ignore[method-assign]
            run(editor)
        if self._to_skip and not self._may_start_again(author):
            raise advice.refuse_edited(self.point)
        self._is_indivisible = False
        if was_indivisible:
            self._save_untracked()

    def _may_start_again(self, author: Author) -> bool:
        """Return whether an operation may have other statements than the last time.

        A custom operation may look at the catalog, or at the clock.
        """
        has_skipped = self._to_skip < self.progress.current.count
        if author is not Author.CUSTOM or has_skipped:
            return False
        return self.outline.has_current_operation(self.start)

    def _execute(
        self, execute: _Execute, author: Author, sql: EditorSQL, params: Params = ()
    ) -> None:
        """Take the place of ``execute``: skip a statement, or run and record it."""
        self._digest = add_statement(self._digest, sql, params)
        current = self.progress.current
        is_first = self._to_skip == current.count
        if self._to_skip and is_first and self._digest != current.first_digest:
            if not self._may_start_again(author):
                raise advice.refuse_edited(self.point)
            self._to_skip = 0
            current = Current(current.fingerprint, current.part, current.drops)
            self.progress = replace(self.progress, current=current)
        if not self._to_skip:
            self._run_user_statement(execute, sql, params)
            return
        self._to_skip -= 1
        if not self._to_skip and self._digest != current.digest:
            raise advice.refuse_edited(self.point)

    def _run_user_statement(
        self, execute: _Execute, sql: EditorSQL, params: Params
    ) -> None:
        text = str(sql)
        attempt = Attempt(statements_digest=self._digest, drops=drops_data([text]))
        finished = self.progress.after_user_statement(attempt)
        is_ordinary = get_control(text, self.connection.vendor) == Control()
        may_track = (
            is_ordinary and self.may_save and not self.connection.in_atomic_block
        )
        if may_track and matches(text, _CHANGES_ROWS, "mysql"):
            # The statement commits with its record, so that it can't run twice.
            with transaction.atomic(self.connection.alias):
                # Django's schema editor refuses every statement in a transaction.
                self.point.backend.execute_ddl(text, params)
                self.point.save(finished)
            self.progress = finished
        elif may_track and (table := _find_altered_table(text)):
            attempt = replace(attempt, table=table)
            attempting = self.point.with_attempt(self.progress, attempt, text)
            with _attempting(self.point, attempting):
                execute(sql, params)
            self.progress = self.point.with_effect(finished, attempting)
            self._save()
        else:
            execute(sql, params)
            self.progress = finished
            # What only prepares the session has to run again with the next statement.
            if not is_ordinary or not matches(text, _PREPARES_SESSION, "mysql"):
                self._save_untracked()


def _find_altered_table(sql: str) -> str:
    """Return the table whose definition shows whether a statement has run, or ""."""
    if not locks_table(sql, "mysql"):
        return ""
    return find_table(sql, "mysql")


@contextmanager
def _attempting(point: ResumePoint, progress: Progress) -> Iterator[None]:
    """Record ``progress`` for the statement in the block, unless the server rejects it.

    A rejected statement counts as not run, even if its table changes later.
    """
    before = point.progress
    point.save(progress)
    try:
        yield
    except (DatabaseError, timeouts.LockNotGranted):
        if point.connection.is_usable():
            point.save(before)
        raise


def run_remaining(point: ResumePoint) -> None:
    """Run Django's remaining statements, and record the progress before each.

    The caller records the end. Raises ``DatabaseError`` and ``LockNotGranted``.
    """
    while point.progress.current.remaining:
        try:
            _run_next_statement(point)
        except DatabaseError as error:
            if point.subject.key is not None or not _is_expected(error):
                raise
            # Existing rows violate the new definition of a temporary change. Skip this
            # statement, but run the later ones, which restore what was dropped for it.
            remaining = point.progress.current.remaining
            point.progress = point.progress.with_current(remaining=remaining[1:])
            run_remaining(point)
            point.save(point.progress)
            # Ignore a duplicate: an earlier run may have restored one key of a join
            # table.
            if not errors.is_duplicate_foreign_key(error):
                raise


def _run_next_statement(point: ResumePoint) -> None:
    progress = point.progress
    sql = progress.current.remaining[0]
    attempting = progress
    if table := _find_altered_table(sql):
        if table not in progress.current.tables:
            tables = {**progress.current.tables, table: point.read_table(table)}
            progress = progress.with_current(tables=tables)
        attempting = point.with_attempt(progress, Attempt(table), sql)
    with _attempting(point, attempting), point.connection.schema_editor() as editor:
        editor.execute(sql, None)
    if table:
        progress = point.with_effect(progress, attempting)
    point.progress = progress.after_django_statement()


def _is_expected(error: DatabaseError) -> bool:
    """Return whether a temporary change goes on after this error of a statement."""
    return errors.is_caused_by_rows(error) or errors.is_duplicate_foreign_key(error)
