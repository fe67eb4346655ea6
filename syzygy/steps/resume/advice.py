"""Why an interrupted step can't be resumed, and the ways out."""

from collections.abc import Iterable

from django.core.management import CommandError

from syzygy.steps.resume.progress import ResumePoint
from syzygy.utils.output import pluralize

_UNTRUSTED = (
    "The journal's entry has no valid signature. Either SECRET_KEY has changed, or the "
    "entry is forged. Its SQL is untrusted, so don't run it."
)
_RESTORE_KEY = (
    "If you have rotated SECRET_KEY, add the old key to SECRET_KEY_FALLBACKS, and run "
    "the command again."
)


class CannotResume(CommandError):
    """An interrupted step can't be continued. The message has the ways out."""


def refuse_malformed(point: ResumePoint) -> CannotResume:
    """Return the error for an entry that Syzygy hasn't written."""
    return CannotResume(
        f'The journal\'s entry "{point.subject.name}" is damaged or forged. It is '
        "untrusted, and no SQL in it was run.\n"
        "Find out who wrote the entry. If a migration was interrupted, revert its "
        f"changes by hand. {_advise_deletion(point)}"
    )


def refuse_untrusted_temporary_change(point: ResumePoint) -> CannotResume:
    """Return the error for a temporary change whose stored SQL must not run."""
    if point.is_trusted:
        reason = (
            "The journal's entry is from before the last migration or rollout. Its "
            "SQL is untrusted, so don't run it."
        )
    else:
        reason = _UNTRUSTED
    lines = [
        "A temporary change was interrupted, and can't be completed. " + reason,
        "According to the entry, these statements remain:",
        *_format_statements(point.progress.current.remaining),
        _RESTORE_KEY,
        "Otherwise compare the tables with the models, and restore by hand any foreign "
        f"key or index that is missing. {_advise_deletion(point)}",
    ]
    return CannotResume("\n".join(lines))


def refuse_edited(point: ResumePoint) -> CannotResume:
    """Return the error for a file that no longer describes what has run."""
    problem = "the part of its file that has run was edited since"
    fix = (
        "To keep these changes, restore that part of the file, and run the command "
        "again. Make your correction in a later operation, or in a new migration."
    )
    return _refuse(point, problem, [fix])


def refuse_reverted(point: ResumePoint, elements: Iterable[str]) -> CannotResume:
    """Return the error for elements that have lost the changes of the migration."""
    problem = "some of its changes were reverted since"
    lines = [
        "These are again as they were before the migration:",
        *_format_statements(sorted(elements)),
        "To continue, make these changes again by hand, and run the command again.",
    ]
    return _refuse(point, problem, lines)


def refuse_lost_value(point: ResumePoint, name: str) -> CannotResume:
    """Return the error for SQL that reads a value of the interrupted session."""
    problem = f"its SQL reads {name}, which was lost with the session"
    fix = (
        "To continue, let the statements that haven't run compute that value again, "
        "and run the command again."
    )
    return _refuse(point, problem, [fix])


def refuse_current_operation(point: ResumePoint, *, is_edited: bool) -> CannotResume:
    """Return the error for one of Django's operations that has run in part."""
    if is_edited:
        problem = "an operation that has run in part was edited since"
        fixes = ["To keep these changes, restore that operation in the file."]
    else:
        problem = "Django can't write the remaining statements again"
        fixes = [_RESTORE_KEY]
    current = point.progress.current
    if point.is_trusted and current.tables:
        statements = pluralize(len(current.ran), "statement")
        fixes.append(
            f"To run the edited operation, revert by hand only the last {statements} "
            "above, and run the command again."
        )
    return _refuse(point, problem, fixes)


def _refuse(point: ResumePoint, problem: str, fixes: list[str]) -> CannotResume:
    lines = [
        f"{point.subject.describe()} was interrupted, and can't be resumed, because "
        f"{problem}. The migration stays as it was left.",
    ]
    if not point.is_trusted:
        lines.append(_UNTRUSTED)
    lines += _describe_what_has_run(point)
    lines += fixes
    lines.append(
        "To start the migration again from its first operation, revert all its changes "
        f"by hand. {_advise_deletion(point)}"
    )
    return CannotResume("\n".join(lines))


def _describe_what_has_run(point: ResumePoint) -> list[str]:
    progress = point.progress
    finished = f"{pluralize(progress.position, 'operation')} had finished."
    if not progress.django_statements and not progress.user_statements:
        return [finished]
    lines = [f"{finished} These statements have run:"]
    omitted = progress.django_statements - len(progress.log)
    if omitted > 0:
        lines.append(f"  {pluralize(omitted, 'earlier statement')} of Django's")
    lines += _format_statements(progress.log)
    if progress.user_statements:
        statements = pluralize(progress.user_statements, "statement")
        lines.append(f"  the first {statements} of the file's own SQL, as it was then")
    return lines


def describe_abandoned_drop(point: ResumePoint, *, is_data_kept: bool) -> str:
    """Return the message for a command that turns back from an interrupted drop."""
    command = '"migrate --undo"' if point.subject.is_backward else '"migrate"'
    lines = [
        f"{point.subject.describe()} was interrupted while it dropped a column or a "
        "table, and this command doesn't complete that drop. Nothing was changed."
    ]
    if is_data_kept:
        lines.append("The drop itself hasn't run.")
        if not point.is_trusted:
            lines.append(_UNTRUSTED)
        lines += _describe_what_has_run(point)
        lines.append(
            "To keep the data, revert by hand any statement that has run. "
            f"{_advise_deletion(point)}"
        )
    lines.append(
        f"To complete the drop, repeat the interrupted command, such as {command}, "
        "with the release that ran it. Then run this command again. It restores "
        "converted fields with their data, but other columns and tables without."
    )
    return "\n".join(lines)


def describe_failure(point: ResumePoint) -> str:
    """Return a note for a statement of an interrupted migration that fails again."""
    lines = [
        f"{point.subject.describe()} was interrupted, and these statements of one of "
        "its operations remain:",
        *_format_statements(point.progress.current.remaining),
        "Correct the cause, in the rows or in the migration's file, and run the "
        "command again.",
    ]
    return "\n".join(lines)


def describe_remaining(point: ResumePoint) -> str:
    """Return a note for a signed statement of a temporary change that has failed."""
    lines = [
        "These statements of a temporary change remain:",
        *_format_statements(point.progress.current.remaining),
        f"If they can't succeed, make their changes by hand. {_advise_deletion(point)}",
    ]
    return "\n".join(lines)


def _advise_deletion(point: ResumePoint) -> str:
    journal = point.journal
    sql = journal.format_sql([journal.get_delete_sql([point.entry])])
    return f"Then delete the journal's entry, and run the command again:\n{sql}"


def _format_statements(statements: Iterable[str]) -> list[str]:
    """Return a line for each statement. It is a comment, so it can't be pasted."""
    lines = []
    for sql in statements:
        # A forged statement must not add a line of its own to a message.
        characters = [char if char.isprintable() else " " for char in sql]
        lines.append(f"  -- {''.join(characters)}")
    return lines
