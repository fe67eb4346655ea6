"""The executor of ``migrate --pre-deploy``, which makes the transitional schema."""

from typing import Any

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations.exceptions import InconsistentMigrationHistory

from syzygy.constants import Stage
from syzygy.exceptions import StageError
from syzygy.executor import StagedExecutor
from syzygy.journal import Status
from syzygy.lint.linter import find_errors
from syzygy.lint.reporters import describe
from syzygy.schema import name_database
from syzygy.schema.columns import Columns
from syzygy.schema.defaults import get_purpose
from syzygy.schema.names import check_names
from syzygy.schema.transitional import Parts, get_part, keep_relaxations, relax
from syzygy.stages.fields import change
from syzygy.stages.ordering import Key
from syzygy.stages.schedule import Plan, refuse_destructive_sql
from syzygy.stages.split import get_key, is_applied
from syzygy.undo import check_columns


class PreDeployExecutor(StagedExecutor):
    """Runs what both releases survive, and lets both write to all columns."""

    stage = Stage.PRE_DEPLOY
    is_early = True

    def migration_plan(self, targets: Any, clean_start: bool = False) -> Plan:
        """Return the part of the plan that both releases survive.

        Raises ``AmbiguousStage`` and ``AmbiguousPlan``, and ``CommandError`` for errors that
        ``check_migrations`` finds.
        """
        plan = super().migration_plan(targets, clean_start)
        applied = self.loader.applied_migrations
        if clean_start or not plan or not applied:  # Nobody uses an empty database.
            return plan
        try:
            self.schedule = self._make_schedule()
            self._check_schedule()
        except (CommandError, StageError) as refusal:
            self._note_forgotten_migrate(refusal)
            raise
        for key in self.schedule.verdicts:
            if is_applied(key, applied):  # On the way back, it was split just now.
                applied[key] = self.loader.graph.nodes[key]
        return self.schedule.now

    def _check_schedule(self) -> None:
        if self.is_fake or self.schedule.is_backward:
            return
        refuse_destructive_sql(self.schedule)
        if self.options.get("lint", True) and not self.options["check_unapplied"]:
            judged, vendor = self.schedule.judged, self.connection.vendor
            if found := "\n\n".join(map(describe, find_errors(self.loader.graph, judged, vendor))):
                advice = 'To accept a finding, write "# syzygy: ignore[CODE]" at the operation.'
                raise CommandError(f"{found}\n\nNothing was applied. {advice}")

    def check_tables(self, columns: Columns) -> None:
        """Raise ``CommandError`` if a release couldn't use these tables during the rollout."""
        if not self.schedule.is_backward:  # Pods of an older release may run "migrate".
            check_columns(self.loader, columns.models)
        try:
            if self.schedule.judged:
                check_names(columns, self.schedule.planned, self.schedule.judged[-1].new)
            self.synchronizer.select()
        except CommandError as refusal:
            self._note_forgotten_migrate(refusal)
            raise

    def _note_forgotten_migrate(self, refusal: Exception) -> None:
        """Add to a refusal that an earlier rollout still waits for its ``migrate``, if one does."""
        pending = set(map(get_key, self.order))
        for rollout in self.journal.get_open() if not self.schedule.is_backward else ():
            if rollout.status is Status.EXPANDED and not pending <= rollout.migrations.keys():
                refusal.add_note(
                    f"Rollout {rollout.id} isn't complete, which may be the cause. If its release "
                    f'is live, run "migrate{name_database(self.connection.alias)}" with the code '
                    "of that release, and then this command again."
                )

    def _begin_rollout(self) -> None:
        stages = {get_key(migration): self.stage for migration in self.schedule.running}
        stages.update(dict.fromkeys(map(get_key, self.schedule.waiting), Stage.POST_DEPLOY))
        self.rollouts.begin_pre_deploy(stages, self.loader.get_known())

    def _record_end(self) -> None:
        self.rollouts.end_pre_deploy()

    def find_parts(self, columns: Columns) -> Parts:
        """Return the columns and constraints as both releases can write to them."""
        parts: Parts = {}
        for key, relaxed in relax(self._get_postponed(), columns.models, self.connection).items():
            if isinstance(key[2], str):
                declared, actual = get_part(columns.models, key), get_part(columns.state, key)
                parts[key] = _add_relaxations(declared, actual, relaxed)
            elif relaxed is None:
                parts[key] = None
        return parts

    def _get_postponed(self) -> list[Migration]:
        """Return the migrations that one of the two releases has, and the other one lacks."""
        if self.schedule.is_backward:  # They are in the order in which they are reverted.
            return [*reversed(self.schedule.waiting), *self.loader.get_unapplied()]
        return self.schedule.waiting

    def finish(self, columns: Columns) -> None:
        """Alter the columns to match :meth:`find_parts`."""
        for key, part in self.find_parts(columns).items():
            for alteration in columns.compare({key: part}):
                columns.alter(*alteration, self._find_owner(key, columns))
        columns.fill(columns.changed_keys)
        self.synchronizer.begin()

    def _find_owner(self, key: Any, columns: Columns) -> Key:
        """Return the postponed migration from which on a part has to be as relaxed as it gets."""
        postponed = [each for each in self._get_postponed() if each.app_label == key[0]]
        final = Columns(self.journal, columns.models, columns.models)
        final.assume({key: relax(self._get_postponed(), columns.models, self.connection)[key]})
        for count, migration in enumerate(postponed, start=1):
            relaxed = relax(postponed[:count], columns.models, self.connection)
            if key in relaxed and not any(final.compare({key: relaxed[key]})):
                return get_key(migration)
        return get_key(postponed[-1])

    def describe_columns(self) -> list[str]:
        """Name the defaults, NULLs and dropped foreign keys that last until ``migrate``."""
        columns = self.look(self.get_state(self.schedule.now))
        relaxed = relax(self.schedule.planned, columns.models, self.connection)
        return list(columns.describe(relaxed))


def _add_relaxations(declared: Any, actual: Any, relaxed: Any) -> Any:
    """Return a field that is as relaxed as the postponed migrations need, and as it is already."""
    field = keep_relaxations(declared, actual, relaxed)
    has_temporary_default = actual.has_db_default() and not declared.has_db_default()
    is_early = field.has_db_default() and not get_purpose(field)
    if has_temporary_default and (is_early or not field.has_db_default()):
        return change(field, db_default=actual.db_default)
    return field


def find_refusal(connection: BaseDatabaseWrapper) -> str | None:
    """Return why ``migrate --pre-deploy`` would refuse to migrate a database, or ``None``.

    It reads only the catalog and the records of migrations, so it doesn't try to convert any row.
    """
    executor = PreDeployExecutor(connection, lambda *event: None, {"check_unapplied": False})
    loader = executor.loader
    try:
        loader.check_consistent_history(connection)
        executor.migration_plan(loader.graph.leaf_nodes())
        if loader.applied_migrations:
            columns = executor.look(executor.get_state())
            columns.check_journal()
            executor.check_tables(columns)
    except (CommandError, InconsistentMigrationHistory, StageError) as error:
        return str(error)
    return None
