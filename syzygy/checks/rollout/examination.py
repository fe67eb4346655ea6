"""Gather all the errors and warnings for a schedule in one place.

``review/``, ``deployment/``, and ``system/`` all call :func:`examine`. Each then
decides which findings to treat as errors, print as warnings, or leave out.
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
    """Everything the checks have to say about a schedule, computed on first access.

    ``checked`` holds the migrations that the user is expected to fix: the project's own
    migrations after ``MIGRATION_STAGES_BASELINE``. The only checks that query the
    database are the copy-then-drop checks that involve a third-party app.
    """

    loader: MigrationLoader
    schedule: Schedule
    checked: Sequence[JudgedMigration]
    connection: BaseDatabaseWrapper

    # The properties in this section only cover the migrations in ``checked``.

    @cached_property
    def of_operations(self) -> list[Finding]:
        """The errors and warnings about individual operations.

        This includes the copy-then-drop check, which reports dropping data that a data
        migration copies.
        """
        return list(lint(self.checked, self.schedule.verdicts, self.connection))

    @cached_property
    def gaps(self) -> list[Finding]:
        """The findings about constraints that go missing while being replaced."""
        return list(report_gaps(self.schedule, self.checked))

    @cached_property
    def gap_warnings(self) -> list[Finding]:
        """The warnings about constraints and indexes that are temporarily missing."""
        arguments = self.schedule, self.checked, self.connection
        return [
            *report_late_constraints(*arguments),
            *report_mysql_gaps(*arguments),
            *report_early_index_removals(self.schedule, self.checked),
        ]

    @cached_property
    def of_guards(self) -> list[Finding]:
        """The errors that ``migrate`` itself would raise, in either stage.

        These are about a ``ConvertFields`` whose old field is never removed, or a
        ``Backfill`` that can't match any rows.
        """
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
        """Return whether a migration's declared stage takes precedence over a finding.

        If so, ``check`` and ``migrate`` only warn about it, but ``check_migrations``
        still reports it as usual.
        """
        by_name = {str(judged.migration): judged for judged in self.checked}
        return is_overruled(finding, by_name[finding.migration])

    # The properties and methods in this section cover the whole schedule.

    @cached_property
    def third_party_copies(self) -> list[Finding]:
        """The errors about copying data and then dropping it, which may lose writes.

        This only covers cases where the migration that copies the data, or the one that
        drops it, belongs to a third-party app.
        """
        loader, schedule = self.loader, self.schedule
        return list(report_third_party_copies(loader, schedule, self.connection))

    @cached_property
    def early_drops(self) -> list[Finding]:
        """The warnings about data that's both copied and dropped before the rollout.

        This only covers cases where the migration that copies the data, or the one that
        drops it, belongs to a third-party app.
        """
        if self.schedule.is_backward:
            return []
        return list(report_early_drops(self.loader, self.schedule, self.connection))

    @cached_property
    def third_party_data_migrations(self) -> list[Diagnostic]:
        """A single note listing third-party data migrations that have no stage."""
        subjects = self._subjects_after_baseline
        return list(rows_at_stake.diagnose_third_party_data_migrations(subjects))

    def find_problems(self, reported: Sequence[Finding]) -> list[Finding]:
        """Return the stage and ordering errors that aren't already in ``reported``."""
        alias = self.connection.alias
        return list(report_problems(self.schedule.problems, reported, alias))

    def find_risks(self, history: History) -> list[Diagnostic]:
        """Return warnings about changes that are allowed but may break a release."""
        return list(find_risks(self.schedule, history))

    @cached_property
    def exempt_copies(self) -> list[Diagnostic]:
        """The warnings about copying and then dropping data in unchecked migrations."""
        return list(find_exempt_copies(self.loader, self.schedule, self.connection))

    @cached_property
    def possible_copies(self) -> list[Diagnostic]:
        """A single warning if the deployment has both a data migration and a drop."""
        backend = get_backend(self.connection)
        return list(diagnose_possible_copies(self.schedule, backend))

    @cached_property
    def rows_at_stake(self) -> list[Diagnostic]:
        """The warnings about data migrations and renames that may lose data."""
        if self.schedule.is_backward:
            backend = get_backend(self.connection)
            return list(diagnose_unreversed_copies(self.schedule, backend))
        subjects = self._subjects_after_baseline
        alias = self.connection.alias
        return [
            *rows_at_stake.diagnose_own_data_migrations(subjects),
            *rows_at_stake.diagnose_renamed_models(subjects),
            *rows_at_stake.diagnose_probable_renames(self.probable_renames, alias),
            *self.third_party_data_migrations,
        ]

    @cached_property
    def forgotten_keys(self) -> list[Finding]:
        """The warnings about foreign keys that are only removed from the state."""
        if self.schedule.is_backward:
            return []
        return list(report_forgotten_keys(self._subjects_after_baseline, self.loader))

    @cached_property
    def _subjects_after_baseline(self) -> list[LintedOperation]:
        baseline = find_baseline(self.loader)
        rollout = [item for item in self.schedule.judged if item.key not in baseline]
        return get_subjects(
            rollout, self.schedule.verdicts, get_backend(self.connection)
        )

    @cached_property
    def referenced_tables(self) -> set[str]:
        """The old release's tables that a new foreign key points to."""
        return find_referenced_tables(self.schedule)


def examine(
    loader: MigrationLoader,
    schedule: Schedule,
    connection: BaseDatabaseWrapper,
    checked: Sequence[JudgedMigration] | None = None,
) -> RolloutFindings:
    """Return the findings for a schedule.

    ``checked`` defaults to the project's own migrations after the baseline. Pass it if
    you've already selected them.
    """
    if checked is None:
        checked = select_own(loader, schedule.judged)
    return RolloutFindings(loader, schedule, checked, connection)
