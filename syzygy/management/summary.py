"""What ``migrate`` prints after Django's own output: the remaining work, and the next command."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from django.core.management.base import OutputWrapper
from django.core.management.color import Style
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.constants import Stage
from syzygy.executor import Executor
from syzygy.output import format_time
from syzygy.planning.long_locks import describe_postponed_locks
from syzygy.planning.planner import Planner
from syzygy.planning.undo import LAST, Undo
from syzygy.rows.violations import describe_violations
from syzygy.stages.rules import FALLBACK
from syzygy.stages.skipping import Skipped
from syzygy.stages.split import get_key


@dataclass(frozen=True)
class Summary:
    """Prints the summary of one run of ``migrate``, or of ``migrate --plan``.

    ``options`` are those of the command. ``database_option`` is appended to each
    suggested command, so that it selects the same database. It is empty for the default
    database.
    """

    stdout: OutputWrapper
    style: Style
    planner: Planner
    executor: Executor
    options: Mapping[str, Any]
    database_option: str

    def print_outcome(self) -> None:
        """Print the work that remains, and the command that undoes this run."""
        is_preview = self.options["plan"]
        if self.planner.undo:
            if is_preview:
                self._print_selected_rollouts(self.planner.undo)
            if not self.planner.schedule.planned:
                self._explain_empty_undo(self.planner.undo)
        # The plan includes the skipped operations and the fallbacks.
        if not is_preview:
            self._print_skipped_operations()
        if self.planner.stage is Stage.PRE_DEPLOY:
            if not is_preview:
                self._print_fallbacks()
            self._print_postponed_migrations()
        else:
            self._print_changes_of_newer_release()
            self._print_orphaned_migrations()
            self._print_holds()
        if not is_preview and not self.options["prune"]:
            self._print_opposite_command()

    def print_unrestored(self) -> None:
        """Print the columns and constraints that couldn't be restored, and the rows at fault."""
        if self.planner.violated:
            self.stdout.write("Not restored, because existing rows violate the models:")
        for app_label, operation in self.planner.violated:
            self.stdout.write(f"  {app_label}: {operation.describe()}")
            self._print_violations(app_label, [operation])

    def warn_of_postponed_locks(self) -> None:
        """Before the rollout, print the long locks that the post-deploy stage is going to take."""
        if self.planner.stage is Stage.PRE_DEPLOY:
            for warning in describe_postponed_locks(self.planner):
                self.stdout.write(f"WARNING: {warning}", self.style.WARNING)

    def _print_selected_rollouts(self, undo: Undo) -> None:
        for rollout in undo.rollouts:
            began = format_time(rollout.began)
            names = [".".join(key) for key in rollout.migrations]
            migrations = ", ".join(names) or "no migrations"
            self.stdout.write(f"Rollout {rollout.id} began at {began}: {migrations}")

    def _explain_empty_undo(self, undo: Undo) -> None:
        """Print why ``--undo`` reverts no migration."""
        if not undo.rollouts:
            since = "" if undo.argument == LAST else f" since {undo.argument}"
            self.stdout.write(
                f"No rollout is on record{since}, so there is nothing to revert."
            )
            return
        first_id = undo.rollouts[0].id
        self.stdout.write(f"No migration of {undo.describe()} is applied.")
        if self.planner.stage is Stage.PRE_DEPLOY and undo.entries:
            command = f"migrate --undo {first_id}{self.database_option}"
            self.stdout.write(
                f"When only the old release is running, finish the undo: {command}"
            )
            return
        earlier = self.executor.journal.get_last(before=first_id)
        if earlier and undo.argument == LAST:
            began = format_time(earlier.began)
            self.stdout.write(
                "To undo an earlier rollout, specify its id. "
                f"Rollout {earlier.id} began at {began}."
            )

    def _print_skipped_operations(self) -> None:
        """Print the operations that were skipped, because a later one removes their constraint."""
        for migration in self.planner.schedule.running:
            for operation in migration.operations:
                if isinstance(operation, Skipped):
                    self.stdout.write(f"{migration}: {operation.describe()}")

    def _print_fallbacks(self) -> None:
        for (app_label, name), verdict in self.planner.schedule.verdicts.items():
            if verdict.code == FALLBACK:
                heading = f"{app_label}.{name} runs {verdict.stage} by a fallback in the settings:"
                self.stdout.write(f"{heading}\n  {verdict.reason}", self.style.WARNING)

    def _print_postponed_migrations(self) -> None:
        """Print the migrations that the next ``migrate`` applies or reverts."""
        postponed = self._find_postponed_migrations()
        if not postponed:
            return
        is_backward = self.planner.schedule.is_backward
        if is_backward:
            command = self._get_final_undo_command()
            heading = (
                f"When only the old release is running, finish the undo: {command}"
            )
        else:
            heading = 'After the rollout, "migrate" will apply:'
        self.stdout.write(heading, self.style.MIGRATE_HEADING)
        width = max(len(str(migration)) for migration in postponed)
        for migration in postponed:
            description = ", ".join(
                operation.describe() for operation in migration.operations
            )
            self.stdout.write(f"  {migration!s:{width}}    {description}")
            if not is_backward:
                self._print_violations(migration.app_label, migration.operations)

    def _find_postponed_migrations(self) -> list[Migration]:
        """Return the postponed migrations that ``MIGRATION_DROP_DELAY`` doesn't hold back."""
        postponed = self.planner.schedule.postponed
        if not postponed:
            return []
        held = self.executor.journal.get_held_migrations()
        return [migration for migration in postponed if get_key(migration) not in held]

    def _get_final_undo_command(self) -> str:
        if self.planner.undo:
            arguments = f"--undo {self.planner.undo.rollouts[0].id}"
        else:
            arguments = f"{self.options['app_label']} {self.options['migration_name']}"
        if self.options["fake"]:
            arguments += " --fake"
        return f"migrate {arguments}{self.database_option}"

    def _print_violations(
        self, app_label: str, operations: Sequence[Operation]
    ) -> None:
        planner = self.planner
        for line in describe_violations(
            app_label, operations, planner.state, planner.connection
        ):
            self.stdout.write(f"      {line}", self.style.WARNING)

    def _print_changes_of_newer_release(self) -> None:
        changes = self.executor.find_foreign_changes()
        app_labels = dict.fromkeys(change.owner[0] for change in changes)
        for app_label in app_labels:
            self.stdout.write("Still relaxed for a newer release:")
            for change in changes:
                if change.owner[0] == app_label:
                    self.stdout.write(f"  {change.describe()}")
            for _, last_name in self.executor.loader.graph.leaf_nodes(app_label):
                command = f"migrate {app_label} {last_name}{self.database_option}"
                self.stdout.write(
                    f'If you have abandoned that release, run "{command}".'
                )

    def _print_orphaned_migrations(self) -> None:
        if not self.planner.is_last_release:
            return
        orphans = self.executor.find_orphans()
        if orphans:
            self.stdout.write(
                "These migrations stay applied, because this release doesn't have their files. "
                "Their columns keep their temporary defaults:"
            )
        for app_label, name in orphans:
            self.stdout.write(f"  {app_label}.{name}")

    def _print_holds(self) -> None:
        if self.planner.holds:
            self.stdout.write(
                "Held back by MIGRATION_DROP_DELAY:", self.style.MIGRATE_HEADING
            )
        for hold in self.planner.holds:
            self.stdout.write(f"  {hold.describe()}")

    def _print_opposite_command(self) -> None:
        """Print how to undo this run or, if it has reverted migrations, how to apply them again."""
        schedule = self.planner.schedule
        if schedule.is_backward and schedule.running:
            self.stdout.write(
                f"To go forward again: migrate --pre-deploy{self.database_option}"
            )
            return
        rollout = self.executor.rollouts.current
        if rollout is None:
            return
        command = f"migrate --pre-deploy --undo {rollout.id}{self.database_option}"
        is_last = len(self.executor.journal.get_since(rollout.id)) == 1
        scope = (
            "it" if is_last else f"rollout {rollout.id}, and with it ALL LATER ROLLOUTS"
        )
        self.stdout.write(f"To undo {scope}: {command}")
