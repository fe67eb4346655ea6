"""The steps that give a renamed column both names, and that drop the one which is left over."""

from collections.abc import Container, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.fields import FieldOperation
from django.db.migrations.state import ProjectState

from syzygy.changes import rename_field
from syzygy.changes.base import PlannedRollout
from syzygy.constants import Stage
from syzygy.journal import MigrationKey
from syzygy.planning.conversions import make_verification, synchronize
from syzygy.planning.steps import Database, Record, Steps
from syzygy.planning.temporary import alter
from syzygy.stages.fields import ModelKey, change, find_field, widen
from syzygy.stages.ordering import flatten, get_effect
from syzygy.stages.rules import model_key
from syzygy.stages.split import get_first_part_key, get_key
from syzygy.transitional.defaults import NULL, Purpose, get_purpose, with_default
from syzygy.transitional.schema import Renamed, TransitionalSchema, make_shadow_field


def add_shadow_columns(
    database: Database,
    rollout: PlannedRollout,
    earlier: ProjectState | None = None,
    *,
    is_ahead: bool = False,
) -> Steps:
    """Yield the steps after which the columns that a rollout renames have both names.

    If it is about to be reverted, ``earlier`` has the models of the release that comes
    back. With ``is_ahead``, the journal says that ``backfill`` has added the columns.
    """
    by_model: dict[ModelKey, list[Renamed]] = {}
    for renamed in rename_field.select_renamed(rollout):
        if renamed not in rollout.schema.shadows:
            rename_field.check_shadow_column(rollout, renamed)
        by_model.setdefault(renamed.model, []).append(renamed)
    for model, fields in by_model.items():
        if not Operation().allow_migrate_model(
            database.connection.alias, rollout.schema.state.apps.get_model(*model)
        ):
            continue
        for renamed in fields:
            if renamed.shadow_name not in rollout.schema.state.models[model].fields:
                yield from _add_shadow_column(database, rollout, renamed, earlier)
            if is_ahead:
                yield Record(partial(_mark_as_ahead, database, rollout, renamed))
        yield from _add_shadow_indexes(database, rollout, fields)
        for renamed in fields:
            conversion = rename_field.get_conversion(
                database.connection, renamed, rollout.schema.state
            )
            owner = find_owner(rollout, renamed)
            yield from synchronize(
                database, conversion, conversion.forwards, owner, only_empty=True
            )


def refuse_stale_shadows(
    schema: TransitionalSchema,
    pending: Sequence[Migration],
    applied: Container[MigrationKey],
) -> None:
    """Raise ``CommandError`` if a rename was edited or replaced after it got its shadow column.

    The sync triggers would keep copying between the two columns of the original rename.
    """
    for renamed, row in schema.shadows.items():
        operations = [
            operation
            for migration in pending
            for operation in flatten(migration.operations)
            if migration.app_label == renamed.model[0]
            and isinstance(operation, ops.RenameField)
        ]
        pairs = [{operation.old_name, operation.new_name} for operation in operations]
        has_run = row.owner in applied or get_first_part_key(row.owner) in applied
        if has_run or {renamed.name, renamed.shadow_name} in pairs:
            continue
        is_name_taken = any(
            renamed.shadow_name == operation.new_name
            and operation.model_name_lower == renamed.model[1]
            for operation in operations
        )
        if is_name_taken or row.owner in map(get_key, pending):
            raise CommandError(
                f"{row.key.table}.{row.key.column} was added as the shadow column of "
                f"{renamed.name}, but this release has no such rename. Nothing was applied.\n"
                f'To drop it, run "migrate {renamed.model[0]} NAME" with the last applied '
                "migration. Then run this command again."
            )


def _add_shadow_column(
    database: Database,
    rollout: PlannedRollout,
    renamed: Renamed,
    earlier: ProjectState | None,
) -> Steps:
    schema, owner = rollout.schema, find_owner(rollout, renamed)
    (app_label, model_name), name, shadow_name = renamed
    # The column has to hold what either release writes before its triggers are created.
    for other in _find_other_definitions(rollout, renamed, earlier):
        wide = widen(schema.state.models[renamed.model].fields[name], other)
        yield from alter(
            database, schema, (app_label, ops.AlterField(model_name, name, wide)), owner
        )
    field = schema.state.models[renamed.model].fields[name]
    if not database.backend.has_before_triggers:
        optional = with_default(field, database.connection, Purpose.NEW, NULL)
        relaxation = ops.AlterField(model_name, name, optional)
        yield from alter(database, schema, (app_label, relaxation), owner)
    shadow = make_shadow_field(field, name, shadow_name, database.connection)
    yield from alter(
        database,
        schema,
        (app_label, ops.AddField(model_name, shadow_name, shadow)),
        owner,
    )


