"""What each ``migrate`` does first about the steps that were interrupted.

It completes an operation of Django's that has run in part, so that no plan has to allow
for half of an operation, such as a column without its foreign key. That also works in a
release that doesn't have the migration.
"""

from collections.abc import Container, Sequence
from copy import copy
from functools import partial

from django.db import DatabaseError
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.backends import errors
from syzygy.backends.editor import EditorOptions
from syzygy.backends.statements import Statement
from syzygy.journal.loader import Loader
from syzygy.journal.tables import Journal
from syzygy.stages import split
from syzygy.stages.graph import MigrationKey
from syzygy.stages.schedule import Schedule
from syzygy.steps.database import Database
from syzygy.steps.resume import advice
from syzygy.steps.resume.outline import Outline
from syzygy.steps.resume.progress import (
    ResumePoint,
    Subject,
    find_unfinished,
    read_history,
)
from syzygy.steps.resume.tracking import drops_data, run_remaining
from syzygy.steps.step import JournalUpdate, Step, StepKind, Steps
from syzygy.utils.output import say


def find_pending(
    journal: Journal, applied: Container[MigrationKey]
) -> list[ResumePoint]:
    """Return the resume points, except those of migrations that have finished since."""
    points = find_unfinished(journal)
    return [point for point in points if not _is_recorded(point.subject, applied)]


def _is_recorded(subject: Subject, applied: Container[MigrationKey]) -> bool:
    """Return whether Django has recorded a migration as applied, or as reverted."""
    if subject.key is None:
        return False
    return split.is_applied(subject.key, applied) != subject.is_backward


def may_be_refused(journal: Journal, loader: Loader, schedule: Schedule) -> bool:
    """Return whether a command runs an interrupted migration that needs a closer look.

    That is one whose file was edited, whose entry has no valid signature, or whose
    changes were reverted.
    """
    continued = _get_continued(schedule)
    for point in find_unfinished(journal):
        if point.subject not in continued:
            continue
        outline = _find_outline(point.subject, loader)
        if not (point.is_trusted and outline and outline.is_unchanged(point.progress)):
            return True
        if point.find_reverted(point.progress.originals):
            return True
    return False


def _get_continued(schedule: Schedule) -> set[Subject]:
    """Return the subjects of the migrations that a command runs."""
    return {
        Subject(split.get_graph_key(migration), schedule.is_backward)
        for migration in schedule.running
    }


def _find_outline(subject: Subject, loader: Loader) -> Outline | None:
    """Return the outline of a migration, or ``None`` if this release lacks it."""
    if subject.key is None or subject.key not in loader.graph.nodes:
        return None
    return Outline(loader.get_node(subject.key), is_backward=subject.is_backward)


def select_finished(point: ResumePoint, loader: Loader) -> Sequence[Operation]:
    """Return the operations that an interrupted migration has applied, if known."""
    outline = _find_outline(point.subject, loader)
    progress = point.progress
    if outline is None or outline.is_backward:
        return []
    if not outline.has_finished_operations(progress):
        return []
    return outline.operations[: progress.position]


def omit_finished(
    journal: Journal, loader: Loader, migrations: Sequence[Migration]
) -> list[Migration]:
    """Return pending migrations without the operations that have already finished."""
    points = find_pending(journal, loader.applied_migrations)
    counts = {point.subject: len(select_finished(point, loader)) for point in points}
    remainders = []
    for migration in migrations:
        remainder = migration
        subject = Subject(split.get_graph_key(migration), is_backward=False)
        if count := counts.get(subject):
            operations = Outline(migration, is_backward=False).operations
            remainder = copy(migration)
            remainder.operations = operations[count:]
        remainders.append(remainder)
    return remainders


