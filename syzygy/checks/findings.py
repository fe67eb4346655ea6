"""What ``check_migrations`` and ``rehearse`` find, and how a finding reads as text."""

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter

from syzygy.utils.grouping import Occurrence, group_places


@dataclass(frozen=True)
class Finding:
    """A problem with an operation or a migration, with its fix and its location."""

    reason: str
    fix: str
    is_error: bool = False
    # The table, if the problem is a lock. Such a finding is dropped if the table is
    # small, unless Python code runs under the lock.
    locked_table: str = ""
    lock_cause: str = ""  # The cause of an Obstacle.
    runs_python: bool = False
    # The identifier for "--explain" and for ignore comments, such as "long-lock". The
    # linter sets the check's identifier, unless the check has set another one.
    code: str = ""
    # Whether values are changed without an error. A declared stage doesn't accept that.
    rounds_values: bool = False

    # source.locate() sets the remaining fields.
    operation: str = ""  # Its description.
    migration: str = ""
    position: int | None = None  # That of the operation, or None for the whole file.
    path: str = ""  # An absolute path, or "" if the cause is unknown.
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
class MigrationSummary:
    """What a migration does, for a row of the Markdown table."""

    migration: str
    stage: str
    operations: list[str]
    locks: list[str]


@dataclass(frozen=True)
class Acceptance:
    """What a project has to write to accept the errors of one migration."""

    migration: str
    path: str
    # The finding codes for an ignore comment.
    codes: list[str]
    # Whether the migration has to become pre-deploy: in its file, or in the settings.
    needs_stage: bool
    needs_override: bool
    # Each consequence, with the fields and tables that it concerns, if they are known.
    risks: dict[str, list[str]]


@dataclass(frozen=True)
class Report:
    """The result of ``check_migrations``, with a summary of each checked migration."""

    findings: list[Finding]
    summaries: list[MigrationSummary]
    # What has to be written to accept the errors.
    acceptances: list[Acceptance] = field(default_factory=list)
    # The old release's tables to which new foreign keys refer.
    referenced_tables: set[str] = field(default_factory=set)
    # A line for the rollout, if it has both a data migration and a drop.
    possible_copies: list[str] = field(default_factory=list)

    @property
    def errors(self) -> list[Finding]:
        """The findings that make the command fail."""
        return [finding for finding in self.findings if finding.is_error]

    @property
    def warnings(self) -> list[Finding]:
        """The findings that don't make the command fail."""
        return [finding for finding in self.findings if not finding.is_error]


def shorten_path(path: str) -> str:
    """Return a path relative to the working directory, if it is inside of that."""
    relative_path = os.path.relpath(path)
    if relative_path.startswith(os.pardir):
        return path
    return relative_path


def describe_by_cause(findings: Iterable[Finding]) -> Iterator[str]:
    """Yield paragraphs with all findings, and with each piece of advice only once.

    The errors come last, where a terminal leaves them in sight.
    """
    causes: dict[tuple[bool, str], list[Finding]] = {}
    for finding in sorted(findings, key=attrgetter("is_error", "path", "line")):
        causes.setdefault((finding.is_error, finding.code), []).append(finding)
    for similar in causes.values():
        for texts in group_places(map(_get_place, similar)):
            yield "\n".join(texts)


def _get_place(finding: Finding) -> Occurrence:
    heading = f"{finding.level}[{finding.code}] {finding.operation}"
    if finding.path:
        heading = f"{shorten_path(finding.path)}:{finding.line}: {heading}"
    return Occurrence(heading, finding.reason, finding.fix)


def group_by_migration(findings: Iterable[Finding]) -> dict[str, list[Finding]]:
    """Return the findings by the name of their migration, in their order."""
    groups: dict[str, list[Finding]] = {}
    for finding in findings:
        groups.setdefault(finding.migration, []).append(finding)
    return groups
