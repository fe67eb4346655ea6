"""``RenameField``. The column has both names while both releases run.

Before the migration, the column gets a shadow column with the other name, and the sync
triggers of a conversion keep both equal. The migration exchanges their names. The next
``migrate`` verifies and drops the shadow column. :mod:`syzygy.planning.renames` has
these steps.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, cast

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.backends.ddl_references import Statement
from django.db.backends.utils import names_digest
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.fields import FieldOperation
from django.db.migrations.state import ProjectState
from django.db.models import F, Field, Index, Model
from django.db.models.options import Options

from syzygy.backends import get_backend
from syzygy.backends.base import SHADOW_INDEX_PREFIX, Table
from syzygy.changes.base import (
    Change,
    Context,
    LocatedOperation,
    PlannedRollout,
    follow_renamed_models,
)
from syzygy.constants import Stage
from syzygy.rows.conversions import Conversion
from syzygy.rows.fields import get_field
from syzygy.stages.rules import ReleaseChanges
from syzygy.transitional.defaults import Purpose, get_purpose
from syzygy.transitional.parts import get_model_column
from syzygy.transitional.schema import Renamed, move_index, move_indexes

# The name that a field has for a moment while two fields exchange their names.
_SPARE_NAME = "syzygy_name"


class RenameFieldChange(Change):
    """Renames a column. Its shadow column, if it has one, gets the previous name."""

    operation: ops.RenameField

    def validate(self, rollout: PlannedRollout) -> None:
        """Refuse the operation if the column needs two names, and can't have them."""
        names = {self.operation.old_name, self.operation.new_name}
        for renamed in select_renamed(rollout):
            if renamed.app_label == self.app_label and renamed.names == names:
                check_shadow_column(rollout, renamed)

    def contract(self, context: Context) -> list[Operation]:
        """Exchange the names of the column and its shadow column, if it has one."""
        operation = self.operation
        if not self._has_shadow_column(context.actual):
            return [operation]
        exchange = ExchangeNames(
            model_name=operation.model_name,
            old_name=operation.old_name,
            new_name=operation.new_name,
        )
        return [exchange]

    def abort(self, context: Context) -> list[Operation]:
        """Exchange the names again."""
        return self.contract(context)

    def _has_shadow_column(self, state: ProjectState) -> bool:
        fields = state.models[self.model].fields
        for name in (self.operation.old_name, self.operation.new_name):
            field = fields.get(name)
            if field and get_purpose(field) is Purpose.SHADOW:
                return True
        return False


def select_renamed(rollout: PlannedRollout) -> list[Renamed]:
    """Return the fields whose columns need two names during a rollout."""
    selected = []
    declared = rollout.schema.models
    for renamed in _find_renamed(rollout.migrations, declared):
        if _needs_two_names(renamed, rollout.new) and renamed not in selected:
            selected.append(renamed)
    return selected


def _needs_two_names(renamed: Renamed, new: ReleaseChanges) -> bool:
    """Return whether the old release uses the column, and no new field takes a name."""
    for name in renamed.names:
        key = (*renamed.model, name)
        if key in new.fields:
            return False
    # The name of the model isn't compared, because the model may also be renamed.
    for app_label, _, name in new.renamed:
        if app_label == renamed.app_label and name in renamed.names:
            return True
    return False


def _find_renamed(
    migrations: Iterable[Migration], state: ProjectState
) -> Iterator[Renamed]:
    """Yield the fields of a state whose columns these migrations rename."""
    # A RenameField that is only in the state belongs to SQL that renames the column
    # itself.
    operations = _get_database_operations(migrations)
    for located in follow_renamed_models(operations, state):
        operation = located.operation
        if not isinstance(operation, ops.RenameField):
            continue
        if getattr(operation, "stage", None) is Stage.POST_DEPLOY:
            continue
        fields = state.models[located.model].fields
        name = operation.old_name
        other_name = operation.new_name
        if name not in fields:  # The migration is applied, and about to be reverted.
            name, other_name = other_name, name
        if name not in fields or other_name in fields:
            continue
        field = fields[name]
        if not field.many_to_many and not field.db_column:
            yield Renamed(located.model, name, other_name)


def _get_database_operations(
    migrations: Iterable[Migration],
) -> Iterator[tuple[str, Operation]]:
    """Yield the operations that run on the database, each with its app label."""
    for migration in migrations:
        for operation in migration.operations:
            nested = getattr(operation, "database_operations", None)
            for database_operation in nested or [operation]:
                yield migration.app_label, database_operation


def follow_renamed_fields(
    operations: Sequence[LocatedOperation], state: ProjectState
) -> None:
    """Make operations refer to each renamed field by the name that it has in a state.

    The operations are modified in place.
    """
    for located in operations:
        rename = located.operation
        if not isinstance(rename, ops.RenameField):
            continue
        fields = state.models[located.model].fields
        replacements = {}
        if rename.old_name not in fields:
            replacements[rename.old_name] = rename.new_name
        if rename.new_name not in fields:
            replacements[rename.new_name] = rename.old_name
        for other in operations:
            if other.model == located.model:
                _replace_name(other.operation, replacements)


