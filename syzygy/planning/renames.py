"""The steps that add and drop the shadow columns of renamed fields.

During the rollout, a table has a renamed column under both its names.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.fields import FieldOperation
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.changes import rename_field
from syzygy.changes.base import PlannedRollout
from syzygy.constants import Stage
from syzygy.journal import MigrationKey
from syzygy.planning.conversions import make_verification, synchronize
from syzygy.planning.steps import Database, Record, Steps
from syzygy.planning.temporary import alter
from syzygy.rows.conversions import Conversion
from syzygy.stages.fields import ModelKey, change, find_field, widen
from syzygy.stages.ordering import Effect, flatten, get_effect
from syzygy.stages.rules import model_key
from syzygy.stages.split import get_first_part_key, get_key
from syzygy.transitional.defaults import NULL, Purpose, get_purpose, with_default
from syzygy.transitional.parts import field_key
from syzygy.transitional.schema import Renamed, TransitionalSchema, make_shadow_field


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

    for key, fields in fields_by_model.items():
        model = schema.state.apps.get_model(*key)
        if not Operation().allow_migrate_model(database.connection.alias, model):
            continue
        for renamed in fields:
            # Each step replaces schema.state.
            existing_fields = schema.state.models[key].fields
            if renamed.shadow_name not in existing_fields:
                yield from _add_shadow_column(database, rollout, renamed, earlier)
            if is_ahead:
                yield Record(partial(_mark_as_ahead, database, rollout, renamed))
        yield from _add_shadow_indexes(database, rollout, fields)
        for renamed in fields:
            conversion = _get_conversion(database, schema, renamed)
            owner = find_owner(rollout, renamed)
            yield from synchronize(
                database, conversion, conversion.forwards, owner, only_empty=True
            )


def _add_shadow_column(
    database: Database,
    rollout: PlannedRollout,
    renamed: Renamed,
    earlier: ProjectState | None,
) -> Steps:
    connection = database.connection
    schema = rollout.schema
    owner = find_owner(rollout, renamed)
    app_label, model_name = renamed.model

    # The column has to hold what either release writes before its triggers are created.
    for other_field in _find_other_definitions(rollout, renamed, earlier):
        wide_field = widen(_get_field(schema, renamed), other_field)
        widening = ops.AlterField(model_name, renamed.name, wide_field)
        yield from alter(database, schema, (app_label, widening), owner)

    field = _get_field(schema, renamed)
    if not database.backend.has_before_triggers:
        # An INSERT that omits the column has to succeed before a trigger can fill it.
        optional_field = with_default(field, connection, Purpose.NEW, NULL)
        relaxation = ops.AlterField(model_name, renamed.name, optional_field)
        yield from alter(database, schema, (app_label, relaxation), owner)

    shadow = make_shadow_field(field, renamed.name, renamed.shadow_name, connection)
    addition = ops.AddField(model_name, renamed.shadow_name, shadow)
    yield from alter(database, schema, (app_label, addition), owner)


def _find_other_definitions(
    rollout: PlannedRollout, renamed: Renamed, earlier: ProjectState | None
) -> list[Field]:
    """Return the other definitions of a renamed field, if the rollout alters it."""
    names = sorted(_get_names(renamed))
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


def _mark_as_ahead(
    database: Database, rollout: PlannedRollout, renamed: Renamed
) -> None:
    """Record in the journal that ``backfill`` has added a shadow column."""
    schema = database.read_schema(rollout.schema.models)
    conversion = _get_conversion(database, schema, renamed)
    if conversion.is_in_sync():
        # Once the column is in sync, a release may use it.
        return
    row = schema.shadows[renamed]
    definition = {**row.definition, "ahead": Stage.PRE_DEPLOY.value}
    database.journal.save_change(replace(row, definition=definition))


def _add_shadow_indexes(
    database: Database, rollout: PlannedRollout, fields: Sequence[Renamed]
) -> Steps:
    """Yield the steps that index the shadow columns of one model's renamed fields."""
    schema = rollout.schema
    forecast = database.forecast
    app_label, model_name = fields[0].model
    options = schema.state.apps.get_model(app_label, model_name)._meta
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
        yield from alter(
            database,
            schema,
            (app_label, addition),
            owner=find_owner(rollout, fields[0]),
            description=f"Add the temporary index {index.name} to {table}",
        )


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
        {operation.old_name, operation.new_name} == _get_names(renamed)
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
    for renamed, row in schema.shadows.items():
        owner = row.owner
        if owner in applied or get_first_part_key(owner) in applied:
            continue
        if not _is_rename_edited(renamed, owner, pending):
            continue
        app_label, _ = renamed.model
        raise CommandError(
            f"{row.key.table}.{row.key.column} was added as the shadow column of "
            f"{renamed.name}, but this release has no such rename. Nothing was "
            "applied.\n"
            f'To drop it, run "migrate {app_label} NAME" with the last applied '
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
        return operation.name in _get_names(renamed)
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
        app_label, _ = renamed.model
        owner = schema.shadows[renamed].owner
        field = _get_field(schema, renamed)
        if getattr(field, "db_constraint", False):
            yield from _rename_foreign_key(database, schema, renamed, owner)
        is_removed_next = is_contract and get_purpose(field) is Purpose.LEAVING
        if not is_removed_next:
            conversion = _get_conversion(database, schema, renamed)
            yield make_verification(conversion, conversion.forwards, owner)
        removal = app_label, rename_field.RemoveShadowField(renamed)
        yield from alter(database, schema, removal, owner, only_ends_changes=True)


def _rename_foreign_key(
    database: Database,
    schema: TransitionalSchema,
    renamed: Renamed,
    owner: MigrationKey,
) -> Steps:
    """Yield the steps that name a foreign key constraint after its column.

    Django creates the constraint again, under that name, whenever it alters the field.
    So pretend that the field differs, and alter it back.
    """
    app_label, model_name = renamed.model
    name = renamed.name
    field = _get_field(schema, renamed)
    different_field = change(field, null=not field.null)
    schema.assume({field_key(renamed.model, name): different_field})
    alteration = app_label, ops.AlterField(model_name, name, field)
    yield from alter(
        database,
        schema,
        alteration,
        owner,
        description=f"Name the foreign key of {model_name}.{name} after its column",
        only_ends_changes=True,
    )


def _get_names(renamed: Renamed) -> set[str]:
    return {renamed.name, renamed.shadow_name}


def _get_field(schema: TransitionalSchema, renamed: Renamed) -> Field:
    """Return a renamed field as the database has it after the steps so far."""
    model_state = schema.state.models[renamed.model]
    field: Field = model_state.fields[renamed.name]
    return field


def _get_conversion(
    database: Database, schema: TransitionalSchema, renamed: Renamed
) -> Conversion:
    return rename_field.get_conversion(database.connection, renamed, schema.state)
