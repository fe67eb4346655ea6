"""``ConvertFields``. Each release writes its fields, and triggers compute the others.

``migrate --pre-deploy`` tries to convert all rows, adds the new fields, creates the
sync triggers, and backfills. ``migrate`` lets the server confirm that the new fields
contain the data, and drops the triggers and the old fields. A rollback adds and
backfills the old fields, and drops the new fields.
:mod:`syzygy.migrate.planning.conversions` has the surrounding steps.
"""

from collections.abc import Container, Iterable

from django.db.migrations import AddField, Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.constants import Stage
from syzygy.database.journal.records import DefaultPurpose
from syzygy.database.rows.conversion_runner import ConversionRun
from syzygy.database.rows.defaults import NULL
from syzygy.diagnostics import make_error
from syzygy.migrate.transitional.defaults import with_default
from syzygy.migrate.transitional.elements import Elements, field_key, get_model_column
from syzygy.migrate.transitional.schema import TransitionalSchema
from syzygy.migrate.transitional.strategies.base import (
    PlannedRollout,
    RelaxContext,
    Strategy,
    StrategyContext,
)
from syzygy.operations import ConvertFields


class ConvertFieldsStrategy(Strategy):
    """Replaces fields with others that are computed from them."""

    operation: ConvertFields

    def validate(self, rollout: PlannedRollout) -> None:
        """Refuse the conversion if the old release already has the new fields."""
        if not self.has_old_release_both_sides(rollout):
            return
        description = self.operation.describe()
        names = ", ".join(self.operation.forwards)
        raise make_error(
            "conversion-to-old-field",
            f"{description}: the old release also has {names}, so a sync trigger can't "
            "tell whether a release means to write the old or the new fields. Nothing "
            "was applied.",
            (
                "Convert to a field that the same rollout adds.",
                "Or stop the old release, and run the command without --pre-deploy.",
            ),
        )

    def relax(self, context: RelaxContext) -> Elements:
        """Default both sides to NULL, which tells a trigger the side to compute."""
        fields = context.get_declared_fields(self.model)
        purposes = self._get_purposes(fields)
        connection = context.connection
        elements: Elements = {}
        for name, purpose in purposes.items():
            field = fields.get(name)
            if field is not None:
                key = field_key(self.model, name)
                elements[key] = with_default(field, connection, purpose, empty=NULL)
        return elements

    def _get_purposes(
        self, existing_names: Container[str]
    ) -> dict[str, DefaultPurpose]:
        """Return why each converted field gets a temporary default, by its name."""
        old_names = self.operation.backwards
        new_names = self.operation.forwards
        purposes = dict.fromkeys(old_names, DefaultPurpose.LEAVING)
        has_old_fields = all(name in existing_names for name in old_names)
        for name in new_names:
            if has_old_fields:
                purposes[name] = DefaultPurpose.NEW
            else:
                # Until it is renamed, the old field may have the new field's name.
                purposes[name] = DefaultPurpose.LEAVING
        return purposes

    def contract(self, context: StrategyContext) -> list[Operation]:
        """End the conversion, once the new fields contain the data."""
        required = self._find_required_fields(context.declared)
        return [self.operation.with_run(ConversionRun(required, may_backfill=True))]

    def _find_required_fields(self, state: ProjectState) -> list[str]:
        """Return the names of the new fields that are NOT NULL in a state."""
        required = []
        for name in self.operation.forwards:
            field = self.find_field(state, name)
            if field is not None and not field.null:
                required.append(name)
        return required

    def abort(self, context: StrategyContext) -> list[Operation]:
        """Backfill the old fields. Before a rollback, a later step does so instead."""
        is_pre_deploy = context.stage is Stage.PRE_DEPLOY
        run = ConversionRun(may_backfill=not is_pre_deploy, is_pre_deploy=is_pre_deploy)
        return [self.operation.with_run(run)]

    def has_old_release_both_sides(self, rollout: PlannedRollout) -> bool:
        """Return whether a new field wasn't added for this conversion.

        The triggers tell the releases apart by the fields that they write. An old
        release that has both sides would overwrite the old fields with whatever it
        has in the new fields.
        """
        if rollout.is_backward:
            return not self._are_new_fields_added_by(rollout.migrations)
        model = self.operation.find_model(self.app_label, rollout.state)
        if model is None:
            return False
        table = model._meta.db_table
        older_columns = _read_older_columns(rollout.schema, table)
        for name in self.operation.forwards:
            if get_model_column(model, name) in older_columns:
                return True
        return False

    def _are_new_fields_added_by(self, migrations: Iterable[Migration]) -> bool:
        """Return whether these migrations add all new fields."""
        added = set()
        for migration in migrations:
            for operation in migration.operations:
                if not isinstance(operation, AddField):
                    continue
                model = (migration.app_label, operation.model_name_lower)
                if model == self.model:
                    added.add(operation.name)
        return added.issuperset(self.operation.forwards)


def _read_older_columns(schema: TransitionalSchema, table: str) -> set[str]:
    """Return the columns of a table, except for those added for a conversion."""
    added_for_conversion = set()
    for entry in schema.journal.get_entries():
        if entry.key.table != table:
            continue
        if entry.definition.get("is_null"):  # The temporary default is NULL.
            added_for_conversion.add(entry.key.column)
    columns = schema.backend.catalog.read_table(table).columns
    return set(columns) - added_for_conversion
