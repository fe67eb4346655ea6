"""Work out where to resume an interrupted migration.

The recorded progress is only used if the tables confirm it. Otherwise, the user has to
choose a place with ``--resume-at``.
"""

from dataclasses import replace

from syzygy.analysis.sql.text import matches
from syzygy.migrate.steps.database import ResumeAt
from syzygy.migrate.steps.resume import advice, definitions
from syzygy.migrate.steps.resume.advice import Doubt
from syzygy.migrate.steps.resume.outline import Outline, Recovery, get_recovery
from syzygy.migrate.steps.resume.progress import (
    Place,
    Progress,
    ResumePoint,
    make_digest,
)


def find_progress(
    point: ResumePoint, outline: Outline, resume_at: ResumeAt | None
) -> Progress:
    """Return the progress to resume an interrupted migration from.

    If ``resume_at`` names this migration, use the place that it gives. Otherwise, use
    the saved progress, and raise ``CommandError`` if that progress can't be verified.
    """
    if resume_at and resume_at.label == point.target.label:
        return _take_users_word(point, outline, resume_at)
    if not point.is_trusted:
        raise advice.refuse(point, outline, point.progress, Doubt.SIGNATURE)
    if point.progress.has_begun_code:
        raise advice.refuse(point, outline, point.progress, Doubt.CODE)
    progress = compare_with_catalog(point)
    if progress is None:
        raise advice.refuse(point, outline, point.progress, Doubt.TABLES)
    if progress.is_empty:
        return Progress()
    if outline.is_edited(progress):
        raise advice.refuse(point, outline, progress, Doubt.FILE)
    if progress.statements and not progress.remaining:
        progress = progress.after_piece()
    if _may_be_stale(progress, outline):
        raise advice.refuse(point, outline, progress, Doubt.CODE)
    if progress.backfill:
        return outline.move(replace(progress, backfill=None), progress.backfill)
    return _before_filling_nulls(progress)


def compare_with_catalog(point: ResumePoint) -> Progress | None:
    """Work out an interrupted migration's real progress by inspecting its tables.

    Return ``None`` if the journal entry isn't trusted, or if the tables have changed in
    a way that the entry doesn't explain.
    """
    if not point.is_trusted:
        return None
    progress = point.progress
    actual = point.read_digests()
    if actual == progress.tables and progress.has_begun_piece:
        return replace(progress, lines=None)
    if actual == progress.tables | progress.before_piece:
        return progress.at_start_of_piece()
    if explained := _explain_by_statement(point, actual):
        return None if _restores_line(point) else explained
    has_run_code = progress.has_run_code or progress.has_begun_code
    if actual == progress.before_piece | progress.before_migration and not has_run_code:
        # Someone has reversed all of the migration's changes by hand.
        return Progress()
    return None


def _explain_by_statement(
    point: ResumePoint, actual: dict[str, str]
) -> Progress | None:
    """Return updated progress if the interrupted statement turns out to have run.

    ``actual`` maps each table to a hash of its current definition. Return ``None`` if
    those hashes differ from the saved ones in a way that the statement doesn't explain,
    or if no statement was running.
    """
    progress = point.progress
    if progress.lines is None:
        return None
    sql = progress.remaining[0]
    after = {
        table: definitions.read_lines(point.backend, table)
        for table in definitions.find_altered_tables(sql)
    }
    finished = progress.after_statement(progress.lines, after)
    if finished.tables != actual:
        return None
    if not definitions.explains(sql, progress.lines, after):
        return None
    if definitions.is_idempotent(sql):
        return replace(finished, done=progress.done)
    return finished


