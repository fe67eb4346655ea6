"""The steps that add and drop the shadow columns of renamed fields.

During the rollout, a table has a renamed column under both its names.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.fields import FieldOperation
from django.db.migrations.state import ModelState, ProjectState
from django.db.models import Field

from syzygy.changes import rename_field
from syzygy.changes.base import PlannedRollout
from syzygy.constants import Stage
from syzygy.journal import MigrationKey
from syzygy.planning import conversions, temporary
from syzygy.planning.steps import Database, Record, Steps
from syzygy.rows.conversions import Conversion
from syzygy.stages.fields import ModelKey, change, find_field, widen
from syzygy.stages.ordering import Effect, flatten, get_effect
from syzygy.stages.rules import model_key
from syzygy.stages.split import get_first_part_key, get_key
from syzygy.transitional.defaults import NULL, Purpose, get_purpose, with_default
from syzygy.transitional.parts import field_key
from syzygy.transitional.schema import (
    AppOperation,
    Renamed,
    TransitionalSchema,
    make_shadow_field,
)


@dataclass(frozen=True)
class _Rename:
    """Plans the steps for one field, which the migration ``owner`` renames.

    Each step that alters the table also updates ``schema``.
    """

    database: Database
    schema: TransitionalSchema
    renamed: Renamed
    owner: MigrationKey

    def has_shadow_column(self) -> bool:
        """Return whether the shadow column exists after the steps so far."""
        return self.renamed.shadow_name in self._get_fields()

    def add_shadow_column(self, other_definitions: Iterable[Field]) -> Steps:
        """Widen the field to fit its other definitions, and add its shadow column."""
        connection = self.database.connection
        _, model_name = self.renamed.model
        name = self.renamed.name
        shadow_name = self.renamed.shadow_name

        # Before the triggers are created, the column has to hold the values of either
        # release.
        for other_field in other_definitions:
            wide_field = widen(self._get_field(), other_field)
            widening = ops.AlterField(model_name, name, wide_field)
            yield from self.alter(widening)

        field = self._get_field()
        if not self.database.backend.has_before_triggers:
            # An INSERT that omits the column has to succeed before a trigger can fill
            # the column.
            optional_field = with_default(field, connection, Purpose.NEW, empty=NULL)
            relaxation = ops.AlterField(model_name, name, optional_field)
            yield from self.alter(relaxation)

        shadow_field = make_shadow_field(field, name, shadow_name, connection)
        addition = ops.AddField(model_name, shadow_name, shadow_field)
        yield from self.alter(addition)

    def mark_as_ahead(self) -> None:
        """Record in the journal that ``backfill`` has added the shadow column."""
        current_schema = self.database.read_schema(self.schema.models)
        conversion = self._get_conversion(current_schema)
        if conversion.is_in_sync():
            # Once the column is in sync, a release may use it.
            return
        entry = current_schema.shadows[self.renamed]
        definition = {**entry.definition, "ahead": Stage.PRE_DEPLOY.value}
        marked_entry = replace(entry, definition=definition)
        self.database.journal.save_change(marked_entry)

    def synchronize(self) -> Steps:
        """Create the sync triggers, and backfill the shadow column."""
        conversion = self._get_conversion(self.schema)
        yield from conversions.synchronize(
            self.database,
            conversion,
            side=conversion.forwards,
            owner=self.owner,
            only_empty=True,
        )

    def drop_shadow_column(self, *, is_contract: bool) -> Steps:
        """Drop the shadow column, after verifying that no data is lost."""
        field = self._get_field()
        if getattr(field, "db_constraint", False):
            yield from self._rename_foreign_key()
        is_removed_next = is_contract and get_purpose(field) is Purpose.LEAVING
        if not is_removed_next:
            conversion = self._get_conversion(self.schema)
            yield conversions.make_verification(
                conversion, dropped=conversion.forwards, owner=self.owner
            )
        removal = rename_field.RemoveShadowField(self.renamed)
        yield from self.alter(removal, only_ends_changes=True)

    def _rename_foreign_key(self) -> Steps:
        """Name the field's foreign key constraint after its column.

        Whenever Django alters the field, it creates the constraint again under that
        name. So pretend that the field differs, and alter it back.
        """
        _, model_name = self.renamed.model
        name = self.renamed.name
        field = self._get_field()
        key = field_key(self.renamed.model, name)
        different_field = change(field, null=not field.null)
        self.schema.assume({key: different_field})
        yield from self.alter(
            ops.AlterField(model_name, name, field),
            description=f"Name the foreign key of {model_name}.{name} after its column",
            only_ends_changes=True,
        )

    def alter(
        self,
        operation: Operation,
        *,
        description: str = "",
        only_ends_changes: bool = False,
    ) -> Steps:
        """Run an operation on the field's model. See :func:`temporary.alter`."""
        yield from temporary.alter(
            database=self.database,
            schema=self.schema,
            alteration=AppOperation(self.renamed.app_label, operation),
            owner=self.owner,
            description=description,
            only_ends_changes=only_ends_changes,
        )

    def _get_fields(self) -> dict[str, Field]:
        model_state: ModelState = self.schema.state.models[self.renamed.model]
        return model_state.fields

    def _get_field(self) -> Field:
        """Return the renamed field as the database has it after the steps so far."""
        fields = self._get_fields()
        return fields[self.renamed.name]

    def _get_conversion(self, schema: TransitionalSchema) -> Conversion:
        connection = self.database.connection
        return rename_field.get_conversion(connection, self.renamed, schema.state)


