"""The data structures that hold the results of ``check_migrations``."""

from dataclasses import dataclass, field

from syzygy.checks.base.findings import Finding
from syzygy.checks.workarounds import Workaround
from syzygy.diagnostics import Diagnostic


@dataclass(frozen=True)
class MigrationSummary:
    """A summary of what a migration does, shown as one row of the Markdown table."""

    migration: str
    stage: str
    operations: list[str]
    locks: list[str]


@dataclass(frozen=True)
class Report:
    """The result of ``check_migrations``, with a summary of each checked migration."""

    findings: list[Finding]
    summaries: list[MigrationSummary]
    # The edits, such as ignore comments, that would let the migrations pass despite
    # their errors.
    workarounds: list[Workaround] = field(default_factory=list)
    # Notes suggesting a stage to declare, or downtime, to resolve several errors.
    stage_offers: list[Diagnostic] = field(default_factory=list)
    # The old release's tables that a new foreign key points to.
    referenced_tables: set[str] = field(default_factory=set)
    # Notes on the deployment as a whole, about its data migrations and shadow columns.
    notes: list[Diagnostic] = field(default_factory=list)
    # The names of the third-party migrations that were checked. They have no summaries.
    third_party_migrations: list[str] = field(default_factory=list)

    @property
    def errors(self) -> list[Finding]:
        """The findings that make the command fail."""
        return [finding for finding in self.findings if finding.is_error]

    @property
    def warnings(self) -> list[Finding]:
        """The findings that don't make the command fail."""
        return [finding for finding in self.findings if not finding.is_error]
