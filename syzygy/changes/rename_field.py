"""``RenameField``. The column has both names while both releases run.

Before the migration, the column gets a shadow column with the other name, and the sync
triggers of a conversion keep both equal. The migration exchanges their names. The next
``migrate`` verifies and drops the shadow column. :mod:`syzygy.planning.renames` has
these steps.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import names_digest
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import F, Field, Index

from syzygy.backends import get_backend
from syzygy.backends.base import SHADOW_INDEX_PREFIX
from syzygy.changes.base import Change, Context, PlannedRollout, follow_renamed_models
from syzygy.constants import Stage
from syzygy.rows.conversions import Conversion
from syzygy.stages.fields import ModelKey
from syzygy.transitional.defaults import Purpose, get_purpose
from syzygy.transitional.schema import Renamed, move_index, move_indexes


class RenameFieldChange(Change):
    """Renames a column. If it has a shadow column, that gets the previous name."""

    operation: ops.RenameField

    def validate(self, rollout: PlannedRollout) -> None:
        """Refuse it if the column needs two names, and can't have them."""
        names = {self.operation.old_name, self.operation.new_name}
        for renamed in select_renamed(rollout):
            if (
                renamed.model[0] == self.app_label
                and {renamed.name, renamed.shadow_name} == names
            ):
                check_shadow_column(rollout, renamed)

    def contract(self, context: Context) -> list[Operation]:
        """Exchange the names of the column and its shadow column, if it has one."""
        names = self.operation.old_name, self.operation.new_name
        fields = context.actual.models[self.model].fields
        purposes = [get_purpose(fields[name]) for name in names if name in fields]
        if Purpose.COPY in purposes:
            return [ExchangeNames(self.operation.model_name, *names)]
        return [self.operation]

    def abort(self, context: Context) -> list[Operation]:
        """Exchange the names again."""
        return self.contract(context)


def select_renamed(rollout: PlannedRollout) -> list[Renamed]:
    """Return the fields whose columns need two names during a rollout."""
    # By app and field, as the model may be renamed too.
    vacated = {(app_label, name) for app_label, _, name in rollout.new.renamed}
    selected = []
    for renamed in _find_renamed(rollout.migrations, rollout.schema.models):
        names = renamed.name, renamed.shadow_name
        is_reused = any((*renamed.model, name) in rollout.new.fields for name in names)
        is_vacated = any((renamed.model[0], name) in vacated for name in names)
        if is_vacated and not is_reused and renamed not in selected:
            selected.append(renamed)
    return selected


def _find_renamed(
    migrations: Iterable[Migration], models: ProjectState
) -> Iterator[Renamed]:
    """Yield the fields of the models whose columns these migrations rename."""
    # A RenameField that is only in the state belongs to SQL that renames the column
    # itself.
    operations = [
        (migration, inner)
        for migration in migrations
        for operation in migration.operations
        for inner in getattr(operation, "database_operations", None) or [operation]
    ]
    for model, operation in follow_renamed_models(operations, models):
        if not isinstance(operation, ops.RenameField) or model is None:
            continue
        if (
            model not in models.models
            or getattr(operation, "stage", None) is Stage.POST_DEPLOY
        ):
            continue
        fields = models.models[model].fields
        name, other_name = operation.old_name, operation.new_name
        if name not in fields:  # The migration is applied, and about to be reverted.
            name, other_name = other_name, name
        field = fields.get(name)
        if (
            field
            and other_name not in fields
            and not (field.many_to_many or field.db_column)
        ):
            yield Renamed(model, name, other_name)


def follow_renamed_fields(
    operations: Sequence[tuple[ModelKey | None, Any]], models: ProjectState
) -> None:
    """Change copies of operations such that they call a renamed field as ``models`` does."""
    for model, rename in operations:
        if not isinstance(rename, ops.RenameField) or model not in models.models:
            continue
        other_names = {
            rename.old_name: rename.new_name,
            rename.new_name: rename.old_name,
        }
        unknown = other_names.keys() - models.models[model].fields.keys()
        for other_model, operation in operations:
            if other_model == model and getattr(operation, "name", "") in unknown:
                operation.name = other_names[operation.name]


