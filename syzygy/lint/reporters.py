"""The findings of ``check_migrations``, and the formats in which it reports them."""

import html
import json
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from textwrap import indent


@dataclass(frozen=True)
class Finding:
    """A problem with an operation or a migration, its fix, and its place in the source."""

    reason: str
    fix: str
    is_error: bool = False
    # The table, if the problem is a lock. Such a finding is dropped if the table is
    # small.
    locked_table: str = ""
    # The linter fills in the code of the check, unless the check has set another one.
    code: str = ""

    # source.locate() fills in the remaining fields.
    operation: str = ""  # The result of Operation.describe().
    migration: str = ""
    path: str = ""  # An absolute path.
    line: int = 0

    @property
    def level(self) -> str:
        """``error`` or ``warning``. GitHub's workflow commands have the same names."""
        return "error" if self.is_error else "warning"

    @property
    def details(self) -> str:
        """The reason, followed by the fix if there is one."""
        if self.fix:
            return f"{self.reason}\n{self.fix}"
        return self.reason

    @property
    def message(self) -> str:
        """The complete text of the finding, without its location."""
        return f"{self.operation}: {self.details}"


@dataclass(frozen=True)
class Summary:
    """What a migration does, for a row of the Markdown table."""

    migration: str
    stage: str
    operations: list[str]
    locks: list[str]


@dataclass(frozen=True)
class Report:
    """The result of ``check_migrations``. There is a summary for each checked migration."""

    findings: list[Finding]
    summaries: list[Summary]


def describe(finding: Finding) -> str:
    """Return a finding as text for a terminal."""
    path = os.path.relpath(finding.path)
    if path.startswith(os.pardir):
        path = finding.path
    label = f"{finding.level}[{finding.code}]"
    heading = f"{path}:{finding.line}: {label} {finding.operation}"
    details = indent(finding.details, "    ")
    return f"{heading}\n{details}"


def pluralize(count: int, noun: str) -> str:
    """Return a count with its noun, such as "1 error" or "2 errors"."""
    if count == 1:
        return f"1 {noun}"
    return f"{count} {noun}s"


def as_text(report: Report) -> str:
    """Return the warnings, then the errors, then the totals."""
    warnings = [finding for finding in report.findings if not finding.is_error]
    errors = [finding for finding in report.findings if finding.is_error]
    paragraphs = [describe(finding) for finding in warnings + errors]
    migration_count = pluralize(len(report.summaries), "migration")
    error_count = pluralize(len(errors), "error")
    warning_count = pluralize(len(warnings), "warning")
    paragraphs.append(f"{migration_count} checked.\n{error_count}, {warning_count}.")
    return "\n\n".join(paragraphs)


def as_markdown(report: Report) -> str:
    """Return a table of the migrations, followed by the text report."""
    lines = ["| Migration | Stage | Operations | Locks |", "|-|-|-|-|"]
    for summary in report.summaries:
        cells = [
            summary.migration,
            summary.stage,
            "\n".join(summary.operations),
            "\n".join(summary.locks) or "none",
        ]
        row = " | ".join(_escape_cell(cell) for cell in cells)
        lines.append(f"| {row} |")
    lines += ["", "```text", as_text(report), "```"]
    return "\n".join(lines)


def as_github(report: Report) -> str:
    """Return GitHub workflow commands that annotate the lines of a pull request."""
    return "\n".join(annotate_for_github(report.findings))


def annotate_for_github(
    findings: Sequence[Finding], notices: Sequence[str] = ()
) -> list[str]:
    """Return a GitHub workflow command for each finding and each notice."""
    commands = []
    for finding in findings:
        path = _escape_property(_get_repository_path(finding))
        properties = f"file={path},line={finding.line},title={finding.code}"
        message = _escape_message(finding.message)
        commands.append(f"::{finding.level} {properties}::{message}")
    commands += [f"::notice::{_escape_message(notice)}" for notice in notices]
    return commands


def as_gitlab(report: Report) -> str:
    """Return a GitLab Code Quality report."""
    issues = [
        {
            "description": finding.message,
            "check_name": finding.code,
            # Without the line, so that GitLab recognizes the finding after the file is
            # edited.
            "fingerprint": f"{finding.migration} {finding.code} {finding.operation}",
            "severity": "critical" if finding.is_error else "minor",
            "location": {
                "path": _get_repository_path(finding),
                "lines": {"begin": finding.line},
            },
        }
        for finding in report.findings
    ]
    return json.dumps(issues, indent=2)


FORMATS: dict[str, Callable[[Report], str]] = {
    "text": as_text,
    "markdown": as_markdown,
    "github": as_github,
    "gitlab": as_gitlab,
}


def _get_repository_path(finding: Finding) -> str:
    """Return the path of a finding relative to the repository that the CI job has checked out."""
    root = os.environ.get("GITHUB_WORKSPACE") or os.environ.get("CI_PROJECT_DIR")
    path = os.path.relpath(finding.path, root or os.curdir)
    return path.replace(os.sep, "/")


def _escape_cell(text: str) -> str:
    text = html.escape(text, quote=False)
    return text.replace("|", "\\|").replace("\n", "<br>")


# These two escape the same characters as GitHub's own toolkit, @actions/core.


def _escape_message(text: str) -> str:
    return text.replace("%", "%25").replace("\r", "%0D").replace("\n", "%0A")


def _escape_property(text: str) -> str:
    return _escape_message(text).replace(":", "%3A").replace(",", "%2C")