def describe_abandoned_drop(
    journal: Journal, loader: Loader, schedule: Schedule, *, withdraws: bool
) -> str | None:
    """Return a message with the fix if a command turns back from an interrupted drop.

    The command would go on with a release that needs the column. ``withdraws`` tells
    that the command abandons the migrations that it doesn't apply.
    """
    continued = _get_continued(schedule)
    for point in find_pending(journal, loader.applied_migrations):
        subject = point.subject
        progress = point.progress
        if subject.key is None or subject in continued:
            continue
        if not progress.has_dropped and not progress.current.drops:
            continue
        # The pre-deploy stage of a newer release postpones the migration again.
        is_known = split.get_whole_key(subject.key) in loader.get_known()
        if is_known and not withdraws and not subject.is_backward:
            continue
        is_first = not progress.position and not progress.current.part
        is_data_kept = is_first and drops_data(progress.current.remaining)
        return advice.describe_abandoned_drop(point, is_data_kept=is_data_kept)
    return None


def complete_interrupted(database: Database, loader: Loader) -> Steps:
    """Yield the steps that run the remaining statements of interrupted operations.

    Raises ``CannotResume`` for an entry that is malformed, and for a temporary change
    whose statements can't be trusted.
    """
    # DDL would commit the transaction of a test.
    if database.connection.in_atomic_block:
        return
    for point in find_unfinished(database.journal):
        if _is_recorded(point.subject, loader.applied_migrations):
            yield JournalUpdate(point.forget)
            continue
        if point.is_malformed:
            raise advice.refuse_malformed(point)
        database.forecast.is_resumed = True
        if point.subject.key is None:
            yield from _complete_temporary_change(database, point)
        else:
            yield from _complete_operation(database, point, loader)


def _may_run_stored_sql(point: ResumePoint) -> bool:
    """Return whether the last command has stored the remaining statements."""
    history = read_history(point.journal)
    return point.is_trusted and point.progress.current.history == history


def _complete_temporary_change(database: Database, point: ResumePoint) -> Steps:
    # If nothing has run, the planner makes the change again, if it is still needed.
    if point.progress.current.is_half_done:
        if not _may_run_stored_sql(point):
            raise advice.refuse_untrusted_temporary_change(point)
        try:
            yield from complete(database, point)
        except DatabaseError as error:
            if point.progress.current.remaining:
                # No migration would run these statements again.
                error.add_note(advice.describe_remaining(point))
                raise
            _report_failure(error)
    yield JournalUpdate(point.forget)


def _complete_operation(
    database: Database, point: ResumePoint, loader: Loader
) -> Steps:
    if not point.is_saved:
        # Record what the catalog has shown, before a step alters the table.
        yield JournalUpdate(partial(point.save, point.progress))
    if not _can_complete(point, _find_outline(point.subject, loader)):
        return
    try:
        yield from complete(database, point)
    except DatabaseError as error:
        if not database.connection.is_usable():
            raise
        # Continue, because this command may be the fix, such as a rollback. If the
        # command runs the interrupted migration, the statement fails again there.
        _report_failure(error)


def _can_complete(point: ResumePoint, outline: Outline | None) -> bool:
    """Return whether any command may run the remaining statements of an operation.

    Otherwise they are left to the step of the migration itself.
    """
    progress = point.progress
    current = progress.current
    if not current.is_half_done or drops_data(current.remaining):
        return False
    if not _may_run_stored_sql(point):
        return False
    return outline is None or outline.is_unchanged(progress)


def _report_failure(error: DatabaseError) -> None:
    say(f"An interrupted statement can't be completed: {errors.get_reason(error)}")


def complete(database: Database, point: ResumePoint) -> Steps:
    """Yield the step that runs the remaining statements of a trusted entry."""
    statements = [Statement(sql) for sql in point.progress.current.remaining]
    # The file decides this, and not the journal.
    allow_long_locks = point.entry.owner in database.allow_long_locks_in
    is_guarded = partial(database.is_guarded, allow_long_locks=allow_long_locks)

    def run() -> None:
        with database.backend.editing(EditorOptions(is_guarded=is_guarded)):
            run_remaining(point)

    yield Step(
        kind=StepKind.SCHEMA,
        description="Complete an interrupted operation",
        run=run,
        owner=point.entry.owner,
        table=statements[0].table,
        statements=statements,
        allow_long_locks=allow_long_locks,
    )
    # A preview continues as if the step had run.
    completed = point.progress
    while completed.current.remaining:
        completed = completed.after_django_statement()
    yield JournalUpdate(partial(point.save, completed))