def check_shadow_column(rollout: PlannedRollout, renamed: Renamed) -> None:
    """Raise ``CommandError`` if a column can't have two names during a rollout."""
    options: Any = rollout.schema.models.apps.get_model(*renamed.model)._meta
    field = options.get_field(renamed.name)
    obstacle = _find_obstacle_in_rollout(rollout, renamed, field)
    obstacle = obstacle or _find_obstacle_in_table(rollout, renamed, field)
    if obstacle:
        raise CommandError(
            f"{options.db_table}.{field.column} can't have two names during the rollout: "
            f'{obstacle}.\nStop the old release, and run "migrate" without --pre-deploy.'
        )


def _find_obstacle_in_rollout(
    rollout: PlannedRollout, renamed: Renamed, field: Field
) -> str | None:
    names = {renamed.name, renamed.shadow_name}
    for model, name, shadow_name in rollout.schema.shadows:
        is_same_field = (model, name) == (renamed.model, renamed.name)
        if is_same_field and renamed not in rollout.schema.shadows:
            return f"it still has the shadow column {shadow_name}"
    operations = rollout.get_operations(renamed.model)
    on_field = [
        operation
        for operation in operations
        if getattr(operation, "name", None) in names
    ]
    alterations = [
        operation for operation in on_field if isinstance(operation, ops.AlterField)
    ]
    is_removed = any(isinstance(operation, ops.RemoveField) for operation in on_field)
    if is_removed or any(
        alteration.field.has_db_default() for alteration in alterations
    ):
        # The sync triggers would mistake the default for a value that a release has
        # written.
        return "it is removed or gets a db_default in the same rollout"
    renames = [
        operation for operation in operations if isinstance(operation, ops.RenameField)
    ]
    old_names = {rename.old_name for rename in renames}
    new_names = {rename.new_name for rename in renames}
    if names & old_names & new_names:
        return "it is renamed twice, or another column gets its name"
    nullable = {alteration.name: alteration.field.null for alteration in alterations}
    becomes_required = field.null and not nullable.get(renamed.name, True)
    if becomes_required or (
        alterations and not rollout.schema.backend.has_before_triggers
    ):
        return "it is altered, too"
    return None


def _find_obstacle_in_table(
    rollout: PlannedRollout, renamed: Renamed, field: Any
) -> str | None:
    schema, backend = rollout.schema, rollout.schema.backend
    table_name = field.model._meta.db_table
    table = backend.read_table(table_name)
    column = table.columns.get(field.column)
    is_temporary = get_purpose(schema.state.models[renamed.model].fields[renamed.name])
    if column and column.default not in {None, "NULL"} and not is_temporary:
        return "it has a DEFAULT"
    if renamed not in schema.shadows:
        reason = backend.find_obstacle_to_shadow_column(table_name, field.column)
        if reason:
            return f"the table can't get a shadow column, as {reason}"
    if backend.can_rename_checked_column:
        return None
    changed = {
        getattr(getattr(operation, "constraint", operation), "name", "")
        for operation in rollout.get_operations(renamed.model)
    }
    for name, constraint in table.constraints.items():
        if (
            name not in changed
            and constraint["check"]
            and field.column in constraint["columns"]
        ):
            return f"MySQL requires that the constraint {name} is removed first"
    return None


def get_conversion(
    connection: BaseDatabaseWrapper, renamed: Renamed, state: ProjectState
) -> Conversion:
    """Return the conversion that keeps a field and its shadow field equal."""
    model, name, shadow_name = renamed
    forwards, backwards = {shadow_name: F(name)}, {name: F(shadow_name)}
    return Conversion(connection, state.apps.get_model(*model), forwards, backwards)


