"""``AddField``. The old release omits the new column, so that needs a temporary default."""

from typing import Any

from django.core.management import CommandError
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import AddField, AlterField, RunPython
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import StateApps
from django.db.models import NOT_PROVIDED, Field

from syzygy.changes.base import Change, Context, PlannedRollout, Relaxation, with_field
from syzygy.journal import Kind
from syzygy.operations import ConvertFields, RevertConversion
from syzygy.rows import batches
from syzygy.stages.fields import change, get_column
from syzygy.stages.ordering import flatten, get_effect
from syzygy.transitional.defaults import NULL, has_own_values, with_default
from syzygy.transitional.differences import get_table_name
from syzygy.transitional.parts import Parts


class AddFieldChange(Change):
    """Adds a column. After the rollout, its temporary default is dropped like any other."""

    operation: AddField

    def validate(self, rollout: PlannedRollout) -> None:
        """Refuse a name that another column still occupies during the rollout."""
        self._refuse_name_of_removed_field(rollout)
        self._refuse_name_of_shadow_column(rollout)

    def _refuse_name_of_removed_field(self, rollout: PlannedRollout) -> None:
        """Refuse a shared column. Migrations are ordered by field name, not by ``db_column``."""
        model = rollout.state.models.get(self.model)
        # Inside SeparateDatabaseAndState, two fields may share a column on purpose.
        adds_column = any(
            self.operation in migration.operations for migration in rollout.migrations
        )
        if rollout.is_backward or not adds_column or model is None:
            return
        added = model.fields.get(self.operation.name)
        if added is None or added.many_to_many:
            return
        column = get_column(self.operation.name, added)
        for name, field in model.fields.items():
            if (
                field is not added
                and not field.many_to_many
                and get_column(name, field) == column
            ):
                raise CommandError(
                    f"{self.operation.describe()}: until the rollout is over, the column {column} "
                    f"belongs to the field {name}. Nothing was applied.\n"
                    "Give the new field another db_column, or add it in a later rollout."
                )

    def _refuse_name_of_shadow_column(self, rollout: PlannedRollout) -> None:
        model = rollout.schema.models.models.get(self.model)
        if model is None:
            return
        name = self.operation.name
        for row in rollout.schema.journal.get_changes():
            if (
                row.key.kind is not Kind.SHADOW_COLUMN
                or row.key.table != get_table_name(model)
            ):
                continue
            has_same_column = row.key.column == get_column(name, self.operation.field)
            if has_same_column or row.definition["field"] == name:
                raise CommandError(
                    f"{self.operation.describe()}: a renamed field of the model still has the "
                    f"shadow column {row.key.column}. Nothing was applied."
                )

    def relax(self, relaxation: Relaxation) -> Parts:
        """Let an INSERT omit the column if it exists already, as it does during a rollback."""
        added = self.operation.field
        field = relaxation.get_field(self.model, self.operation.name)
        if field is None or field.db_column != added.db_column:
            return {}
        optional = with_default(
            field if field.has_default() else added, relaxation.connection
        )
        relaxed = change(
            field, null=field.null or optional.null, db_default=optional.db_default
        )
        return {(*self.model, self.operation.name): relaxed}

    def expand(self, context: Context) -> list[Operation]:
        """Add the column with a temporary default."""
        field = self.operation.field
        is_filled_later = self._find_conversion(context) or _needs_distinct_values(
            field
        )
        if is_filled_later or self._is_added_as_null(context):
            return self.contract(context)
        return [with_field(self.operation, with_default(field, context.connection))]

    def contract(self, context: Context) -> list[Operation]:
        """Add the column as Django does, unless each row needs a value of its own."""
        if conversion := self._find_conversion(context):
            return self._add_converted_field(context, conversion)
        if _needs_distinct_values(self.operation.field):
            return self._add_unique_field(context)
        return [self.operation]

    def abort(self, context: Context) -> list[Operation]:
        """Drop the column. A converted column is dropped once the old fields have its data."""
        if conversion := self._find_conversion(context):
            return self._add_converted_field(context, conversion)
        return [self.operation]

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the column is dropped."""
        return is_backward

    def _is_added_as_null(self, context: Context) -> bool:
        """Return whether Django ignores the field's default for the existing rows.

        On MySQL it does so for nullable text and JSON fields, unless the default is
        empty.
        """
        field = self.operation.field
        if not field.null or field.is_relation:
            return False
        editor: Any = context.connection.SchemaEditorClass(context.connection)
        return bool(
            editor.skip_default_on_alter(field) and not editor.skip_default(field)
        )

    def _find_conversion(self, context: Context) -> ConvertFields | None:
        for app_label, conversion in context.conversions:
            is_same_model = (app_label, conversion.model_name_lower) == self.model
            if is_same_model and self.operation.name in conversion.forwards:
                return conversion
        return None

    def _add_converted_field(
        self, context: Context, conversion: ConvertFields
    ) -> list[Operation]:
        # NULL tells the sync triggers that a release hasn't written the column.
        field = change(self.operation.field, db_default=NOT_PROVIDED)
        field = with_default(field, context.connection, empty=NULL)
        end = RevertConversion(
            conversion.model_name, conversion.forwards, conversion.backwards
        )
        return [with_field(self.operation, field), end]

    def _add_unique_field(self, context: Context) -> list[Operation]:
        """Add the column empty, as Django would give the same value to all rows."""
        operation = self.operation
        empty = change(operation.field, null=True, default=NOT_PROVIDED)
        is_required = has_own_values(operation.field)
        optional = (
            with_default(operation.field, context.connection)
            if is_required
            else operation.field
        )
        operations: list[Operation] = [
            with_field(operation, empty),
            AlterField(operation.model_name, operation.name, optional),
        ]
        # A required field is backfilled by a later step, in short transactions, unless
        # a data migration needs it now. In a nullable field, that step couldn't tell
        # which NULLs a release has written.
        is_needed = any(
            get_effect(later, self.app_label) for later in flatten(context.following)
        )
        if is_needed or not is_required:
            operations.append(RunPython(self._fill))
        return operations

    def _fill(self, apps: StateApps, editor: BaseDatabaseSchemaEditor) -> None:
        model = apps.get_model(*self.model)
        batches.fill_defaults(
            editor.connection, model, self.operation.name, self.operation.field
        )


def _needs_distinct_values(field: Field) -> bool:
    """Return whether a new field is unique, and has a function as its only default."""
    has_function = field.has_default() and callable(field.default)
    return bool(field.unique and has_function and not field.has_db_default())
