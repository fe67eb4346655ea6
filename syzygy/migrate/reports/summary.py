"""Print the plan and the remaining work, after Django's own ``migrate`` output."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from io import StringIO
from typing import Any

from django.core.management import CommandError
from django.core.management.base import OutputWrapper
from django.core.management.color import Style
from django.db.migrations import Migration
from django.db.migrations.exceptions import IrreversibleError
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.utils.text import capfirst

from syzygy.analysis.operation_info import OperationInfo, analyze
from syzygy.constants import Stage
from syzygy.database.backends.errors import Declined
from syzygy.database.journal.records import Entry
from syzygy.database.rows.violations import count_violations
from syzygy.diagnostics import Diagnostic, Level, render
from syzygy.diagnostics.layout import count_diagnostics
from syzygy.migrate.execution.executor import Executor
from syzygy.migrate.execution.long_locks import (
    diagnose_postponed_locks,
    find_postponed_locks,
)
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.planning.rollback.backwards import is_only_recorded
from syzygy.migrate.planning.rollback.target import find_staying_clean_ups
from syzygy.migrate.preview import formats
from syzygy.migrate.preview.dry_run import find_destructive_operations, make_plan
from syzygy.migrate.preview.effects import PlannedStep
from syzygy.migrate.reports.next_commands import NextCommands
from syzygy.migrate.reports.violating_rows import (
    diagnose_empty_keys,
    diagnose_violating_rows,
)
from syzygy.migrate.steps.large_tables import may_touch_large_table
from syzygy.migrate.transitional.translation import find_element
from syzygy.stages.ordering.skipping import Skipped
from syzygy.stages.schedule import Schedule
from syzygy.utils.error_messages import diagnose_error
from syzygy.utils.output import format_migration, get_layout, printing_to

# How many operations a shortened list shows, in addition to any that destroy data.
_FIRST_OPERATIONS = 2


@dataclass
class Summary:
    """Prints the summary at the end of ``migrate`` or ``migrate --plan``.

    ``options`` holds the command's options.
    """

    stdout: OutputWrapper
    style: Style
    executor: Executor
    options: Mapping[str, Any]
    # With --plan, a copy of the planner as it would be once the planned steps had run.
    _preview: Planner | None = None

    @property
    def planner(self) -> Planner:
        """The command's planner."""
        return self.executor.planner

    @property
    def _schedule(self) -> Schedule:
        return self.planner.schedule

    @property
    def _is_pre_deploy(self) -> bool:
        return self.planner.stage is Stage.PRE_DEPLOY

    @property
    def _is_complete(self) -> bool:
        """Whether to print everything in full, as ``-v 2`` does."""
        return bool(self.options["verbosity"] > 1)

    def print_result(self) -> None:
        """Print the remaining work and any warnings after the command has run."""
        # Print these warnings even with -v 0, since they mean that the schema doesn't
        # match the models.
        self._print_unrestored()
        is_rollback = self._schedule.is_backward or self.planner.selection.rollback
        if self._is_pre_deploy and is_rollback:
            old_release = self._state_without_postponed
            self._report(diagnose_empty_keys(self.planner, old_release))
        if self.options["verbosity"]:
            self._print_outcome()
        self._report(self._postponed_warnings)

    def print_preview(self) -> None:
        """Print the warnings and the plan for ``--plan``."""
        warnings = self._find_first_warnings()
        self._report(warnings)
        try:
            with printing_to(self.stdout):
                plan = make_plan(self.planner, is_printed=True)
        except IrreversibleError as error:
            # Like Django, --plan points out an irreversible operation but doesn't fail.
            errors = diagnose_error(error)
            self._report(replace(problem, level=Level.WARNING) for problem in errors)
            if self.options["verbosity"]:
                self._print_outcome()
            return
        self._preview = plan.preview
        self._print_plan(plan.steps, warnings)

    def get_json_plan(self, diagnostics: list[Diagnostic]) -> dict[str, object]:
        """Return the same information as :meth:`print_preview`, for ``json.dumps()``.

        Warnings are appended to ``diagnostics``, so the caller still has them if
        planning raises an error.
        """
        diagnostics += self._find_first_warnings()
        with printing_to(OutputWrapper(StringIO())) as printed:
            plan = make_plan(self.planner, is_printed=True)
        self._preview = plan.preview
        diagnostics += [*printed, *formats.diagnose_steps(plan.steps)]
        diagnostics += [*self._violating_rows, *self._postponed_warnings]
        return formats.as_json(plan.steps, self._destructive_by_postponed, diagnostics)

    def _find_first_warnings(self) -> list[Diagnostic]:
        """Return the warnings to print before the plan's steps."""
        executor = self.executor
        return [*executor.find_warnings(), *executor.hooks.find_late_warnings()]

    def _print_plan(
        self, plan: Sequence[PlannedStep], warnings: Sequence[Diagnostic]
    ) -> None:
        """Print the steps of a plan, the remaining work, and the totals.

        ``warnings`` have already been printed. They're only passed in to be counted.
        """
        if plan and not self._schedule.running:
            # Django has just printed "No planned migration operations."
            self.stdout.write("  However, the steps below will still run.")
        if plan:
            self._print_heading("Steps:")
            self._print_lines(
                formats.as_text(
                    plan, get_layout(self.stdout), is_complete=self._is_complete
                )
            )
        if self.options["verbosity"] and not self.options["check_unapplied"]:
            self._print_outcome()
            self._report(self._postponed_warnings)
            warnings = [*warnings, *self._violating_rows]
        postponed = self._destructive_by_postponed
        if not plan and not postponed:
            return
        locks, error = self._postponed_locks
        count = count_diagnostics([*warnings, *self._postponed_warnings], Level.WARNING)
        count += formats.count_warnings(plan)
        losses = {
            migration: [self._add_direction(text) for text in destructive]
            for migration, destructive in postponed.items()
        }
        totals = formats.format_totals(
            plan, losses, None if error else locks, count, self._later_stage
        )
        self._print_lines(["", *totals])
        if not self._is_complete:
            self.stdout.write("Use -v 2 to see the SQL and locks for each step.")

    @property
    def _later_stage(self) -> str:
        """A phrase that says when the postponed migrations will run."""
        if self._schedule.is_backward or self.planner.selection.rollback:
            return "after the rollback"
        return "after the rollout"

    def _add_direction(self, operation: str) -> str:
        return formats.add_direction(operation, is_backward=self._schedule.is_backward)

    def _print_heading(self, heading: str) -> None:
        self.stdout.write("")
        self.stdout.write(heading, self.style.MIGRATE_HEADING)

    def _print_lines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.stdout.write(line)

    def _report(self, diagnostics: Iterable[Diagnostic]) -> None:
        for text in render(diagnostics, get_layout(self.stdout)):
            self._print_lines(["", text])

    def _print_outcome(self) -> None:
        """Print what the command leaves undone, such as postponed migrations."""
        is_preview = self.options["plan"]
        rollback = self.planner.selection.rollback
        if rollback:
            staying = find_staying_clean_ups(rollback, self.planner.loader)
            for name in sorted(map(format_migration, staying)):
                self.stdout.write(f"Keeping {name} because the old release needs it.")
            if not (self._schedule.selected or staying):
                self.stdout.write(f"Nothing to unapply for release {rollback.name}.")
        # With --plan, skipped operations already appear in Django's list.
        if not is_preview:
            self._print_skipped_operations()
        if self._is_pre_deploy:
            self._print_postponed_migrations()
        else:
            self._print_changes_of_newer_release()
            self._print_orphaned_migrations()

    def _print_unrestored(self) -> None:
        """Warn about constraints that couldn't be restored because rows violate them.

        For example, a temporarily nullable column can't be made NOT NULL again while it
        contains NULLs.
        """
        violated = self.planner.violated
        self._report(self._diagnose_unrestored(*violation) for violation in violated)

    def _diagnose_unrestored(self, app_label: str, operation: Operation) -> Diagnostic:
        planner = self.planner
        rows = count_violations(
            app_label, [operation], planner.state, planner.connection
        )
        return Diagnostic(
            Level.WARNING,
            "Couldn't restore part of the schema because existing rows violate it.",
            location=app_label,
            operation=operation.describe(),
            reason=tuple(counted.paragraph for counted in rows),
        )

    @property
    def _postponed_warnings(self) -> list[Diagnostic]:
        locks, error = self._postponed_locks
        if error:
            headline = "The post-deploy steps can't be planned yet."
            return [Diagnostic(Level.WARNING, headline, reason=str(error))]
        return list(diagnose_postponed_locks(locks))

    @cached_property
    def _postponed_locks(self) -> tuple[list[PlannedStep], Exception | None]:
        """A tuple of the post-deploy steps that take long locks and any planning error.

        The error is ``None`` unless the post-deploy stage couldn't be planned. The list
        of steps is always empty unless the command is ``migrate --pre-deploy``.
        """
        if not self._is_pre_deploy:
            return [], None
        try:
            return find_postponed_locks(self.planner, self._preview), None
        except (CommandError, Declined, IrreversibleError) as error:
            return [], error

    def _print_skipped_operations(self) -> None:
        """Print the operations that were skipped, each with the reason.

        If one pending migration adds a constraint and a later one removes it,
        ``migrate --pre-deploy`` can avoid creating the constraint at all. For example,
        it skips both an ``AddConstraint`` and the matching ``RemoveConstraint``. Other
        operations that remove a constraint, such as ``AlterField``, still run.
        """
        for migration in self._schedule.running:
            for operation in migration.operations:
                if isinstance(operation, Skipped):
                    description = operation.describe()
                    self.stdout.write(f"{migration}: {description}")

    def _print_postponed_migrations(self) -> None:
        """Print the migrations that the next ``migrate`` will apply or unapply."""
        postponed = self._destructive_by_postponed
        if not postponed:
            return
        rollback = self.planner.selection.rollback
        until = f"only {rollback.name} is running" if rollback else self._later_stage
        self._print_heading(f"Postponed until {until}:")
        for migration in postponed:
            self.stdout.write(f"  {migration}")
            self._print_lines(
                f"    {line}" for line in self._list_operations(migration)
            )
        self._report(self._violating_rows)

    def _list_operations(self, migration: Migration) -> list[str]:
        """Return a line for each of a postponed migration's operations.

        A long list may be cut down to the first few, plus any that destroy data.
        """
        lines, shown = [], []
        for info in analyze(migration.operations, migration.app_label):
            line = self._add_direction(info.operation.describe())
            is_destructive = self._find_destructive([info])
            if is_destructive and not is_only_recorded(
                self.planner.selection, migration
            ):
                line += f" ({formats.DESTROYS_DATA})"
            lines.append(line)
            if is_destructive or len(lines) <= _FIRST_OPERATIONS:
                shown.append(line)
        omitted_count = len(lines) - len(shown)
        if omitted_count > 1 and self._may_shorten(migration):
            return [*shown, f"and {omitted_count} more (see -v 2)"]
        return lines

    @cached_property
    def _violating_rows(self) -> list[Diagnostic]:
        has_run = not self.options["plan"]
        return list(diagnose_violating_rows(self.planner, has_run=has_run))

    def _may_shorten(self, migration: Migration) -> bool:
        if self._is_complete:
            return False
        state = self._state_without_postponed
        return not may_touch_large_table(self.planner.database, [migration], state)

    @cached_property
    def _destructive_by_postponed(self) -> dict[Migration, list[str]]:
        """Each postponed migration, mapped to its operations that destroy data."""
        return {
            migration: self._find_destructive(
                analyze(migration.operations, migration.app_label)
            )
            for migration in self._schedule.postponed
        }

    def _find_destructive(self, infos: Sequence[OperationInfo]) -> list[str]:
        state = self._state_without_postponed
        return find_destructive_operations(self.planner, infos, state)

    @cached_property
    def _state_without_postponed(self) -> ProjectState:
        schedule = self._schedule
        omitted = [(migration, True) for migration in schedule.postponed]
        return self.planner.history.get_state([*schedule.migration_plan, *omitted])

    def _print_changes_of_newer_release(self) -> None:
        """Print the temporary changes for migrations that this release doesn't have."""
        entries_by_app = defaultdict(list)
        for entry in self._find_changes_of_newer_release():
            app_label, _ = entry.owner
            entries_by_app[app_label].append(entry)
        loader = self.executor.loader
        pending_apps = {migration.app_label for migration in loader.get_unapplied()}
        for app_label, entries in entries_by_app.items():
            self._print_heading("Temporary changes kept for a newer release:")
            self._print_lines(f"  {capfirst(entry.describe())}" for entry in entries)
            if app_label in pending_apps or loader.journal.get_pending_rollbacks():
                # Don't suggest the command below, since it would also apply the app's
                # pending migrations or cancel the rollback.
                continue
            for _, last_name in loader.graph.leaf_nodes(app_label):
                commands = NextCommands(self.executor, self.options)
                command = commands.format(app_label, last_name)
                self.stdout.write(f'If that release was abandoned, run "{command}".')

    def _find_changes_of_newer_release(self) -> list[Entry]:
        """Return a newer release's temporary changes to this release's models."""
        known = self.planner.loader.get_known()
        foreign = []
        for entry in self.executor.journal.get_entries():
            if entry.owner in known:
                continue
            if find_element(self.planner.state, entry.key):
                foreign.append(entry)
        return foreign

    def _print_orphaned_migrations(self) -> None:
        if not self.planner.request.abandons_later_migrations:
            return
        orphans = self.executor.deployment_recorder.find_orphans()
        if not orphans:
            return
        self._print_heading(
            "These migrations are still applied because this release doesn't have "
            "their files. Any columns they added keep their temporary defaults:"
        )
        self._print_lines(f"  {format_migration(key)}" for key in orphans)
