"""The steps of ``migrate --pre-deploy``, which make the transitional schema."""

from collections.abc import Iterable
from functools import partial
from typing import Any

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy.backends import replicas
from syzygy.changes import strategies
from syzygy.changes.schema import TransitionalSchema
from syzygy.changes.strategies.alter_field import find_early_defaults
from syzygy.changes.strategies.base import PlannedRollout
from syzygy.constants import Stage
from syzygy.journal.tables import Entry, Kind, Status
from syzygy.online import prebuilt
from syzygy.planning import drop_delay, relaxing, temporary
from syzygy.planning.planner import Planner, StepsToState
from syzygy.planning.undo import check_columns
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import ADDITIONS, Key, find_blockers, flatten
from syzygy.stages.rules import model_key
from syzygy.stages.schedule import MigrationPlan, find_destructive_sql
from syzygy.stages.split import get_key, is_applied
from syzygy.steps.step import Step, StepKind, Steps
from syzygy.utils.output import format_database_options


class PreDeployPlanner(Planner):
    """Plans the changes after which both releases can use the database."""

    stage = Stage.PRE_DEPLOY

    # Which migrations run.

    def select(self, targets: Iterable[Any]) -> MigrationPlan:
        """Make the schedule, and return the migrations that run before the rollout.

        Raises ``AmbiguousStage``, ``AmbiguousPlan`` and ``CommandError``.
        """
        plan = super().select(targets)
        if not plan or not self.database.is_in_use:
            return plan
        held = self._find_held_drops()
        if held:
            state = self.get_state()
            policy = drop_delay.HoldPolicy(self.database, self.loader, state)
            policy.check_pre_deploy(self.order, held)
        self.schedule = self.make_schedule()
        problems = list(self.schedule.problems)
        if self._applies_migrations():
            problems += find_destructive_sql(self.schedule)
        if problems:
            self.schedule = self.schedule._replace(problems=problems)
            refusal, *others = (problem.error for problem in problems)
            for other in others:
                refusal.add_note(str(other))
            self.note_causes(refusal)
            raise refusal
        self._refuse_early_drops(held)
        self._note_applied_parts()
        return self.schedule.migration_plan

    def _applies_migrations(self) -> bool:
        """Return whether the command neither reverts nor fakes its migrations."""
        return not (self.schedule.is_backward or self.request.is_fake)

    def _select_holds(self) -> list[drop_delay.Hold]:
        # This stage postpones such migrations anyway.
        return []

    def _find_held_drops(self) -> set[Key]:
        """Return the planned migrations whose drops are held."""
        if not self._applies_migrations():
            return set()
        drops = self.database.journal.get_held_drops()
        owners = {drop.owner for drop in drops}
        return owners & self._get_planned_keys()

    def _refuse_early_drops(self, held: set[Key]) -> None:
        """Refuse a held migration that a fallback in the settings would run now."""
        for migration in self.schedule.running:
            key = get_key(migration)
            if key in held:
                reason = f"This release needs {migration} before the rollout."
                raise drop_delay.make_refusal(self.loader, key, reason)

    def _note_applied_parts(self) -> None:
        """Mark both parts of a split migration as applied, if the migration is."""
        applied = self.loader.applied_migrations
        graph = self.loader.graph
        for key in self.schedule.verdicts:
            if is_applied(key, applied):
                applied[key] = graph.nodes[key]

    def note_causes(self, refusal: Exception) -> None:
        """Add to a refusal what earlier rollouts have to do with it."""
        self.note_forgotten_migrate(refusal)
        if self.schedule.problems:
            self._note_held_blockers(refusal, self._find_held_drops())

    def _note_held_blockers(self, refusal: Exception, held: set[Key]) -> None:
        """Add to a refusal the held migrations that this release can't overtake."""
        already_held = self.database.journal.get_held_migrations()
        graph = self.loader.graph
        blockers = set()
        for key in self._get_planned_keys() - already_held:
            blockers.update(find_blockers(graph, key, held))
        for blocker in sorted(blockers):
            advice = drop_delay.advise_drop_now(self.loader, blocker)
            refusal.add_note(advice)

    def note_forgotten_migrate(self, refusal: Exception) -> None:
        """Add to a refusal each earlier rollout that waits for its ``migrate``."""
        if self.schedule.is_backward:
            return
        planned = self._get_planned_keys()
        option = format_database_options(self.connection.alias)
        for rollout in self.database.journal.get_open():
            is_this_release = planned.issubset(rollout.migrations)
            if rollout.status is Status.EXPANDED and not is_this_release:
                refusal.add_note(
                    f"Rollout {rollout.id} isn't complete, which may be the cause. If "
                    f'its release is live, run "migrate{option}" with the code of that '
                    "release, and then this command again."
                )

    # The steps.

    def steps(self, state: ProjectState, *, validates: bool = True) -> Steps:
        """Yield the steps of the command. The last one waits for the replicas."""
        yield from super().steps(state, validates=validates)
        yield from self._wait_for_replicas()

    def _wait_for_replicas(self) -> Steps:
        aliases = replicas.find_replicas(self.connection)
        timeout = self.request.wait
        # No replica can replay the changes of a transaction that is still open.
        if self.connection.in_atomic_block or not aliases or not timeout:
            return
        if self._has_rollout():
            wait = replicas.wait_until_replayed
        else:
            # Lag alone mustn't hold up a deployment without migrations. But an earlier
            # run may have applied migrations that a replica hasn't replayed.
            wait = replicas.wait_until_migrated
        names = replicas.format_aliases(aliases)
        yield Step(
            kind=StepKind.CHECK,
            description=f"Wait for {names} to catch up",
            run=partial(wait, self.connection, timeout),
        )

    def _has_rollout(self) -> bool:
        """Return whether any migration is planned or pending."""
        return bool(self.schedule.selected or self.loader.get_unapplied())

    def validate(self, schema: TransitionalSchema) -> None:
        """Also raise ``CommandError`` if a release couldn't use the tables."""
        super().validate(schema)
        if not self.schedule.is_backward:
            # Pods of an older release may also run "migrate".
            check_columns(self.loader, schema.models)
        if not self.schedule.selected:
            return
        try:
            rollout = self._get_rollout(schema)
            strategies.validate(rollout)
        except CommandError as refusal:
            self.note_forgotten_migrate(refusal)
            raise

    def _get_rollout(self, schema: TransitionalSchema) -> PlannedRollout:
        schedule = self.schedule
        return PlannedRollout(
            schema=schema,
            migrations=schedule.selected,
            state=self.get_state(schedule.migration_plan),
            is_backward=schedule.is_backward,
        )

    def _check(self, schema: TransitionalSchema) -> Steps:
        if self._has_rollout():
            rollout = self._get_rollout(schema)
            self.synchronizer.select(rollout)
        yield from self.synchronizer.check_rows()

    def find_obsolete_prebuilt(self) -> list[Entry]:
        """Return the prebuilt objects that the next release may violate.

        ``backfill --post-deploy`` has built these. The objects of one migration are
        obsolete together.
        """
        built = [
            entry
            for entry in self.database.journal.get_entries()
            if entry.prebuilt_for is Stage.POST_DEPLOY
            and entry.key.kind is not Kind.PREBUILT_COLUMN
        ]
        if not built:
            return []
        known = self.loader.get_known()
        altered_tables = self._find_altered_tables()
        owners = set()
        for entry in built:
            is_abandoned = entry.owner not in known or self.withdraws(entry.owner)
            if is_abandoned or entry.key.table in altered_tables:
                owners.add(entry.owner)
        return [entry for entry in built if entry.owner in owners]

    def _find_altered_tables(self) -> set[str]:
        """Return the tables in which the next release does more than add something."""
        postponed = self.database.journal.get_postponed_by_deployed()
        models = self.get_state().models
        tables = set()
        for migration in self.order:
            if get_key(migration) in postponed:
                continue
            for operation in flatten(migration.operations):
                if isinstance(operation, ADDITIONS):
                    continue
                model = model_key(operation, migration.app_label)
                if model:
                    tables.add(get_table(model, models))
        return tables

    def _prepare(self, schema: TransitionalSchema) -> Steps:
        schedule = self.schedule
        obsolete = self.find_obsolete_prebuilt()
        yield from prebuilt.drop_prebuilt(self.database, obsolete)
        if schedule.migration_plan and not schedule.is_backward:
            # The data migrations that run now may omit the columns that are about to be
            # dropped.
            yield from self._relax(schema)

    def _finish(self, schema: TransitionalSchema) -> Steps:
        yield from self._relax(schema)

    def _relax(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps after which both releases can write to all columns."""
        postponed = self._get_postponed()
        yield from relaxing.relax(self.database, schema, postponed)
        # The old release keeps inserting rows without these fields, so "--check" can't
        # wait for the last such row.
        yield from temporary.fill_unique_fields(
            self.database, schema, schema.changed_keys, is_optional=True
        )
        yield from self.synchronizer.begin()

    def _get_postponed(self) -> list[Migration]:
        """Return the migrations that only one release has, earliest first."""
        postponed = self.schedule.postponed
        if not self.schedule.is_backward:
            return postponed
        # A backward schedule has the latest migration first.
        unapplied = self.loader.get_unapplied()
        return [*reversed(postponed), *unapplied]

    def _precede_migration(
        self, migration: Migration, state: ProjectState
    ) -> StepsToState:
        """In large tables, give a default to each column that becomes required."""
        database = self.database
        if not database.backend.builds_online:
            return state
        elements = find_early_defaults(migration, state)
        if not elements or not database.has_large_table():
            return state
        schema = TransitionalSchema(database.journal, self._declared, known_defaults={})
        schema.state = state
        owner = get_key(migration)
        alterations = list(schema.compare(elements))
        for alteration in alterations:
            yield from temporary.alter(database, schema, alteration, owner)
        return schema.state

    def _follow_migration(self, migration: Migration, state: ProjectState) -> Steps:
        yield from super()._follow_migration(migration, state)
        yield from self.synchronizer.begin()
