"""The end of the output of ``migrate``: the remaining work, and the next command."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from django.core.management.base import OutputWrapper
from django.core.management.color import Style
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.changes.translation import locate
from syzygy.constants import Stage
from syzygy.deployment.executor import Executor
from syzygy.journal.records import Entry, Kind
from syzygy.journal.tables import Journal
from syzygy.planning.planner import Planner
from syzygy.planning.undo import LAST, Undo
from syzygy.preview.long_locks import describe_postponed_locks
from syzygy.rows.violations import describe_violations
from syzygy.stages.rules.verdicts import FALLBACK, describe_failure
from syzygy.stages.schedule import Schedule
from syzygy.stages.skipping import Skipped
from syzygy.stages.split import get_key
from syzygy.utils.output import format_migration, format_time


@dataclass(frozen=True)
class Summary:
    """Prints the summary of one run of ``migrate``, or of ``migrate --plan``.

    ``options`` are the options of the command. ``database_option`` is appended to each
    suggested command to select the same database, and is empty for the default
    database.
    """

    stdout: OutputWrapper
    style: Style
    planner: Planner
    executor: Executor
    options: Mapping[str, Any]
    database_option: str

    @property
    def _schedule(self) -> Schedule:
        return self.planner.schedule

    @property
    def _journal(self) -> Journal:
        return self.executor.journal

    @property
    def _is_pre_deploy(self) -> bool:
        return self.planner.stage is Stage.PRE_DEPLOY

    def print_outcome(self) -> None:
        """Print the work that remains, and the command that undoes this run."""
        is_preview = self.options["plan"]
        undo = self.planner.selection.undo
        if undo:
            if is_preview:
                self._print_selected_rollouts(undo)
            if not self._schedule.selected:
                self._explain_empty_undo(undo)
        # The plan includes the skipped operations and the fallbacks.
        if not is_preview:
            self._print_skipped_operations()
        if self._is_pre_deploy:
            if not is_preview:
                self._print_fallbacks()
            self._print_renames()
            self._print_postponed_migrations()
        else:
            self._print_changes_of_newer_release()
            self._print_orphaned_migrations()
            self._print_holds()
        if not is_preview and not self.options["prune"]:
            self._print_opposite_command()

    def print_unrestored(self) -> None:
        """Print the unrestored columns and constraints, and the rows at fault."""
        violated = self.planner.violated
        if not violated:
            return
        self.stdout.write("Not restored, because existing rows violate the models:")
        for app_label, operation in violated:
            description = operation.describe()
            self.stdout.write(f"  {app_label}: {description}")
            self._print_violations(app_label, [operation])

    def warn_of_risks(self) -> None:
        """Before the rollout, print the risks that the command hasn't refused."""
        schedule = self._schedule
        if not self._is_pre_deploy or schedule.is_backward or self.options["fake"]:
            return
        # Imported here, because only --pre-deploy needs the linter.
        from syzygy.lint.linter import find_warnings

        for warning in find_warnings(schedule, self.planner.connection):
            text = warning.replace("\n", "\n  ")
            self._print_warning(f"WARNING: {text}")

    def warn_of_postponed_locks(self) -> None:
        """Before the rollout, print the long locks of the post-deploy stage."""
        if not self._is_pre_deploy:
            return
        has_run = not self.options["plan"]
        for warning in describe_postponed_locks(self.planner, has_run=has_run):
            self._print_warning(f"WARNING: {warning}")

    def _print_heading(self, text: str) -> None:
        self.stdout.write(text, self.style.MIGRATE_HEADING)

    def _print_warning(self, text: str) -> None:
        self.stdout.write(text, self.style.WARNING)

    def _format_command(self, arguments: str) -> str:
        """Return a ``migrate`` command for the same database as this run."""
        return f"migrate {arguments}{self.database_option}"

    def _print_selected_rollouts(self, undo: Undo) -> None:
        for rollout in undo.rollouts:
            began = format_time(rollout.began)
            names = [format_migration(key) for key in rollout.migrations]
            migrations = ", ".join(names) or "no migrations"
            self.stdout.write(f"Rollout {rollout.id} began at {began}: {migrations}")

    def _explain_empty_undo(self, undo: Undo) -> None:
        """Print why ``--undo`` reverts no migration."""
        if not undo.rollouts:
            since = ""
            if undo.argument != LAST:
                since = f" since {undo.argument}"
            self.stdout.write(
                f"No rollout is on record{since}, so there is nothing to revert."
            )
            return
        first_id = undo.rollouts[0].id
        rollouts = undo.describe()
        self.stdout.write(f"No migration of {rollouts} is applied.")
        if self._is_pre_deploy and undo.migrations:
            command = self._format_command(f"--undo {first_id}")
            self.stdout.write(
                f"When only the old release is running, finish the undo: {command}"
            )
            return
        earlier = self._journal.get_last(before=first_id)
        if earlier and undo.argument == LAST:
            began = format_time(earlier.began)
            self.stdout.write(
                "To undo an earlier rollout, specify its id. "
                f"Rollout {earlier.id} began at {began}."
            )

    def _print_skipped_operations(self) -> None:
        """Print the operations skipped because a later one removes their constraint."""
        for migration in self._schedule.running:
            for operation in migration.operations:
                if isinstance(operation, Skipped):
                    description = operation.describe()
                    self.stdout.write(f"{migration}: {description}")

    def _print_fallbacks(self) -> None:
        """Print the migrations whose stage comes from a fallback setting."""
        for key, verdict in self._schedule.verdicts.items():
            if verdict.code != FALLBACK:
                continue
            migration = format_migration(key)
            self._print_warning(
                f"{migration} runs {verdict.stage} by a fallback in the settings:\n"
                f"  {verdict.reason}"
            )

    def _print_renames(self) -> None:
        """Print the tables on which a release fails because of a rename."""
        for judged in self._schedule.judged:
            for position, (description, verdict) in enumerate(judged.operations):
                if not verdict.renamed_tables:
                    continue
                is_running = self._schedule.is_running(judged, position)
                failure = self._describe_failure(
                    verdict.renamed_tables, is_postponed=not is_running
                )
                rename = description.operation.describe()
                self._print_warning(f"WARNING: {judged.migration}: {rename}. {failure}")

    def _describe_failure(self, tables: Sequence[str], *, is_postponed: bool) -> str:
        """Return which release fails on the tables of a rename, and how long."""
        if not self._schedule.is_backward:
            stage = Stage.POST_DEPLOY if is_postponed else Stage.PRE_DEPLOY
            return describe_failure(tables, stage)
        names = ", ".join(tables)
        if is_postponed:
            return f"The old release fails on {names} until the undo is finished."
        return f"The new release fails on {names} until it is replaced."

    def _print_postponed_migrations(self) -> None:
        """Print the migrations that the next ``migrate`` applies or reverts."""
        postponed = self._find_postponed_migrations()
        if not postponed:
            return
        is_backward = self._schedule.is_backward
        if is_backward:
            command = self._get_final_undo_command()
            self._print_heading(
                f"When only the old release is running, finish the undo: {command}"
            )
        else:
            self._print_heading('After the rollout, "migrate" will apply:')
        names = [str(migration) for migration in postponed]
        width = max(len(name) for name in names)
        for name, migration in zip(names, postponed, strict=True):
            description = _describe_operations(migration)
            self.stdout.write(f"  {name:{width}}    {description}")
            if not is_backward:
                self._print_violations(migration.app_label, migration.operations)

    def _find_postponed_migrations(self) -> list[Migration]:
        """Return the postponed migrations, except those whose drops are held back."""
        postponed = self._schedule.postponed
        if not postponed:
            return []
        held = self._journal.get_held_migrations()
        return [migration for migration in postponed if get_key(migration) not in held]

    def _get_final_undo_command(self) -> str:
        """Return the command that reverts the postponed migrations."""
        undo = self.planner.selection.undo
        if undo:
            first_id = undo.rollouts[0].id
            arguments = f"--undo {first_id}"
        else:
            app_label = self.options["app_label"]
            migration_name = self.options["migration_name"]
            arguments = f"{app_label} {migration_name}"
        if self.options["fake"]:
            arguments += " --fake"
        return self._format_command(arguments)

    def _print_violations(
        self, app_label: str, operations: Sequence[Operation]
    ) -> None:
        """Print the existing rows that violate the constraints of the operations."""
        state = self.planner.state
        connection = self.planner.connection
        for line in describe_violations(app_label, operations, state, connection):
            self._print_warning(f"      {line}")

    def _print_changes_of_newer_release(self) -> None:
        """Print the temporary changes for migrations that this release doesn't have."""
        entries_by_app = defaultdict(list)
        for entry in self._find_changes_of_newer_release():
            app_label, _ = entry.owner
            entries_by_app[app_label].append(entry)
        graph = self.executor.loader.graph
        for app_label, entries in entries_by_app.items():
            self.stdout.write("Still relaxed for a newer release:")
            for entry in entries:
                self.stdout.write(f"  {entry.describe()}")
            for _, last_name in graph.leaf_nodes(app_label):
                command = self._format_command(f"{app_label} {last_name}")
                self.stdout.write(
                    f'If you have abandoned that release, run "{command}".'
                )

    def _find_changes_of_newer_release(self) -> list[Entry]:
        """Return what a newer release has temporarily changed in these models."""
        known = self.planner.loader.get_known()
        foreign = []
        for entry in self._journal.get_entries():
            if entry.owner in known or entry.prebuilt_for:
                continue
            if entry.key.kind is Kind.HELD_DROP:
                continue
            if locate(self.planner.state, entry.key):
                foreign.append(entry)
        return foreign

    def _print_orphaned_migrations(self) -> None:
        if not self.planner.request.abandons_later_migrations:
            return
        orphans = self.executor.rollout_recorder.find_orphans()
        if not orphans:
            return
        self.stdout.write(
            "These migrations stay applied, because this release doesn't have their "
            "files. Their columns keep their temporary defaults:"
        )
        for app_label, name in orphans:
            self.stdout.write(f"  {app_label}.{name}")

    def _print_holds(self) -> None:
        holds = self.planner.selection.holds
        if not holds:
            return
        self._print_heading("Held back by MIGRATION_DROP_DELAY:")
        for hold in holds:
            self.stdout.write(f"  {hold.describe()}")

    def _print_opposite_command(self) -> None:
        """Print how to undo this run, or how to reapply the migrations it reverted."""
        if self._schedule.is_backward and self._schedule.running:
            command = self._format_command("--pre-deploy")
            self.stdout.write(f"To go forward again: {command}")
            return
        rollout = self.executor.rollout_recorder.rollouts.current
        if rollout is None or not self.executor.has_changed_database:
            return
        # "--undo ID" also undoes the rollouts after that one.
        affected_rollouts = self._journal.get_since(rollout.id)
        if len(affected_rollouts) == 1:
            scope = "it"
        else:
            scope = f"rollout {rollout.id}, and with it ALL LATER ROLLOUTS"
        command = self._format_command(f"--pre-deploy --undo {rollout.id}")
        self.stdout.write(f"To undo {scope}: {command}")


def _describe_operations(migration: Migration) -> str:
    descriptions = [operation.describe() for operation in migration.operations]
    return ", ".join(descriptions)
