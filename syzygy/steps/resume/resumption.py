"""Continues a migration where it was interrupted, with its file as it is now."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial

from django.db import DatabaseError
from django.db.migrations import Migration, RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.backends.editor import EditorSQL, Params
from syzygy.stages.graph import MigrationKey
from syzygy.steps.collecting import CollectedSQL
from syzygy.steps.database import Database
from syzygy.steps.resume import advice
from syzygy.steps.resume.fingerprints import add_statement
from syzygy.steps.resume.interrupted import complete
from syzygy.steps.resume.outline import Outline, Place
from syzygy.steps.resume.progress import Progress, ResumePoint, Subject, read_history
from syzygy.steps.resume.sessions import Script, Session
from syzygy.steps.resume.tracking import Author, Tracker, drops_data, get_author
from syzygy.steps.step import JournalUpdate, MigrationRun, Steps
from syzygy.utils.sql.text import matches

# After a rename, Django finds no constraint by the old name, and omits its statements.
_RENAMES = r"^RENAME\b|^ALTER TABLE \S+ (RENAME|CHANGE)\b"


class Resumption:
    """Makes the step of a migration, or of a temporary change, resumable.

    ``adapted`` has the operations that run, and ``part_counts`` is as in
    :class:`Outline`. On a server that can roll back DDL, the methods do nothing.
    """

    def __init__(
        self,
        database: Database,
        migration_run: MigrationRun | None,
        owner: MigrationKey | None,
        adapted: Migration,
        part_counts: Sequence[int] | None,
    ) -> None:
        self.database = database
        self.connection = database.connection
        self.subject = Subject.of(migration_run)
        self.owner = owner
        self.adapted = adapted
        written = migration_run.migration if migration_run else adapted
        is_backward = self.subject.is_backward
        self.outline = Outline(written, part_counts, is_backward=is_backward)

    @cached_property
    def _is_needed(self) -> bool:
        if not self.database.backend.resumes_operations:
            return False
        # A transaction of the caller protects a migration that only changes rows.
        operations = self.adapted.operations
        has_ddl = any(operation.reduces_to_sql for operation in operations)
        return has_ddl or not self.connection.in_atomic_block

    @cached_property
    def _point(self) -> ResumePoint:
        """The entry. It is read once, so that what was checked is what is used."""
        point = ResumePoint.find(self.database.journal, self.subject, self.owner)
        if self.subject.key is None:
            # The command has begun by completing any earlier temporary change.
            point.progress = Progress()
        return point

    def steps(self, collect: Callable[[Migration], CollectedSQL]) -> Steps:
        """Yield the steps that complete the operation which was interrupted.

        ``collect`` returns the SQL of a variant of the adapted migration. Raises
        ``CannotResume`` if the file no longer describes what has run.
        """
        if not self._is_needed:
            return
        point = self._point
        self._check_file()
        self._check_database()
        current = point.progress.current
        is_edited = not self.outline.has_current_operation(point.progress)
        may_run_stored_sql = point.is_trusted and not is_edited
        if not current.ran and not (current.is_half_done and may_run_stored_sql):
            if current.remaining:
                # Django writes all statements of the operation again.
                point.progress = point.progress.at_start_of_part()
            point.take_over()
            return
        if is_edited or (current.remaining and not point.is_trusted):
            self._write_remaining_again(collect, is_edited=is_edited)
        point.take_over()
        if point.progress.current.remaining:
            try:
                yield from complete(self.database, point)
            except DatabaseError as error:
                error.add_note(advice.describe_failure(point))
                raise
        finished = self.outline.finish_part(point.progress)
        yield JournalUpdate(partial(point.save, finished))

    @property
    def _place(self) -> Place:
        progress = self._point.progress
        return Place(progress.position, progress.current.part)

    def _check_file(self) -> None:
        """Raise ``CannotResume`` if the file lacks something that has run."""
        point = self._point
        progress = point.progress
        if point.is_malformed:
            raise advice.refuse_malformed(point)
        if not self.outline.has_finished_operations(progress):
            raise advice.refuse_edited(point)
        if not progress.has_begun_operation:
            return
        if progress.position == len(self.outline.operations):
            raise advice.refuse_edited(point)
        is_unchanged = self.outline.has_current_operation(progress)
        if progress.current.part and not is_unchanged:
            raise advice.refuse_edited(point)
        if progress.current.count and not self._has_finished_statements():
            raise advice.refuse_edited(point)

    def _check_database(self) -> None:
        """Raise ``CannotResume`` if an effect of what has run is gone."""
        point = self._point
        reverted = point.find_reverted(point.progress.originals)
        if reverted:
            raise advice.refuse_reverted(point, reverted)
        skipped, remaining = self._divide_scripts()
        lost_value = Session(skipped).find_lost_value(remaining)
        if lost_value:
            raise advice.refuse_lost_value(point, lost_value)

    def _divide_scripts(self) -> tuple[Script, Script]:
        """Return the statements of all ``RunSQL`` that have run, and the others.

        Both lists are empty unless the migration is resumed.
        """
        progress = self._point.progress
        skipped: Script = []
        remaining: Script = []
        if progress.is_empty:
            return skipped, remaining
        for position, operation in enumerate(self.outline.operations):
            if get_author(operation) is not Author.SCRIPT:
                continue
            statements = self._list_statements(operation)
            if position < progress.position:
                skipped += statements
            elif position == progress.position:
                skipped += statements[: progress.current.count]
                remaining += statements[progress.current.count :]
            else:
                remaining += statements
        return skipped, remaining

    def _has_finished_statements(self) -> bool:
        """Return whether the current operation may begin with the SQL that has run."""
        progress = self._point.progress
        operation = self.outline.operations[progress.position]
        author = get_author(operation)
        if author is not Author.SCRIPT:
            # The statements of a custom operation are compared as it sends them.
            return author is Author.CUSTOM
        digest = ""
        for sql, params in self._list_statements(operation)[: progress.current.count]:
            digest = add_statement(digest, sql, params)
        return digest == progress.current.digest

    def _list_statements(self, script: Operation) -> Script:
        """Return the statements that a ``RunSQL`` sends, each with its parameters."""
        statements = []

        def note(sql: EditorSQL, params: Params = ()) -> None:
            statements.append((str(sql), params))

        editor = self.connection.schema_editor(collect_sql=True)
        editor.execute = note  # type: ignore[method-assign]
        run = script.database_forwards
        if self.subject.is_backward:
            run = script.database_backwards
        run(self.adapted.app_label, editor, ProjectState(), ProjectState())
        return statements

    def _write_remaining_again(
        self, collect: Callable[[Migration], CollectedSQL], *, is_edited: bool
    ) -> None:
        """Replace the stored statements with those that Django writes for the file.

        Raises ``CannotResume`` unless they begin with the statements that have run.
        """
        point = self._point
        ran = point.progress.current.ran
        collected = collect(self.outline.replace_parts(self.adapted, self._isolate))
        statements = [statement.sql for statement in collected.statements]
        has_renamed = any(matches(sql, _RENAMES, "mysql") for sql in ran)
        if collected.failure or has_renamed or statements[: len(ran)] != ran:
            raise advice.refuse_current_operation(point, is_edited=is_edited)
        point.take_over()
        point.progress = point.progress.with_current(
            fingerprint=self.outline.fingerprints[point.progress.position],
            ran=ran,
            remaining=statements[len(ran) :],
            drops=point.progress.current.drops or drops_data(statements),
            history=read_history(point.journal),
        )

    def _isolate(self, place: Place, operation: Operation) -> Operation:
        """Let only the interrupted operation have SQL, if Django writes it."""
        if place == self._place and get_author(operation) is Author.DJANGO:
            return operation
        return _in_state_only(operation)

    def get_remaining(self) -> Migration:
        """Return the adapted migration without the SQL that has run, for the plan."""
        if not self._is_needed or self._point.progress.is_empty:
            return self.adapted
        return self.outline.replace_parts(self.adapted, self._without_finished)

    def _without_finished(self, place: Place, operation: Operation) -> Operation:
        if place < self._place:
            return _in_state_only(operation)
        count = self._point.progress.current.count
        if place == self._place and count and get_author(operation) is Author.SCRIPT:
            remaining = self._list_statements(operation)[count:]
            return RunSQL(remaining, remaining, state_operations=[operation])  # type: ignore[arg-type]
        return operation

    @contextmanager
    def tracking(self, bound: Migration) -> Iterator[Migration]:
        """Provide a migration that skips what has run, and records its progress.

        ``bound`` is the adapted migration, with its states. Call :meth:`steps` first.
        """
        if not self._is_needed:
            yield bound
            return
        point = self._point
        if point.entry.id is None:
            # Later, the INSERT would change the LAST_INSERT_ID() of a user's SQL.
            point.save(point.progress)
        skipped, _ = self._divide_scripts()
        for sql, params in Session(skipped).settings:
            self.database.backend.execute_ddl(sql, params)
        tracker = Tracker(point, self.outline)
        try:
            yield self.outline.replace_parts(bound, tracker.track)
        except Exception:
            is_usable = self.connection.is_usable() and tracker.may_save
            if is_usable and not self.connection.needs_rollback:
                self._record_failure()
            raise
        point.forget()

    def _record_failure(self) -> None:
        progress = self._point.progress
        is_temporary = self.subject.key is None
        if progress.is_empty or (is_temporary and not progress.current.remaining):
            self._point.forget()
            return
        # The code that has failed may have reverted earlier changes of the migration.
        progress = self._point.without_reverted(progress, progress.originals)
        if progress != self._point.progress:
            self._point.save(progress)


def _in_state_only(operation: Operation) -> Operation:
    return SeparateDatabaseAndState(state_operations=[operation])