def get_shadow_indexes(
    options: Any, shadow_names: Mapping[str, str]
) -> Iterator[Index]:
    """Yield the indexes by which a release finds rows, and upserts them, by the other names.

    ``options`` is the model's ``_meta``, and ``shadow_names`` has the other name of
    each field.
    """
    fields = [options.get_field(name) for name in shadow_names]
    unique_sets = [
        *options.unique_together,
        *([field.name] for field in fields if field.unique),
    ]
    unique_sets += [
        constraint.fields
        for constraint in options.total_unique_constraints
        if not constraint.deferrable
    ]
    indexes = [*options.indexes, *(UniqueIndex(fields=names) for names in unique_sets)]
    indexes += [
        Index(fields=[field.name])
        for field in fields
        if field.db_index and not field.unique
    ]
    for index in indexes:
        moved = move_index(index, shadow_names)
        if moved.fields != index.fields:
            digest = names_digest(
                options.db_table, type(index).__name__, *moved.fields, length=12
            )
            moved.name = f"{SHADOW_INDEX_PREFIX}{digest}"
            yield moved


class UniqueIndex(Index):
    """A unique index without a constraint."""

    def create_sql(
        self, model: Any, schema_editor: Any, using: str = "", **options: Any
    ) -> Any:
        """Return the statement that creates the index."""
        sql = schema_editor.sql_create_index.replace("CREATE ", "CREATE UNIQUE ", 1)
        return super().create_sql(model, schema_editor, using, sql=sql, **options)


class ExchangeNames(ops.RenameField):
    """Renames a field by exchanging its name with that of its shadow field."""

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Exchange the names of both fields."""
        old, new, model = self.old_name, self.new_name, self.model_name_lower
        state.rename_field(app_label, model, new, "syzygy_name")
        state.rename_field(app_label, model, old, new)
        state.rename_field(app_label, model, "syzygy_name", old)
        move_indexes(state, (app_label, model), old, new)

    def database_forwards(
        self, app_label: str, schema_editor: Any, *states: Any
    ) -> None:
        """Exchange the names of both columns."""
        model = states[0].apps.get_model(app_label, self.model_name)
        field, shadow = map(model._meta.get_field, (self.old_name, self.new_name))
        if not self.allow_migrate_model(schema_editor.connection.alias, model):
            return
        names = map(
            schema_editor.quote_name,
            (model._meta.db_table, field.column, shadow.column),
        )
        for statement in get_backend(schema_editor.connection).get_exchange_sql(
            schema_editor, *names
        ):
            schema_editor.execute(statement, None)

    def database_backwards(self, *args: Any) -> None:
        """Exchange them again."""
        ExchangeNames(self.model_name, self.new_name, self.old_name).database_forwards(
            *args
        )


class RemoveShadowField(ops.RemoveField):
    """Drops a shadow column with its sync triggers and its indexes.

    It is one operation, so that no interruption can leave a shadow column that has gone
    stale.
    """

    def __init__(self, renamed: Renamed) -> None:
        super().__init__(renamed.model[1], renamed.shadow_name)
        self.renamed = renamed

    def database_forwards(
        self, app_label: str, schema_editor: Any, *states: Any
    ) -> None:
        """Drop the sync triggers, the indexes and the column."""
        conversion = get_conversion(schema_editor.connection, self.renamed, states[0])
        backend = conversion.backend
        for statement in backend.get_drop_triggers_sql(conversion.find_trigger_name()):
            schema_editor.execute(statement, None)
        for name in backend.read_table(conversion.table).constraints:
            if name.startswith(SHADOW_INDEX_PREFIX):
                parts = {
                    "name": backend.quote(name),
                    "table": backend.quote(conversion.table),
                }
                schema_editor.execute(schema_editor.sql_delete_index % parts, None)
        super().database_forwards(app_label, schema_editor, *states)
