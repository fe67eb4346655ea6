"""The output formats for ``check_migrations``."""

import html
import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from syzygy.checks.base.findings import Finding, diagnose_findings
from syzygy.checks.check_migrations.report import MigrationSummary, Report
from syzygy.checks.codes.new_foreign_key import diagnose_failing_deletions
from syzygy.checks.registry import get_headline
from syzygy.checks.workarounds import diagnose_offers
from syzygy.diagnostics import Diagnostic, Layout, Level, render
from syzygy.diagnostics.layout import MAX_WIDTH, count_diagnostics, diagnostics_as_json
from syzygy.utils.output import pluralize

# Matches what Markdown would take for markup. An underscore inside a word isn't.
_MARKUP = re.compile(r"[\\`*~$|\[\]]|\b_+|_+\b")


def as_text(report: Report, layout: Layout) -> str:
    """Return the text report: the findings, how to accept any errors, and totals."""
    diagnostics = _diagnose(report)
    count = len(report.summaries) + len(report.third_party_migrations)
    migrations = pluralize(count, "migration")
    totals = []
    for level in (Level.ERROR, Level.WARNING):
        number = count_diagnostics(diagnostics, level)
        totals.append(pluralize(number, level) if number else f"no {level}s")
    outcome = ", ".join(totals).replace("no errors, no", "no errors or")
    texts = render([*diagnostics, *_explain_silencing(report.warnings)], layout)
    return "\n\n".join([*texts, f"Checked {migrations}: {outcome}."])


def as_json(report: Report) -> str:
    """Return the same diagnostics as the text report, in JSON."""
    return format_json([*_diagnose(report), *_explain_silencing(report.warnings)])


def format_json(diagnostics: Sequence[Diagnostic]) -> str:
    """Return the ``--format json`` output. This is also used if the command fails."""
    return json.dumps({"diagnostics": diagnostics_as_json(diagnostics)}, indent=2)


def _diagnose(report: Report) -> list[Diagnostic]:
    offers = diagnose_offers(report.stage_offers, report.workarounds)
    return [*_get_notes(report), *diagnose_findings(report.findings), *offers]


def _explain_silencing(warnings: Sequence[Finding]) -> Iterator[Diagnostic]:
    if any(warning.position is not None for warning in warnings):
        way = 'add "# syzygy: ignore[CODE]" above its operation'
    elif any(os.path.exists(warning.path) for warning in warnings):
        way = "list its code in MIGRATION_IGNORED_CHECKS"
    else:
        return
    yield Diagnostic(Level.NOTE, f"To silence a warning, {way}.")


def _get_notes(report: Report) -> list[Diagnostic]:
    """Return the notes on the deployment as a whole.

    They aren't tied to an operation, and don't count as errors or warnings.
    """
    notes = list(report.notes)
    if report.referenced_tables:
        notes.append(diagnose_failing_deletions(report.referenced_tables))
    return [replace(note, level=Level.NOTE) for note in notes]


def as_markdown(report: Report) -> str:
    """Return a table of the migrations, followed by the text report."""
    rows = [_format_table_row(summary) for summary in report.summaries]
    text = as_text(report, Layout(MAX_WIDTH))  # Wrap lines, since a code block won't.
    fence = "```"
    while fence in text:
        fence += "`"
    lines = [
        "| Migration | Stage | Operations | Locks |",
        "|-|-|-|-|",
        *rows,
        "",
        f"{fence}text",
        text,
        fence,
    ]
    return "\n".join(lines)


def _format_table_row(summary: MigrationSummary) -> str:
    cells = [
        summary.migration,
        summary.stage,
        "\n".join(summary.operations),
        "\n".join(summary.locks) or "none",
    ]
    row = " | ".join(_escape_cell(cell) for cell in cells)
    return f"| {row} |"


def as_github(report: Report) -> str:
    """Return GitHub workflow commands that annotate the lines of a pull request."""
    notes = [replace(note, level=Level.NOTE) for note in report.notes]
    return annotate_for_github(report.findings, notes)


def annotate_for_github(
    findings: Sequence[Finding], others: Sequence[Diagnostic]
) -> str:
    """Return a GitHub workflow command for each finding and each of ``others``.

    ``others`` holds diagnostics that aren't attached to a file.
    """
    commands = []
    for finding in findings:
        title = f"{finding.code}: {get_headline(finding.code)}"
        properties = f"title={_escape_property(title)}"
        if finding.path:
            path = _escape_property(_get_repository_path(finding))
            properties = f"file={path},line={finding.line},{properties}"
        message = _escape_message(finding.details)
        commands.append(f"::{finding.level} {properties}::{message}")
    for diagnostic in others:
        level = "notice" if diagnostic.level is Level.NOTE else diagnostic.level
        # GitHub already shows the level, so only keep the label if it includes a code.
        [message] = render([diagnostic], has_labels=bool(diagnostic.code))
        commands.append(f"::{level}::{_escape_message(message)}")
    return "\n".join(commands)


def as_gitlab(report: Report) -> str:
    """Return a GitLab Code Quality report."""
    issues = [_make_gitlab_issue(finding) for finding in report.findings]
    return json.dumps(issues, indent=2)


def _make_gitlab_issue(finding: Finding) -> dict[str, object]:
    # Omit the line number so that GitLab still recognizes the finding after an edit.
    fingerprint = (
        f"{finding.migration} {finding.code} {finding.position} {finding.operation}"
    )
    return {
        "description": f"{get_headline(finding.code)} {finding.details}",
        "check_name": finding.code,
        "fingerprint": fingerprint,
        "severity": "critical" if finding.is_error else "minor",
        "location": {
            "path": _get_repository_path(finding),
            "lines": {"begin": finding.line},
        },
    }


# Every format except "text", which also needs the terminal's layout.
FORMATS: dict[str, Callable[[Report], str]] = {
    "json": as_json,
    "markdown": as_markdown,
    "github": as_github,
    "gitlab": as_gitlab,
}


def _get_repository_path(finding: Finding) -> str:
    """Return a finding's path relative to its repository, or else to the workspace."""
    # Don't ask git, which a CI job's container may not have.
    for folder in Path(finding.path).parents:
        if (folder / ".git").exists():
            return Path(finding.path).relative_to(folder).as_posix()
    root = os.environ.get("GITHUB_WORKSPACE") or os.environ.get("CI_PROJECT_DIR")
    path = os.path.relpath(finding.path, root or os.curdir)
    return path.replace(os.sep, "/")


def _escape_cell(text: str) -> str:
    text = html.escape(text, quote=False)
    text = _MARKUP.sub(lambda match: "\\" + "\\".join(match[0]), text)
    return "<br>".join(text.splitlines())


# These two functions escape the same characters as GitHub's toolkit, @actions/core.


def _escape_message(text: str) -> str:
    text = text.replace("%", "%25")
    text = text.replace("\r", "%0D")
    return text.replace("\n", "%0A")


def _escape_property(text: str) -> str:
    text = _escape_message(text)
    text = text.replace(":", "%3A")
    return text.replace(",", "%2C")
