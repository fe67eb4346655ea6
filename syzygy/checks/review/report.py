"""The result of ``check_migrations``."""

from dataclasses import dataclass, field

from syzygy.checks.base.findings import Finding
from syzygy.checks.rollout.accepting import Acceptance
from syzygy.diagnostics import Diagnostic


@dataclass(frozen=True)
class MigrationSummary:
    """What a migration does, for a row of the Markdown table."""

    migration: str
    stage: str
    operations: list[str]
    locks: list[str]


@dataclass(frozen=True)
class Report:
    """The result of ``check_migrations``, with a summary of each checked migration."""

    findings: list[Finding]
    summaries: list[MigrationSummary]
    # What has to be written to accept the errors.
    acceptances: list[Acceptance] = field(default_factory=list)
    # A note for each declared stage that would resolve several errors.
    stage_offers: list[Diagnostic] = field(default_factory=list)
    # The old release's tables to which new foreign keys refer.
    referenced_tables: set[str] = field(default_factory=set)
    # What is said of the data migrations of the whole rollout.
    notes: list[Diagnostic] = field(default_factory=list)
    # The names of the checked migrations of third-party apps, which have no summaries.
    third_party_migrations: list[str] = field(default_factory=list)

    @property
    def errors(self) -> list[Finding]:
        """The findings that make the command fail."""
        return [finding for finding in self.findings if finding.is_error]

    @property
    def warnings(self) -> list[Finding]:
        """The findings that don't make the command fail."""
        return [finding for finding in self.findings if not finding.is_error]