def _replace_name(operation: Operation, replacements: Mapping[str, str]) -> None:
    name = getattr(operation, "name", "")
    if name in replacements:
        cast("FieldOperation", operation).name = replacements[name]


def check_shadow_column(rollout: PlannedRollout, renamed: Renamed) -> None:
    """Raise ``CommandError`` if a column can't have two names during a rollout."""
    apps = rollout.schema.models.apps
    model = apps.get_model(*renamed.model)
    field = get_field(model, renamed.name)
    obstacle = (
        _find_earlier_shadow_column(rollout, renamed)
        or _find_obstacle_in_operations(rollout, renamed, field)
        or _find_obstacle_in_table(rollout, renamed, field)
    )
    if obstacle:
        table = model._meta.db_table
        raise CommandError(
            f"{table}.{field.column} can't have two names during the rollout: "
            f"{obstacle}.\n"
            'Stop the old release, and run "migrate" without --pre-deploy.'
        )


def _find_earlier_shadow_column(
    rollout: PlannedRollout, renamed: Renamed
) -> str | None:
    """Return the obstacle if the column has a shadow column with another name."""
    shadows = rollout.schema.shadows
    if renamed in shadows:
        return None
    for earlier in shadows:
        is_same_model = earlier.model == renamed.model
        if is_same_model and earlier.name == renamed.name:
            return f"it still has the shadow column {earlier.shadow_name}"
    return None


def _find_obstacle_in_operations(
    rollout: PlannedRollout, renamed: Renamed, field: Field
) -> str | None:
    """Return why other operations of the rollout rule out a shadow column."""
    operations = rollout.get_operations(renamed.model)
    alterations = []
    is_removed = False
    gets_default = False
    for operation in operations:
        if getattr(operation, "name", None) not in renamed.names:
            continue
        if isinstance(operation, ops.AlterField):
            alterations.append(operation)
            if operation.field.has_db_default():
                gets_default = True
        if isinstance(operation, ops.RemoveField):
            is_removed = True

    if is_removed or gets_default:
        # The sync triggers would mistake the default for a value that a release has
        # written.
        return "it is removed or gets a db_default in the same rollout"
    if _is_name_passed_on(renamed, operations):
        return "it is renamed twice, or another column gets its name"

    backend = rollout.schema.backend
    if alterations and not backend.has_before_triggers:
        return "it is altered, too"
    if field.null and _ends_not_null(renamed.name, alterations):
        return "it is altered, too"
    return None


def _ends_not_null(name: str, alterations: Sequence[ops.AlterField]) -> bool:
    """Return whether the last alteration of a field declares it NOT NULL."""
    for alteration in reversed(alterations):
        if alteration.name == name:
            return not alteration.field.null
    return False


def _is_name_passed_on(renamed: Renamed, operations: Iterable[Operation]) -> bool:
    """Return whether one of a column's names is both an old name and a new name."""
    old_names = set()
    new_names = set()
    for operation in operations:
        if isinstance(operation, ops.RenameField):
            old_names.add(operation.old_name)
            new_names.add(operation.new_name)
    passed_on = old_names & new_names
    return not passed_on.isdisjoint(renamed.names)


def _find_obstacle_in_table(
    rollout: PlannedRollout, renamed: Renamed, field: Field
) -> str | None:
    """Return why the table, as the catalog has it, rules out a shadow column."""
    schema = rollout.schema
    backend = schema.backend
    table_name = field.model._meta.db_table
    column_name = get_model_column(field.model, field.name)
    table = backend.read_table(table_name)

    column = table.columns.get(column_name)
    model_state = schema.state.models[renamed.model]
    actual_field = model_state.fields[renamed.name]
    has_temporary_default = get_purpose(actual_field) is not None
    has_default = column and column.default not in {None, "NULL"}
    if has_default and not has_temporary_default:
        return "it has a DEFAULT"

    if renamed not in schema.shadows:
        reason = backend.find_obstacle_to_shadow_column(table_name, column_name)
        if reason:
            return f"the table can't get a shadow column, as {reason}"

    if not backend.can_rename_checked_column:
        operations = rollout.get_operations(renamed.model)
        check = _find_unchanged_check(table, column_name, operations)
        if check is not None:
            return f"MySQL requires that the constraint {check} is removed first"
    return None


def _find_unchanged_check(
    table: Table, column: str, operations: Iterable[Operation]
) -> str | None:
    """Return the name of a column's CHECK constraint that no operation mentions."""
    mentioned_names = set()
    for operation in operations:
        # AddConstraint has a constraint, while RemoveConstraint has only its name.
        subject = getattr(operation, "constraint", operation)
        mentioned_names.add(getattr(subject, "name", ""))
    for name, constraint in table.constraints.items():
        if name in mentioned_names:
            continue
        if constraint["check"] and column in constraint["columns"]:
            return name
    return None


