"""All findings of a schedule, for each command that judges migrations.

``review/``, ``deployment/`` and ``system/`` get them from :func:`examine`. Each
of these says which findings it refuses, prints or leaves out.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.loader import MigrationLoader

from syzygy.analysis.graph import find_baseline
from syzygy.checks.base.copies import diagnose_unreversed_copies
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.operation import LintedOperation, get_subjects
from syzygy.checks.codes.constraint_gap import (
    report_gaps,
    report_late_constraints,
    report_mysql_gaps,
)
from syzygy.checks.codes.copy_then_drop import diagnose_possible_copies
from syzygy.checks.codes.empty_backfill import report_empty_backfills
from syzygy.checks.codes.new_foreign_key import find_referenced_tables
from syzygy.checks.codes.probable_rename import report_probable_renames
from syzygy.checks.codes.removed_foreign_key import report_forgotten_keys
from syzygy.checks.codes.third_party import (
    report_early_drops,
    report_third_party_copies,
)
from syzygy.checks.codes.wrong_stage import report_early_index_removals
from syzygy.checks.rollout import rows_at_stake
from syzygy.checks.rollout.accepted_risks import find_exempt_copies, find_risks
from syzygy.checks.rollout.linter import is_overruled, lint, select_own
from syzygy.checks.rollout.stage_problems import report_kept_fields, report_problems
from syzygy.database.backends import get_backend
from syzygy.database.journal.loader import History
from syzygy.diagnostics import Diagnostic
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.schedule import Schedule


@dataclass(frozen=True)
class RolloutFindings:
    """What is known against a schedule. Each kind is found when it is first read.

    Only a third party's copy causes a query. ``checked`` are the migrations that the
    project has to correct: its own, after the baseline.
    """

    loader: MigrationLoader
    schedule: Schedule
    checked: Sequence[JudgedMigration]
    connection: BaseDatabaseWrapper

    # About the checked migrations.

    @cached_property
    def of_operations(self) -> list[Finding]:
        """The errors and warnings of the checks on operations, and on their copies."""
        return list(lint(self.checked, self.schedule.verdicts, self.connection))

    @cached_property
    def gaps(self) -> list[Finding]:
        """The constraints that are missing for a time while they are replaced."""
        return list(report_gaps(self.schedule, self.checked))

    @cached_property
    def gap_warnings(self) -> list[Finding]:
        """The warnings about constraints and indexes that are missing for a time."""
        arguments = self.schedule, self.checked, self.connection
        return [
            *report_late_constraints(*arguments),
            *report_mysql_gaps(*arguments),
            *report_early_index_removals(self.schedule, self.checked),
        ]

    @cached_property
    def of_guards(self) -> list[Finding]:
        """The errors that a guard of ``migrate`` refuses, in either stage."""
        graph = self.loader.graph
        kept_fields = report_kept_fields(graph, self.checked)
        return [*kept_fields, *report_empty_backfills(graph, self.checked)]

    @cached_property
    def probable_renames(self) -> list[Finding]:
        """The warnings about dropped fields that a new field seems to replace."""
        if self.schedule.is_backward:
            return []
        backend = get_backend(self.connection)
        subjects = get_subjects(self.checked, self.schedule.verdicts, backend)
        return list(report_probable_renames(subjects))

    def is_overruled(self, finding: Finding) -> bool:
        """Return whether one of these findings only disagrees with a declared stage."""
        by_name = {str(judged.migration): judged for judged in self.checked}
        return is_overruled(finding, by_name[finding.migration])

    # About all migrations of the schedule.

    @cached_property
    def third_party_copies(self) -> list[Finding]:
        """The error for the copies of third-party apps that would lose writes."""
        loader, schedule = self.loader, self.schedule
        return list(report_third_party_copies(loader, schedule, self.connection))

    @cached_property
    def early_drops(self) -> list[Finding]:
        """The warnings about such copies whose source is dropped before the rollout."""
        if self.schedule.is_backward:
            return []
        return list(report_early_drops(self.loader, self.schedule, self.connection))

    @cached_property
    def third_party_data_migrations(self) -> list[Diagnostic]:
        """One note that names the data migrations of third-party apps."""
        subjects = self._subjects_after_baseline
        return list(rows_at_stake.diagnose_third_party_data_migrations(subjects))

    def find_problems(self, reported: Sequence[Finding]) -> list[Finding]:
        """Return why no stage or no order is safe, unless ``reported`` says so."""
        alias = self.connection.alias
        return list(report_problems(self.schedule.problems, reported, alias))

    def find_risks(self, history: History) -> list[Diagnostic]:
        """Return what may break a release, although the project has to accept it."""
        return list(find_risks(self.schedule, history))

    @cached_property
    def exempt_copies(self) -> list[Diagnostic]:
        """The copies that aren't errors, because the checks skip a file."""
        return list(find_exempt_copies(self.loader, self.schedule, self.connection))

    @cached_property
    def possible_copies(self) -> list[Diagnostic]:
        """One warning if the rollout has both a data migration and a drop."""
        backend = get_backend(self.connection)
        return list(diagnose_possible_copies(self.schedule, backend))

    @cached_property
    def rows_at_stake(self) -> list[Diagnostic]:
        """The warnings about data migrations and renames that can cost rows."""
        if self.schedule.is_backward:
            backend = get_backend(self.connection)
            return list(diagnose_unreversed_copies(self.schedule, backend))
        subjects = self._subjects_after_baseline
        return [
            *rows_at_stake.diagnose_own_data_migrations(subjects),
            *rows_at_stake.diagnose_renamed_models(subjects),
            *rows_at_stake.diagnose_probable_renames(self.probable_renames),
            *self.third_party_data_migrations,
        ]

    @cached_property
    def forgotten_keys(self) -> list[Finding]:
        """The warnings about foreign keys that leave only the state."""
        if self.schedule.is_backward:
            return []
        return list(report_forgotten_keys(self._subjects_after_baseline, self.loader))

    @cached_property
    def _subjects_after_baseline(self) -> list[LintedOperation]:
        baseline = find_baseline(self.loader)
        rollout = [each for each in self.schedule.judged if each.key not in baseline]
        return get_subjects(
            rollout, self.schedule.verdicts, get_backend(self.connection)
        )

    @cached_property
    def referenced_tables(self) -> set[str]:
        """The old release's tables to which a new foreign key refers."""
        return find_referenced_tables(self.schedule)


def examine(
    loader: MigrationLoader,
    schedule: Schedule,
    connection: BaseDatabaseWrapper,
    checked: Sequence[JudgedMigration] | None = None,
) -> RolloutFindings:
    """Return the findings of a schedule.

    A caller that has already selected the project's migrations passes them as
    ``checked``.
    """
    if checked is None:
        checked = select_own(loader, schedule.judged)
    return RolloutFindings(loader, schedule, checked, connection)
