"""The steps of a plain ``migrate``, which end the transitional schema."""

from functools import partial

from django.db.migrations import Migration

from syzygy.changes import strategies
from syzygy.changes.elements import Elements
from syzygy.changes.schema import TransitionalSchema
from syzygy.constants import Stage
from syzygy.journal.records import Entry, Kind
from syzygy.online import prebuilt
from syzygy.planning import drop_delay, refusals, temporary, waiting
from syzygy.planning.ownership import Ownership, find_ownership
from syzygy.planning.planner import Planner
from syzygy.planning.request import Goal
from syzygy.planning.rollback import is_only_recorded
from syzygy.steps.step import JournalUpdate, Steps


class PostDeployPlanner(Planner):
    """Plans the post-deploy stage, and makes all columns as strict as declared."""

    stage = Stage.POST_DEPLOY

    def _make_schedule(self) -> None:
        """Leave out the migrations that ``MIGRATION_DROP_DELAY`` holds back."""
        request = self.request
        if request.goal is Goal.DROP_NOW or request.ignores_drop_delay:
            return
        if not self.selection.applies_migrations:
            return
        migrations = self.selection.migrations
        holds = drop_delay.select_holds(self.database, self.history, migrations)
        self.selection = self.selection.with_holds(holds)
        refusals.check_holds(self.database, self.history, self.selection)

    def _check_steps(self, schema: TransitionalSchema) -> Steps:
        yield from self.synchronizer.check_rows()
        request = self.request
        if request.wait:
            removals = self.find_removals(schema).without(request.waited_for)
            yield from waiting.wait_until_unused(self.database, removals, request.wait)

    def find_removals(self, schema: TransitionalSchema) -> waiting.Removals:
        """Return the columns that the command drops, and those that lose a default."""
        elements = self._find_strict_elements(schema)
        migration_plan = self.schedule.migration_plan
        restorations = schema.compare(elements)
        changes_schema = migration_plan or any(restorations)
        if not changes_schema:
            return waiting.Removals(dropped=set(), defaults=set())
        final_state = self.history.get_state(migration_plan)
        removals = waiting.find_removals(schema, elements, final_state)
        executed = [
            migration
            for migration in self.schedule.running
            if not is_only_recorded(self.selection, migration)
        ]
        by_sql = waiting.find_removals_by_sql(
            executed, final_state, is_backward=self.schedule.is_backward
        )
        return removals._replace(dropped=removals.dropped | by_sql)

    def _precede_migrations(self, schema: TransitionalSchema) -> Steps:
        if self.schedule.is_backward or not self.schedule.migration_plan:
            return
        keys = self.synchronizer.find_keys_to_backfill(schema)
        # No release inserts rows without the new fields any more.
        yield from temporary.backfill_unique_fields(
            self.database, schema, keys, is_optional=False
        )
        # Data migrations may overtake a held migration, and then omit its columns.
        yield from self._relax_for_held(schema)

    def _relax_for_held(self, schema: TransitionalSchema) -> Steps:
        """Yield the temporary changes that let the release omit the held columns."""
        held = self.schedule.postponed
        yield from temporary.relax(self.database, schema, held)

    def _follow_migrations(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps that end the temporary changes, as far as the rows allow."""
        database = self.database
        owned = self._find_ownership()
        yield from self._relax_for_held(schema)
        yield from self._drop_withdrawn_triggers(owned)
        elements = self._find_strict_elements(schema)
        yield from temporary.backfill_unique_fields(
            database, schema, elements, is_optional=False
        )
        self.violated = yield from temporary.restore(database, schema, elements)
        forget_ended = partial(schema.forget_ended, is_own=owned.owns)
        yield JournalUpdate(forget_ended)
        yield from self._drop_abandoned_prebuilt(schema, owned)
        yield from drop_delay.begin(database, self.selection.holds)

    def _drop_abandoned_prebuilt(
        self, schema: TransitionalSchema, owned: Ownership
    ) -> Steps:
        """Yield the steps that drop the prebuilt objects that no migration will use."""
        obsolete = self.find_obsolete_prebuilt()

        def is_abandoned(entry: Entry) -> bool:
            if entry.prebuilt_for:
                return entry in obsolete
            if not self.request.abandons_later_migrations:
                return False
            has_owner = all(entry.owner)  # Without an owner, the key has empty names.
            return owned.owns(entry) or not has_owner

        yield from prebuilt.clean_up(self.database, schema.models, is_abandoned)

    def _drop_withdrawn_triggers(self, owned: Ownership) -> Steps:
        """Drop the sync triggers of abandoned conversions.

        The old fields of these conversions have all the data.
        """
        database = self.database
        backend = database.backend
        for entry in self.journal.get_entries():
            kind, table, trigger_name = entry.key
            if kind is not Kind.SYNC_TRIGGER or not owned.owns(entry):
                continue
            # In a preview, an earlier step may have dropped the triggers.
            may_exist = database.forecast.triggers.get(trigger_name, True)
            if may_exist and backend.has_sync_triggers(trigger_name):
                yield database.make_sql_step(
                    description=f"Drop the sync triggers of {table}",
                    statements=backend.get_drop_triggers_sql(trigger_name),
                    owner=entry.owner,
                    table=table,
                )

    def _find_ownership(self) -> Ownership:
        return find_ownership(self.journal, self.loader, self.selection)

    def _find_strict_elements(self, schema: TransitionalSchema) -> Elements:
        """Return the columns and constraints to restore, as they should be."""
        if not schema.entries:
            return {}
        owned = self._find_ownership()
        elements = schema.get_restored_elements(owned.owns)
        # The release relies on the elements that held migrations relax. They stay as
        # they are, whichever migration owns their temporary changes.
        held = self.find_held()
        held_elements = strategies.relax(held, schema.models, self.connection)
        return {
            key: element
            for key, element in elements.items()
            if key not in held_elements
        }

    def find_held(self) -> list[Migration]:
        """Return the migrations that stay held, even if the targets leave them out."""
        ends = self._find_ownership().owns_migration
        holds = self.selection.holds
        return drop_delay.find_staying(self.journal, self.history, holds, ends)
