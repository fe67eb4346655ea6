"""The formats in which ``check_migrations`` prints its report."""

import html
import json
import os
from collections.abc import Callable, Container, Sequence

from syzygy.checks.accepting import describe_acceptances
from syzygy.checks.findings import Finding, MigrationSummary, Report, describe_by_cause
from syzygy.checks.foreign_keys import NEW_FOREIGN_KEY, describe_failing_deletions
from syzygy.utils.output import pluralize


def as_text(report: Report) -> str:
    """Return the findings by cause, how to accept the errors, and the totals."""
    paragraphs = list(describe_by_cause(report.findings))
    if report.acceptances:
        paragraphs.append(describe_acceptances(report.acceptances))
    # These belong to no operation, so they don't count as findings.
    paragraphs += [f"Note: {line}" for line in report.possible_copies]
    if report.referenced_tables:
        paragraphs.append(
            f"Note: {describe_failing_deletions(report.referenced_tables)}. If that "
            'matters, see "Add a foreign key" in the documentation. '
            f"[{NEW_FOREIGN_KEY}]"
        )
    migrations = pluralize(len(report.summaries), "migration")
    errors = pluralize(len(report.errors), "error")
    warnings = pluralize(len(report.warnings), "warning")
    paragraphs.append(f"{migrations} checked.\n{errors}, {warnings}.")
    return "\n\n".join(paragraphs)


def as_markdown(report: Report) -> str:
    """Return a table of the migrations, followed by the text report."""
    rows = [_format_table_row(summary) for summary in report.summaries]
    lines = [
        "| Migration | Stage | Operations | Locks |",
        "|-|-|-|-|",
        *rows,
        "",
        "```text",
        as_text(report),
        "```",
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
    return "\n".join(annotate_for_github(report.findings, report.possible_copies))


def annotate_for_github(
    findings: Sequence[Finding],
    notices: Sequence[str] = (),
    warnings: Container[str] = (),
) -> list[str]:
    """Return a GitHub workflow command for each finding and each notice.

    The notices that are among ``warnings`` get that level.
    """
    commands = []
    for finding in findings:
        properties = f"title={finding.code}"
        if finding.path:
            path = _escape_property(_get_repository_path(finding))
            properties = f"file={path},line={finding.line},{properties}"
        message = _escape_message(finding.message)
        commands.append(f"::{finding.level} {properties}::{message}")
    for notice in notices:
        level = "warning" if notice in warnings else "notice"
        commands.append(f"::{level}::{_escape_message(notice)}")
    return commands


def as_gitlab(report: Report) -> str:
    """Return a GitLab Code Quality report."""
    issues = [_make_gitlab_issue(finding) for finding in report.findings]
    return json.dumps(issues, indent=2)


def _make_gitlab_issue(finding: Finding) -> dict[str, object]:
    # Leave out the line, so that GitLab recognizes the finding in an edited file.
    fingerprint = f"{finding.migration} {finding.code} {finding.operation}"
    return {
        "description": finding.message,
        "check_name": finding.code,
        "fingerprint": fingerprint,
        "severity": "critical" if finding.is_error else "minor",
        "location": {
            "path": _get_repository_path(finding),
            "lines": {"begin": finding.line},
        },
    }


FORMATS: dict[str, Callable[[Report], str]] = {
    "text": as_text,
    "markdown": as_markdown,
    "github": as_github,
    "gitlab": as_gitlab,
}


def _get_repository_path(finding: Finding) -> str:
    """Return the path of a finding, relative to the checkout of the CI job."""
    root = os.environ.get("GITHUB_WORKSPACE") or os.environ.get("CI_PROJECT_DIR")
    path = os.path.relpath(finding.path, root or os.curdir)
    return path.replace(os.sep, "/")


def _escape_cell(text: str) -> str:
    text = html.escape(text, quote=False)
    text = text.replace("|", "\\|")
    return text.replace("\n", "<br>")


# These two functions escape the same characters as GitHub's toolkit, @actions/core.


def _escape_message(text: str) -> str:
    text = text.replace("%", "%25")
    text = text.replace("\r", "%0D")
    return text.replace("\n", "%0A")


def _escape_property(text: str) -> str:
    text = _escape_message(text)
    text = text.replace(":", "%3A")
    return text.replace(",", "%2C")
