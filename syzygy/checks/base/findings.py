"""What ``check_migrations`` and ``rehearse`` find, and how a finding reads as text."""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import Self

from syzygy import conf
from syzygy.database.backends.statements import Obstacle
from syzygy.diagnostics import Diagnostic, Level, Prose
from syzygy.diagnostics.parts import join_prose


@dataclass(frozen=True)
class Finding:
    """What a check has found in an operation or a migration."""

    reasons: Prose
    advice: Prose
    is_error: bool = False
    # The table, if the problem is a lock. Such a finding is dropped if the table is
    # small, unless Python code runs under the lock.
    locked_table: str = ""
    obstacle: Obstacle | None = None  # Why, if the lock is only estimated.
    runs_python: bool = False
    # The identifier for "--explain" and for ignore comments, such as "long-lock". The
    # linter sets the check's identifier, unless the check has set another one.
    code: str = ""
    headline: str = ""  # By default, that of the code.
    # Whether values are changed without an error. A declared stage doesn't accept that.
    rounds_values: bool = False

    # source.add_locations() sets the remaining fields.
    operation: str = ""  # Its name, or "" if the finding is about a whole file.
    migration: str = ""
    position: int | None = None  # That of the operation, or None for the whole file.
    path: str = ""  # An absolute path, or "" if the cause is unknown.
    line: int = 0

    @classmethod
    def of(cls, diagnostic: Diagnostic) -> Self:
        """Return an error or a warning as a finding, which has no place yet."""
        is_error = diagnostic.level is Level.ERROR
        return cls(diagnostic.reason, diagnostic.advice, is_error, code=diagnostic.code)

    @property
    def level(self) -> Level:
        """``error`` or ``warning``. GitHub's workflow commands have the same names."""
        return Level.ERROR if self.is_error else Level.WARNING

    @property
    def reason(self) -> str:
        """The reasons as plain text."""
        return join_prose(self.reasons)

    @property
    def fix(self) -> str:
        """The advice as plain text."""
        return join_prose(self.advice)

    @property
    def details(self) -> str:
        """The operation, the reason and the fix, for a format with its own frame."""
        reason = ": ".join(filter(None, [self.operation, self.reason]))
        return f"{reason}\n{self.fix}".strip()

    def diagnose(self) -> Diagnostic:
        """Return the finding as it is printed."""
        app_label, _, _ = self.migration.partition(".")
        location = self.migration
        # The path of a third-party app is long, and its file can't be edited anyway.
        if self.path and not conf.is_third_party(app_label):
            location = f"{shorten_path(self.path)}:{self.line}"
        return Diagnostic(
            self.level,
            self.headline,
            code=self.code,
            location=location,
            operation=self.operation,
            reason=self.reasons,
            advice=self.advice,
        )


def shorten_path(path: str) -> str:
    """Return a path relative to the working directory, if it is inside of that."""
    relative_path = os.path.relpath(path)
    if relative_path.startswith(os.pardir):
        return path
    return relative_path


def diagnose_findings(findings: Iterable[Finding]) -> list[Diagnostic]:
    """Return findings as they are printed.

    The errors come last, where a terminal leaves them in sight.
    """
    in_order = sorted(findings, key=attrgetter("is_error", "path", "line"))
    return [finding.diagnose() for finding in in_order]


def group_by_migration(findings: Iterable[Finding]) -> dict[str, list[Finding]]:
    """Return the findings by the name of their migration, in their order."""
    groups: dict[str, list[Finding]] = {}
    for finding in findings:
        groups.setdefault(finding.migration, []).append(finding)
    return groups