def get_conversion(
    connection: BaseDatabaseWrapper, renamed: Renamed, state: ProjectState
) -> Conversion:
    """Return the conversion that keeps a field and its shadow field equal."""
    return Conversion(
        connection=connection,
        model=state.apps.get_model(*renamed.model),
        forwards={renamed.shadow_name: F(renamed.name)},
        backwards={renamed.name: F(renamed.shadow_name)},
    )


def get_shadow_indexes(
    options: "Options[Model]", shadow_names: Mapping[str, str]
) -> Iterator[Index]:
    """Yield the indexes that a release needs to find and upsert rows by shadow columns.

    ``options`` is the model's ``_meta``. ``shadow_names`` maps the name of each renamed
    field to the name of its shadow field.
    """
    fields = [get_field(options.model, name) for name in shadow_names]
    for index in _get_indexes(options, fields):
        moved = move_index(index, shadow_names)
        if moved.fields == index.fields:
            continue
        class_name = type(index).__name__
        identity = [options.db_table, class_name, *moved.fields]
        digest = names_digest(*identity, length=12)
        moved.name = f"{SHADOW_INDEX_PREFIX}{digest}"
        yield moved


def _get_indexes(options: "Options[Model]", fields: Sequence[Field]) -> Iterator[Index]:
    """Yield the indexes that a model's ``Meta`` and these fields declare or imply."""
    yield from options.indexes
    for names in options.unique_together:
        yield UniqueIndex(fields=names)
    for field in fields:
        if field.unique:
            yield UniqueIndex(fields=[field.name])
    for constraint in options.total_unique_constraints:
        if not constraint.deferrable:
            yield UniqueIndex(fields=constraint.fields)
    for field in fields:
        is_indexed = field.db_index  # type: ignore[attr-defined]  # Not in the stubs.
        if is_indexed and not field.unique:
            yield Index(fields=[field.name])


class UniqueIndex(Index):
    """A unique index without a constraint."""

    def create_sql(
        self,
        model: type[Model],
        schema_editor: BaseDatabaseSchemaEditor,
        using: str = "",
        **options: Any,
    ) -> Statement:
        """Return the statement that creates the index."""
        sql = schema_editor.sql_create_index.replace("CREATE ", "CREATE UNIQUE ", 1)
        return super().create_sql(model, schema_editor, using, sql=sql, **options)


class ExchangeNames(ops.RenameField):
    """Renames a field by exchanging its name with that of its shadow field."""

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Exchange the names of both fields."""
        model = (app_label, self.model_name_lower)
        rename = partial(state.rename_field, *model)
        rename(self.new_name, _SPARE_NAME)
        rename(self.old_name, self.new_name)
        rename(_SPARE_NAME, self.old_name)
        move_indexes(state, model, self.old_name, self.new_name)

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        """Exchange the names of both columns."""
        connection = schema_editor.connection
        model = from_state.apps.get_model(app_label, self.model_name)
        column = get_model_column(model, self.old_name)
        shadow_column = get_model_column(model, self.new_name)
        if not self.allow_migrate_model(connection.alias, model):
            return
        quote = schema_editor.quote_name
        backend = get_backend(connection)
        statements = backend.get_exchange_sql(
            schema_editor,
            table=quote(model._meta.db_table),
            column=quote(column),
            other=quote(shadow_column),
        )
        for statement in statements:
            schema_editor.execute(statement, None)

    def database_backwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        """Exchange the names again."""
        reverse = ExchangeNames(
            model_name=self.model_name, old_name=self.new_name, new_name=self.old_name
        )
        reverse.database_forwards(app_label, schema_editor, from_state, to_state)


class RemoveShadowField(ops.RemoveField):
    """Drops a shadow column with its sync triggers and its indexes.

    This is a single operation, so that no interruption can leave a stale shadow column.
    """

    def __init__(self, renamed: Renamed) -> None:
        _, model_name = renamed.model
        super().__init__(model_name, renamed.shadow_name)
        self.renamed = renamed

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        """Drop the sync triggers, the indexes and the column."""
        conversion = get_conversion(schema_editor.connection, self.renamed, from_state)
        backend = conversion.backend
        trigger_name = conversion.find_trigger_name()
        for statement in backend.get_drop_triggers_sql(trigger_name):
            schema_editor.execute(statement, None)

        table = conversion.table
        for name in backend.read_table(table).constraints:
            if name.startswith(SHADOW_INDEX_PREFIX):
                statement = schema_editor.sql_delete_index % {
                    "name": backend.quote(name),
                    "table": backend.quote(table),
                }
                schema_editor.execute(statement, None)
        super().database_forwards(app_label, schema_editor, from_state, to_state)