def add_shadow_columns(
    database: Database,
    rollout: PlannedRollout,
    earlier: ProjectState | None = None,
    *,
    is_ahead: bool = False,
) -> Steps:
    """Yield the steps that add and backfill a shadow column for each renamed field.

    If the rollout is about to be reverted, ``earlier`` has the models of the release
    that comes back. With ``is_ahead``, the journal records that ``backfill`` has added
    the columns. Raises ``CommandError`` if a field can't get a shadow column.
    """
    schema = rollout.schema
    fields_by_model: dict[ModelKey, list[Renamed]] = {}
    for renamed in rename_field.select_renamed(rollout):
        if renamed not in schema.shadows:
            rename_field.check_shadow_column(rollout, renamed)
        fields_by_model.setdefault(renamed.model, []).append(renamed)

    alias = database.connection.alias
    for (app_label, model_name), fields in fields_by_model.items():
        model = schema.state.apps.get_model(app_label, model_name)
        if not Operation().allow_migrate_model(alias, model):
            continue
        renames = []
        for renamed in fields:
            owner = find_owner(rollout, renamed)
            rename = _Rename(database, schema, renamed, owner)
            renames.append(rename)
            if not rename.has_shadow_column():
                other_definitions = _find_other_definitions(rollout, renamed, earlier)
                yield from rename.add_shadow_column(other_definitions)
            if is_ahead:
                yield Record(rename.mark_as_ahead)
        yield from _add_shadow_indexes(database, schema, renames)
        for rename in renames:
            yield from rename.synchronize()


def _find_other_definitions(
    rollout: PlannedRollout, renamed: Renamed, earlier: ProjectState | None
) -> list[Field]:
    """Return the other definitions of a renamed field, if the rollout alters it."""
    names = sorted(renamed.names)
    fields = [
        operation.field
        for operation in rollout.get_operations(renamed.model)
        if isinstance(operation, ops.AlterField) and operation.name in names
    ]
    if not fields or earlier is None:
        return fields
    app_label, model_name = renamed.model
    for name in names:
        earlier_field = find_field(earlier, app_label, model_name, name)
        if earlier_field is not None:
            fields.append(earlier_field)
    return fields


