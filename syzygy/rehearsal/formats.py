"""The formats in which ``rehearse`` reports its result."""

from syzygy.checks.base.findings import describe_by_cause
from syzygy.checks.review.formats import annotate_for_github
from syzygy.rehearsal.releases import NOT_TESTED
from syzygy.rehearsal.run import Rehearsal, count_problems
from syzygy.utils.diagnostics import Diagnostic, Level, render


def as_text(rehearsal: Rehearsal) -> str:
    """Return the log, the findings, the notes and the number of problems."""
    if not rehearsal.log and not rehearsal.findings:
        return "There is nothing to rehearse: no migration is pending."
    lines = []
    if rehearsal.log:
        lines.append("Rehearsal:")
        lines += [f"  {line}" for line in rehearsal.log]
        lines.append("")
    for error in describe_by_cause(rehearsal.findings):
        lines += [error, ""]
    lines += render(_diagnose_notes(rehearsal))
    problems = count_problems(
        len(rehearsal.findings), len(rehearsal.warnings)
    ).capitalize()
    if rehearsal.has_stopped:
        lines.append(f"{problems} found. The rest of the deployment was not rehearsed.")
    elif any(note.startswith(NOT_TESTED) for note in rehearsal.notes):
        lines.append(f"{problems} found in the models that were tested.")
    else:
        lines.append(f"{problems} found.")
    return "\n".join(lines)


def as_github(rehearsal: Rehearsal) -> str:
    """Return GitHub workflow commands that annotate the lines of a pull request."""
    return annotate_for_github(rehearsal.findings, _diagnose_notes(rehearsal))


def _diagnose_notes(rehearsal: Rehearsal) -> list[Diagnostic]:
    return [
        Diagnostic(Level.WARNING if note in rehearsal.warnings else Level.NOTE, note)
        for note in rehearsal.notes
    ]


FORMATS = {"text": as_text, "github": as_github}
