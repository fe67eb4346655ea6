"""``ConvertFields``. Each release writes its own fields, and sync triggers compute the others.

``migrate --pre-deploy`` tries to convert all rows, adds the new fields, creates the
triggers, and backfills. ``migrate`` lets the server confirm that the new fields hold
the data, and drops the triggers and the old fields. In a rollback, it is the old fields
that are added and backfilled, and the new ones that are dropped.
:mod:`syzygy.planning.conversions` has the surrounding steps.
"""

from collections.abc import Iterable
from copy import copy

from django.core.management import CommandError
from django.db.migrations import AddField, Migration
from django.db.migrations.operations.base import Operation

from syzygy.changes.base import Change, Context, PlannedRollout, Relaxation
from syzygy.constants import Stage
from syzygy.operations import ConvertFields
from syzygy.stages.fields import find_field
from syzygy.transitional.defaults import NULL, Purpose, with_default
from syzygy.transitional.parts import Parts


class ConvertFieldsChange(Change):
    """Replaces fields with others that are computed from them."""

    operation: ConvertFields

    def validate(self, rollout: PlannedRollout) -> None:
        """Refuse it if the old release already has the new fields."""
        if self.has_old_release_both_sides(rollout):
            names = ", ".join(self.operation.forwards)
            raise CommandError(
                f"{self.operation.describe()}: the old release also has {names}, so a sync trigger "
                "can't tell which side a release means to write. Nothing was applied.\n"
                "Convert to a field that the same rollout adds. Or stop the old release, and "
                'run "migrate" without --pre-deploy.'
            )

    def relax(self, relaxation: Relaxation) -> Parts:
        """Give both sides NULL as their default: it tells a trigger which side to compute."""
        fields = relaxation.models.models[self.model].fields
        purposes = dict.fromkeys(self.operation.backwards, Purpose.LEAVING)
        # Before it is renamed, the old field may have the name of the new one.
        has_old_fields = purposes.keys() <= fields.keys()
        for name in self.operation.forwards:
            purposes[name] = Purpose.NEW if has_old_fields else Purpose.LEAVING
        return {
            (*self.model, name): with_default(
                fields[name], relaxation.connection, purpose, NULL
            )
            for name, purpose in purposes.items()
            if name in fields
        }

    def contract(self, context: Context) -> list[Operation]:
        """End the conversion, once the new fields hold the data."""
        conversion = copy(self.operation)
        # Until a step has verified it, it may backfill rows that later statements
        # depend on.
        conversion.is_schema_only = False
        fields = {
            name: find_field(context.declared, *self.model, name)
            for name in conversion.forwards
        }
        conversion.required = [
            name for name, field in fields.items() if field and not field.null
        ]
        return [conversion]

    def abort(self, context: Context) -> list[Operation]:
        """Backfill the old fields. Before a rollback, a later step does so in batches."""
        conversion = copy(self.operation)
        conversion.is_pre_deploy = conversion.is_schema_only = (
            context.stage is Stage.PRE_DEPLOY
        )
        return [conversion]

    def has_old_release_both_sides(self, rollout: PlannedRollout) -> bool:
        """Return whether a new field wasn't added for this conversion.

        The triggers tell the releases apart by the fields that they write. An old
        release that has both sides would overwrite the old fields with whatever it
        holds in the new ones.
        """
        if rollout.is_backward:
            return not self.are_new_fields_added_by(rollout.migrations)
        model = self.operation.find_model(self.app_label, rollout.state)
        if model is None:
            return False
        table = model._meta.db_table
        added_for_conversion = {
            row.key.column
            for row in rollout.schema.journal.get_changes()
            if row.key.table == table and row.definition.get("is_null")
        }
        older = (
            rollout.schema.backend.read_table(table).columns.keys()
            - added_for_conversion
        )
        return any(
            model._meta.get_field(name).column in older
            for name in self.operation.forwards
        )

    def are_new_fields_added_by(self, migrations: Iterable[Migration]) -> bool:
        """Return whether these migrations add all new fields."""
        added = {
            operation.name
            for migration in migrations
            for operation in migration.operations
            if isinstance(operation, AddField)
            and (migration.app_label, operation.model_name_lower) == self.model
        }
        return added.issuperset(self.operation.forwards)