def _restores_line(point: ResumePoint) -> bool:
    """Return whether the interrupted statement re-adds something the migration removed.

    For example, it may add a column that an earlier statement dropped. If the column
    exists now, there's no telling whether the interrupted statement ran or someone
    reversed the earlier one by hand.
    """
    progress = point.progress
    sql = progress.remaining[0]
    if definitions.is_idempotent(sql):
        return False
    tables = definitions.find_altered_tables(sql)
    new_lines = set(definitions.read_lines(point.backend, tables[-1]))
    if len(tables) == 1:
        new_lines -= set(progress.lines or [])
    for line in new_lines:
        # Foreign keys don't count, since AlterField routinely drops and re-adds them.
        is_back = make_digest(tables[-1], line) in progress.removed
        if is_back and not definitions.is_foreign_key(line):
            return True
    return False


def _may_be_stale(progress: Progress, outline: Outline) -> bool:
    """Return whether custom code has run but the migration still has work left to do.

    The database's catalog can't show whether that code needs to run again, so the user
    has to decide. If the code copies data, skipping it would lose whatever the
    application has written since the interruption. If it runs an update like
    "n = n * 10", repeating it would corrupt the data.

    An operation that hadn't run yet counts as work left to do, even if it has since
    been removed from the migration file.
    """
    if progress.backfill and progress.statements:
        return True
    count = max(progress.operation_count, len(outline.operations))
    return progress.has_run_code and progress.place.position < count


def _before_filling_nulls(progress: Progress) -> Progress:
    """Return progress that repeats the last statement if it was an UPDATE of NULLs.

    Django replaces a column's NULLs before making it NOT NULL. The application may have
    written more NULLs since the interruption, so that UPDATE has to run again.
    """
    if not progress.done:
        return progress
    if matches(progress.statements[progress.done - 1], r"^UPDATE .* IS NULL$", "mysql"):
        return replace(progress, done=progress.done - 1)
    return progress


def _take_users_word(
    point: ResumePoint, outline: Outline, resume_at: ResumeAt
) -> Progress:
    """Return the progress for the place that the user chose with ``--resume-at``.

    Accept the tables and the migration file as they are now, even if they've changed
    since the interruption.
    """
    progress = point.progress
    position = resume_at.operation - 1
    if resume_at.place not in advice.list_places(outline, progress):
        raise advice.refuse_place(point, outline, resume_at)
    if resume_at.statement is None and _is_half_done(point):
        raise advice.refuse_half_done(point, outline)
    if resume_at.place == "1":
        return Progress()
    recoveries = {
        get_recovery(operation, is_backward=outline.is_backward)
        for operation in outline.operations[:position]
    }
    # The operations before the chosen place won't run now. Remember whether any of them
    # is custom code or a backfill: if the migration is interrupted again, that
    # operation's results may go stale, so the user has to be asked whether to rerun it.
    has_run_code = bool(recoveries & {Recovery.ASK, Recovery.REPEAT})
    progress = replace(
        progress,
        lines=None,
        has_begun_code=False,
        tables=point.read_digests(),
        has_effect=True,
        has_run_code=has_run_code or not point.is_trusted,
        backfill=None,
    )
    if resume_at.statement is not None:
        moved = outline.move(progress, progress.place)
        done = resume_at.statement - 1
        return replace(moved, done=done, piece_count=progress.piece_count)
    progress = replace(
        progress,
        before_piece={},
        before_migration=progress.before_piece | progress.before_migration,
        has_dropped=progress.has_begun_to_drop,
    )
    return outline.move(progress.at_start_of_piece(), Place(position))


def _is_half_done(point: ResumePoint) -> bool:
    """Return whether the interrupted operation is still only partly applied.

    This only detects Django's own operations, not custom code.
    """
    progress = compare_with_catalog(point)
    if progress is None:
        # The tables don't show how far the operation got. It's still known to be half
        # done if it has dropped a foreign key and not re-added it. Starting the
        # operation over wouldn't restore the key, since Django only re-adds the foreign
        # keys that it finds in the table.
        return any(
            definitions.is_foreign_key_missing(point.backend, sql)
            for sql in point.progress.remaining
        )
    if progress.statements and not progress.remaining:
        progress = progress.after_piece()
    return bool(progress.remaining or progress.place.piece)