def _add_shadow_indexes(
    database: Database, schema: TransitionalSchema, renames: Sequence[_Rename]
) -> Steps:
    """Yield the steps that index the shadow columns of one model's renamed fields.

    An index may span several of the fields. All indexes belong to the first rename.
    """
    forecast = database.forecast
    fields = [rename.renamed for rename in renames]
    app_label, model_name = fields[0].model
    model = schema.state.apps.get_model(app_label, model_name)
    options = model._meta
    table = options.db_table
    current_table = forecast.get_current_name(table)
    existing_indexes = database.backend.read_table(current_table).constraints
    shadow_names = {renamed.name: renamed.shadow_name for renamed in fields}
    for index in rename_field.get_shadow_indexes(options, shadow_names):
        if index.name in existing_indexes:
            continue
        if forecast.mentions(table, index.name):  # An earlier step creates the index.
            continue
        addition = ops.SeparateDatabaseAndState(
            database_operations=[ops.AddIndex(model_name, index)]
        )
        description = f"Add the temporary index {index.name} to {table}"
        yield from renames[0].alter(addition, description=description)


def find_owner(rollout: PlannedRollout, renamed: Renamed) -> MigrationKey:
    """Return the first migration of a rollout that renames a field."""
    return next(
        get_key(migration)
        for migration in rollout.migrations
        if _has_rename(migration, renamed)
    )


def _has_rename(migration: Migration, renamed: Renamed) -> bool:
    """Return whether a migration renames a field from one of its names to the other."""
    return any(
        {operation.old_name, operation.new_name} == renamed.names
        for operation in _find_renames(migration)
    )


def _find_renames(migration: Migration) -> Iterator[ops.RenameField]:
    for operation in flatten(migration.operations):
        if isinstance(operation, ops.RenameField):
            yield operation


def refuse_stale_shadows(
    schema: TransitionalSchema,
    pending: Sequence[Migration],
    applied: Container[MigrationKey],
) -> None:
    """Raise ``CommandError`` if a rename with a shadow column was edited or replaced.

    The sync triggers would keep copying between the two columns of the original rename.
    """
    for renamed, entry in schema.shadows.items():
        owner = entry.owner
        if owner in applied or get_first_part_key(owner) in applied:
            continue
        if not _is_rename_edited(renamed, owner, pending):
            continue
        _, table, column = entry.key
        raise CommandError(
            f"{table}.{column} was added as the shadow column of {renamed.name}, but "
            "this release has no such rename. Nothing was applied.\n"
            f'To drop it, run "migrate {renamed.app_label} NAME" with the last applied '
            "migration. Then run this command again."
        )


def _is_rename_edited(
    renamed: Renamed, owner: MigrationKey, pending: Sequence[Migration]
) -> bool:
    """Return whether the pending migrations contradict a rename that hasn't run."""
    app_label, model_name = renamed.model
    app_migrations = [
        migration for migration in pending if migration.app_label == app_label
    ]
    if any(_has_rename(migration, renamed) for migration in app_migrations):
        return False
    # Another rename may have taken the name of the shadow column.
    for migration in app_migrations:
        for operation in _find_renames(migration):
            is_same_model = operation.model_name_lower == model_name
            if is_same_model and operation.new_name == renamed.shadow_name:
                return True
    # The migration may still be pending, but without the rename.
    return any(get_key(migration) == owner for migration in pending)


def is_changed_by(migrations: Iterable[Migration], renamed: Renamed) -> bool:
    """Return whether migrations may change a renamed field or its table.

    The constraints of the table count. New indexes and other fields don't.
    """
    for migration in migrations:
        for operation in flatten(migration.operations):
            if _may_change(operation, migration.app_label, renamed):
                return True
    return False


def _may_change(operation: Operation, app_label: str, renamed: Renamed) -> bool:
    if get_effect(operation, app_label) is Effect.UNKNOWN:
        return True
    if model_key(operation, app_label) != renamed.model:
        return False
    if isinstance(operation, FieldOperation):
        return operation.name in renamed.names
    return not isinstance(operation, ops.AddIndex)


def drop_shadow_columns(
    database: Database,
    schema: TransitionalSchema,
    fields: Iterable[Renamed],
    *,
    is_contract: bool,
) -> Steps:
    """Yield the steps that verify and drop shadow columns which no release uses.

    ``is_contract`` is true if the postponed migrations are applied next.
    """
    for renamed in fields:
        owner = schema.shadows[renamed].owner
        rename = _Rename(database, schema, renamed, owner)
        yield from rename.drop_shadow_column(is_contract=is_contract)