def _mark_as_ahead(
    database: Database, rollout: PlannedRollout, renamed: Renamed
) -> None:
    schema = database.read_schema(rollout.schema.models)
    conversion = rename_field.get_conversion(database.connection, renamed, schema.state)
    if not conversion.is_in_sync():  # Once the column is in sync, a release may use it.
        row = schema.shadows[renamed]
        definition = {**row.definition, "ahead": Stage.PRE_DEPLOY.value}
        database.journal.save_change(replace(row, definition=definition))


def _add_shadow_indexes(
    database: Database, rollout: PlannedRollout, fields: list[Renamed]
) -> Steps:
    app_label, model_name = fields[0].model
    options: Any = rollout.schema.state.apps.get_model(app_label, model_name)._meta
    table = options.db_table
    existing = database.backend.read_table(
        database.forecast.get_current_name(table)
    ).constraints
    shadow_names = {renamed.name: renamed.shadow_name for renamed in fields}
    for index in rename_field.get_shadow_indexes(options, shadow_names):
        if index.name not in existing and not database.forecast.mentions(
            table, index.name
        ):
            addition = ops.SeparateDatabaseAndState([ops.AddIndex(model_name, index)])
            description = f"Add the temporary index {index.name} to {table}"
            owner = find_owner(rollout, fields[0])
            yield from alter(
                database,
                rollout.schema,
                (app_label, addition),
                owner,
                description=description,
            )


def find_owner(rollout: PlannedRollout, renamed: Renamed) -> MigrationKey:
    """Return the migration that renames a field."""
    return next(
        get_key(migration)
        for migration in rollout.migrations
        for operation in flatten(migration.operations)
        if isinstance(operation, ops.RenameField)
        and {operation.old_name, operation.new_name}
        == {renamed.name, renamed.shadow_name}
    )


def _find_other_definitions(
    rollout: PlannedRollout, renamed: Renamed, earlier: ProjectState | None
) -> list[Any]:
    """Return the other definitions that a renamed field has in the rollout, if it is altered."""
    names = sorted([renamed.name, renamed.shadow_name])
    fields = [
        operation.field
        for operation in rollout.get_operations(renamed.model)
        if isinstance(operation, ops.AlterField) and operation.name in names
    ]
    if fields and earlier:
        fields += filter(
            None, (find_field(earlier, *renamed.model, name) for name in names)
        )
    return fields


def is_changed_by(migrations: Iterable[Migration], renamed: Renamed) -> bool:
    """Return whether migrations may change a renamed field, or its table or its constraints."""
    for migration in migrations:
        for operation in flatten(migration.operations):
            if get_effect(operation, migration.app_label) == "unknown":
                return True
            if model_key(operation, migration.app_label) != renamed.model:
                continue
            if isinstance(operation, FieldOperation):
                if operation.name in {renamed.name, renamed.shadow_name}:
                    return True
            elif not isinstance(operation, ops.AddIndex):
                return True
    return False


def drop_shadow_columns(
    database: Database,
    schema: TransitionalSchema,
    fields: Iterable[Renamed],
    *,
    is_contract: bool,
) -> Steps:
    """Yield the steps that verify and drop shadow columns whose names no release uses any more.

    ``is_contract`` tells that the postponed migrations are applied next.
    """
    for renamed in fields:
        (app_label, model_name), name, _ = renamed
        owner = schema.shadows[renamed].owner
        field = schema.state.models[renamed.model].fields[name]
        if getattr(field, "db_constraint", False):
            # Django names a foreign key after its column, and creates it again on any
            # alteration.
            schema.assume(
                {(app_label, model_name, name): change(field, null=not field.null)}
            )
            description = (
                f"Name the foreign key of {model_name}.{name} after its column"
            )
            alteration = app_label, ops.AlterField(model_name, name, field)
            yield from alter(
                database,
                schema,
                alteration,
                owner,
                description=description,
                only_ends_changes=True,
            )
        is_removed_next = is_contract and get_purpose(field) is Purpose.LEAVING
        if not is_removed_next:
            conversion = rename_field.get_conversion(
                database.connection, renamed, schema.state
            )
            yield make_verification(conversion, conversion.forwards, owner)
        removal = app_label, rename_field.RemoveShadowField(renamed)
        yield from alter(database, schema, removal, owner, only_ends_changes=True)
