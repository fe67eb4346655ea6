"""The steps of ``migrate --pre-deploy``, which make the transitional schema."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy import changes, replicas
from syzygy.changes.alter_field import find_early_defaults
from syzygy.changes.base import PlannedRollout
from syzygy.constants import Stage
from syzygy.exceptions import StageError
from syzygy.journal import Kind, Status, TemporaryChange
from syzygy.output import name_database
from syzygy.planning import holds, online, relaxing, renames, temporary
from syzygy.planning.planner import Planner, StepsToState
from syzygy.planning.steps import Step, StepKind, Steps
from syzygy.planning.undo import check_columns
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import ADDITIONS, Key, find_blockers, flatten
from syzygy.stages.rules import ReleaseChanges, model_key
from syzygy.stages.schedule import Plan, refuse_destructive_sql
from syzygy.stages.split import get_key, is_applied
from syzygy.transitional.schema import TransitionalSchema


class PreDeployPlanner(Planner):
    """Plans what is compatible with both releases, and lets both write to all columns."""

    stage = Stage.PRE_DEPLOY

    def select(self, targets: Iterable[Any]) -> Plan:
        """Make the schedule, and return the part of the plan that is compatible with both releases.

        Raises ``AmbiguousStage`` and ``AmbiguousPlan``.
        """
        plan = super().select(targets)
        if not plan or not self.database.is_in_use:
            return plan
        held = self._check_held_names()
        try:
            self.schedule = self.make_schedule()
            if not (self.request.is_fake or self.schedule.is_backward):
                refuse_destructive_sql(self.schedule)
        except StageError as refusal:
            self.note_forgotten_migrate(refusal)
            self._note_held_blockers(refusal, held)
            raise
        for migration in self.schedule.running:
            if get_key(migration) in held:  # A fallback in the settings has hurried it.
                reason = f"This release needs {migration} before the rollout."
                raise holds.make_refusal(self.loader, get_key(migration), reason)
        applied: dict[Key, Any] = self.loader.applied_migrations
        for key in self.schedule.verdicts:
            if is_applied(key, applied):  # On the way back, it was split just now.
                applied[key] = self.loader.graph.nodes[key]
        return self.schedule.plan

    def _select_holds(self) -> list[holds.Hold]:
        return []  # This stage postpones these migrations anyway.

    def _check_held_names(self) -> set[Key]:
        """Return the migrations whose drops are held, unless this release needs their names."""
        if self.schedule.is_backward or self.request.is_fake:
            return set()
        held = {row.owner for row in self.database.journal.get_held_drops()}
        held.intersection_update(map(get_key, self.order))
        if held:
            policy = holds.HoldPolicy(self.database, self.loader, self.get_state())
            policy.check_pre_deploy(self.order, held)
        return held

    def _note_held_blockers(self, refusal: Exception, held: set[Key]) -> None:
        """Add to a refusal the held migrations that a migration of this release can't overtake."""
        new = (
            set(map(get_key, self.order)) - self.database.journal.get_held_migrations()
        )
        blockers = {
            other
            for key in new
            for other in find_blockers(self.loader.graph, key, held)
        }
        for blocker in sorted(blockers):
            refusal.add_note(holds.advise_drop_now(self.loader, blocker))

    def steps(self, state: ProjectState, *, validates: bool = True) -> Steps:
        """Yield the steps of the command, of which the last one waits for the replicas."""
        yield from super().steps(state, validates=validates)
        aliases = replicas.find_replicas(self.connection)
        if not aliases or not self.request.wait or self.database.is_test:
            return
        # Without any pending migration, lag alone mustn't hold up a deployment. But an
        # earlier run may have applied migrations that a replica hasn't replayed.
        has_rollout = self.schedule.planned or self.loader.get_unapplied()
        wait = (
            replicas.wait_until_replayed
            if has_rollout
            else replicas.wait_until_migrated
        )
        run = partial(wait, self.connection, self.request.wait)
        yield Step(
            StepKind.CHECK,
            f"Wait for {replicas.format_aliases(aliases)} to catch up",
            run,
        )

    def validate(self, schema: TransitionalSchema) -> None:
        """Raise ``CommandError`` also if a release couldn't use the tables during the rollout."""
        super().validate(schema)
        if not self.schedule.is_backward:  # Pods of an older release may run "migrate".
            check_columns(self.loader, schema.models)
        try:
            if self.schedule.planned:
                changes.validate(self._get_rollout(schema, self.schedule.planned))
        except CommandError as refusal:
            self.note_forgotten_migrate(refusal)
            raise

    def note_forgotten_migrate(self, refusal: Exception) -> None:
        """Add to a refusal that an earlier rollout still waits for its ``migrate``, if one does."""
        if self.schedule.is_backward:
            return
        pending = set(map(get_key, self.order))
        for rollout in self.database.journal.get_open():
            if (
                rollout.status is Status.EXPANDED
                and not pending <= rollout.migrations.keys()
            ):
                refusal.add_note(
                    f"Rollout {rollout.id} isn't complete, which may be the cause. If its release "
                    f'is live, run "migrate{name_database(self.connection.alias)}" with the code '
                    "of that release, and then this command again."
                )

    def read_rollout(self) -> PlannedRollout:
        """Return the rollout of the schedule. Raises ``CommandError`` if it would be refused."""
        schema = self.database.read_schema(self.get_state())
        self.validate(schema)
        return self._get_rollout(schema, self.schedule.planned)

    def _get_rollout(
        self, schema: TransitionalSchema, migrations: Sequence[Migration]
    ) -> PlannedRollout:
        new = self.schedule.judged[-1].new if self.schedule.judged else ReleaseChanges()
        state = self.get_state(self.schedule.plan)
        return PlannedRollout(schema, migrations, state, new, self.schedule.is_backward)

    def _check(self, schema: TransitionalSchema) -> Steps:
        if self.schedule.planned or self.loader.get_unapplied():
            self.synchronizer.select(self._get_rollout(schema, self.schedule.planned))
        yield from self.synchronizer.try_rows()

    def find_obsolete_prebuilt(self) -> list[TemporaryChange]:
        """Return what ``backfill --post-deploy`` has built, if the next release may violate it."""
        journal = self.database.journal
        rows = [row for row in journal.get_changes() if row.ahead is Stage.POST_DEPLOY]
        rows = [row for row in rows if row.key.kind is not Kind.PREBUILT_COLUMN]
        if not rows:
            return []
        known, postponed, models = (
            self.loader.get_known(),
            journal.get_postponed_by_deployed(),
            self.get_state().models,
        )
        altered = {
            get_table(model, models)
            for migration in self.order
            if get_key(migration) not in postponed
            for operation in flatten(migration.operations)
            if not isinstance(operation, ADDITIONS)
            and (model := model_key(operation, migration.app_label))
        }
        owners = {
            row.owner
            for row in rows
            if row.key.table in altered
            or row.owner not in known
            or self.withdraws(row.owner)
        }
        return [row for row in rows if row.owner in owners]

    def _prepare(self, schema: TransitionalSchema) -> Steps:
        yield from online.drop_prebuilt(self.database, self.find_obsolete_prebuilt())
        if self.schedule.judged:
            earlier = (
                self._get_state_without_planned() if self.schedule.is_backward else None
            )
            rollout = self._get_rollout(schema, self.schedule.planned)
            yield from renames.add_shadow_columns(self.database, rollout, earlier)
        if self.schedule.plan and not self.schedule.is_backward:
            # The data migrations that run now can omit the columns that are about to be
            # dropped.
            yield from self._relax(schema)

    def _finish(self, schema: TransitionalSchema) -> Steps:
        # A renamed field may be back.
        if self.schedule.is_backward and self.schedule.judged:
            rollout = self._get_rollout(schema, self.schedule.postponed)
            yield from renames.add_shadow_columns(self.database, rollout)
        yield from self._relax(schema)

    def _relax(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps after which both releases can write to all columns."""
        yield from relaxing.relax(self.database, schema, self._get_postponed())
        # The old release keeps inserting such rows, so "--check" can't wait for the
        # last one.
        keys = schema.changed_keys
        yield from temporary.fill_unique_fields(
            self.database, schema, keys, is_optional=True
        )
        yield from self.synchronizer.begin()

    def _get_postponed(self) -> list[Migration]:
        """Return the migrations that only one of the two releases has."""
        # They are in the order in which they are reverted.
        if self.schedule.is_backward:
            return [*reversed(self.schedule.postponed), *self.loader.get_unapplied()]
        return self.schedule.postponed

    def _precede_migration(
        self, migration: Migration, state: ProjectState
    ) -> StepsToState:
        """Give a default to each column of a large table that is about to become required."""
        backend = self.database.backend
        parts = find_early_defaults(migration, state) if backend.builds_online else {}
        if not parts or not backend.has_large_table():
            return state
        schema = TransitionalSchema(self.database.journal, self._declared, {})
        schema.state = state
        for alteration in list(schema.compare(parts)):
            yield from temporary.alter(
                self.database, schema, alteration, get_key(migration)
            )
        return schema.state

    def _follow_migration(self, migration: Migration, state: ProjectState) -> Steps:
        yield from super()._follow_migration(migration, state)
        yield from self.synchronizer.begin()
