"""Fits the operations of a migration to the transitional schema.

Django computes the SQL of an operation from the difference between two states. During a rollout
the database is less strict than the models declare, so an unchanged operation would also undo what
the transitional schema provides, or drop a constraint that is already gone. The adapted operation
changes what the original changes, and leaves the rest of the column as it is.

Only copies are changed, never a loaded migration or operation.
"""

import re
from collections.abc import Iterable, Sequence
from copy import copy
from functools import partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import NOT_PROVIDED

from syzygy.constants import Stage
from syzygy.journal import Kind
from syzygy.schema import batches
from syzygy.schema.conversions import ConvertFields, EndBackwards
from syzygy.schema.defaults import (
    NULL,
    Purpose,
    get_purpose,
    has_own_values,
    is_null_default,
    with_default,
)
from syzygy.schema.differences import Differences, find_differences
from syzygy.schema.names import exchange_names
from syzygy.schema.transitional import Parts, get_part, get_together, keep_relaxations
from syzygy.stages.fields import ModelKey, change, find_common, find_field, get_column
from syzygy.stages.ordering import find_code, flatten
from syzygy.stages.restrictions import get_unique_sets
from syzygy.stages.rules import model_key

_NAME = r"""["`]?(\w+)["`]?"""
_ALTER_TABLE = re.compile(
    rf"ALTER\s+TABLE\s+(?:IF\s+EXISTS\s+)?(?:ONLY\s+)?(?:\S+\.)?{_NAME}([^;]*)", re.IGNORECASE
)
_ALTER_DEFAULT = re.compile(
    rf"ALTER\s+(?:COLUMN\s+)?{_NAME}\s+(?:SET|DROP)\s+DEFAULT", re.IGNORECASE
)


def copy_models(state: ProjectState) -> ProjectState:
    """Return a copy of a state without its rendered models, which operations change quickly."""
    models = {key: model.clone() for key, model in state.models.items()}
    return ProjectState(models, real_apps=state.real_apps)


class Adapter:
    """Adapts one migration that is about to be applied or reverted.

    ``declared`` is the state before the migration as the files have it, and ``actual`` the same
    state as the database has it. ``conversions`` are those that have yet to end, each with the
    label of its app.
    """

    def __init__(
        self,
        connection: BaseDatabaseWrapper,
        stage: Stage,
        declared: ProjectState,
        actual: ProjectState,
        conversions: Sequence[tuple[str, ConvertFields]],
    ) -> None:
        self.connection = connection
        self.stage = stage
        self.declared = copy_models(declared)
        self.actual = copy_models(actual)
        self.conversions = conversions
        self._database_only: Differences = {}

    @property
    def differences(self) -> Differences:
        """How the database differs from the models after the operations adapted so far."""
        return {**self._database_only, **find_differences(self.declared, self.actual)}

    def adapt(self, migration: Migration) -> Migration:
        """Return a copy of the migration, with operations that suit the database."""
        adapted = copy(migration)
        adapted.operations = self._adapt_all(migration.operations, migration.app_label)
        return adapted

    def _adapt_all(self, operations: Sequence[Operation], app_label: str) -> list[Operation]:
        adapted = []
        for position, operation in enumerate(operations):
            steps = self._adapt(operation, app_label, operations[position + 1 :])
            operation.state_forwards(app_label, self.declared)
            for step in steps:
                step.state_forwards(app_label, self.actual)
            adapted += steps
        return adapted

    def _adapt(  # noqa: C901, PLR0911 - one case for each kind of operation
        self, operation: Operation, app_label: str, following: Sequence[Operation]
    ) -> list[Operation]:
        """Return the operations that take the place of one."""
        if isinstance(operation, ops.SeparateDatabaseAndState):
            return [self._adapt_separate(operation, app_label)]
        if isinstance(operation, ConvertFields):
            return [self._convert_fields(operation, app_label)]
        if isinstance(operation, ops.RunSQL):
            return [*self._give_up_defaults(operation, app_label), operation]
        model = model_key(operation, app_label)
        if model is None or model not in self.actual.models:
            return [operation]
        if isinstance(operation, ops.AddField):
            return self._add_field(operation, model, following)
        if isinstance(operation, ops.AlterField):
            return self._alter_field(operation, model)
        if isinstance(operation, ops.RenameField):
            return [exchange_names(operation, self.actual.models[model].fields)]
        if isinstance(operation, ops.AlterUniqueTogether):
            dropped = get_together(self.declared, model) - get_together(self.actual, model)
            return [_without_unique_sets(operation, dropped)]
        if isinstance(operation, ops.RemoveConstraint):
            key = (*model, (operation.name,))
            if get_part(self.declared, key) and not get_part(self.actual, key):
                return [ops.SeparateDatabaseAndState(state_operations=[operation])]
        return [operation]

    def _give_up_defaults(self, operation: ops.RunSQL, app_label: str) -> list[Operation]:
        """Forget the temporary defaults that SQL replaces, so that its own ones aren't dropped.

        The catalog can't tell: the SQL usually sets the very value that the column has already.
        """
        sql = operation.sql if isinstance(operation.sql, (list, tuple)) else [operation.sql]
        text = ";".join(each if isinstance(each, str) else each[0] for each in sql)
        columns = {
            (table.lower(), column.lower())
            for table, actions in _ALTER_TABLE.findall(text)
            for column in _ALTER_DEFAULT.findall(actions)
        }
        forgotten: list[Operation] = []
        for key, difference in find_differences(self.declared, self.actual).items():
            is_named = (key.table.lower(), key.column.lower()) in columns
            if is_named and key.kind is Kind.TEMPORARY_DEFAULT and difference.model[0] == app_label:
                for name, field in self.actual.models[difference.model].fields.items():
                    if get_column(name, field) == key.column:
                        plain = change(field, db_default=NOT_PROVIDED)
                        forgotten.append(ops.AlterField(difference.model[1], name, plain))
        return [ops.SeparateDatabaseAndState(state_operations=forgotten)] if forgotten else []

    def _adapt_separate(self, operation: ops.SeparateDatabaseAndState, app_label: str) -> Operation:
        if not operation.database_operations:
            return operation
        # As in Django, the database operations have a state of their own.
        inner = copy(self)
        inner.declared = copy_models(self.declared)
        inner.actual = copy_models(self.actual)
        before = inner.differences
        adapted = copy(operation)
        adapted.database_operations = inner._adapt_all(operation.database_operations, app_label)
        for key, difference in inner.differences.items():
            if key not in before:
                self._database_only[key] = difference
        return adapted

    def _convert_fields(self, operation: ConvertFields, app_label: str) -> Operation:
        conversion = copy(operation)
        # Until the executor has verified it, it may fill rows that later statements depend on.
        conversion.is_plain = False
        model = app_label, operation.model_name_lower
        fields = {name: find_field(self.declared, *model, name) for name in operation.forwards}
        conversion.required = [name for name, field in fields.items() if field and not field.null]
        return conversion

    def _add_field(
        self, operation: ops.AddField, model: ModelKey, following: Sequence[Operation]
    ) -> list[Operation]:
        """Add a column that the old release can omit, or that a conversion fills."""
        field = operation.field
        if conversion := self._find_conversion(operation, model):
            return self._add_converted_field(operation, conversion)
        if has_own_values(field):
            empty = change(field, null=True, default=NOT_PROVIDED)
            optional = with_default(field, self.connection)
            steps: list[Operation] = [
                _with_field(operation, empty),
                ops.AlterField(operation.model_name, operation.name, optional),
            ]
            # Otherwise the executor fills the column afterwards, in short transactions.
            if any(find_code(each, model[0]) for each in flatten(following)):
                steps.append(ops.RunPython(partial(_fill_own_values, model, operation)))
            return steps
        if self.stage is Stage.PRE_DEPLOY and not self._is_added_as_null(field):
            return [_with_field(operation, with_default(field, self.connection))]
        return [operation]

    def _is_added_as_null(self, field: Any) -> bool:
        """Return whether Django ignores a field's default for the existing rows.

        On MySQL it does so for nullable text and JSON fields, unless the default is empty.
        """
        if not field.null or field.is_relation:
            return False
        editor: Any = self.connection.SchemaEditorClass(self.connection)
        return bool(editor.skip_default_on_alter(field) and not editor.skip_default(field))

    def _find_conversion(self, operation: ops.AddField, model: ModelKey) -> ConvertFields | None:
        for app_label, conversion in self.conversions:
            is_same_model = (app_label, conversion.model_name_lower) == model
            if is_same_model and operation.name in conversion.forwards:
                return conversion
        return None

    def _add_converted_field(
        self, operation: ops.AddField, conversion: ConvertFields
    ) -> list[Operation]:
        # NULL tells the sync triggers that a release hasn't written the column.
        field = change(operation.field, db_default=NOT_PROVIDED)
        field = with_default(field, self.connection, empty=NULL)
        end = EndBackwards(conversion.model_name, conversion.forwards, conversion.backwards)
        return [_with_field(operation, field), end]

    def _alter_field(self, operation: ops.AlterField, model: ModelKey) -> list[Operation]:
        """Alter a column, and keep what the transitional schema has added to it."""
        declared = find_field(self.declared, *model, operation.name)
        actual = find_field(self.actual, *model, operation.name)
        if declared is None or actual is None:
            return [operation]
        field = keep_relaxations(declared, actual, operation.field)
        fills_nulls = actual.null and not field.null
        has_temporary_default = actual.has_db_default() and not declared.has_db_default()
        keeps_default = (
            has_temporary_default
            and not field.has_db_default()
            and find_common(actual, field) is not None
            and (field.null or not is_null_default(actual))
        )
        if keeps_default and not fills_nulls:
            return [_with_field(operation, change(field, db_default=actual.db_default))]
        if self.stage is Stage.PRE_DEPLOY and (fills_nulls or actual.has_db_default()):
            # The old release omits the column. This default is also the one for existing NULLs.
            field = with_default(field, self.connection, get_purpose(actual) or Purpose.NEW)
        steps = [_with_field(operation, field)]
        if keeps_default and not field.has_db_default():
            # In a step of its own, or Django would replace the NULLs with the temporary default.
            steps.append(_with_field(operation, change(field, db_default=actual.db_default)))
        return steps


class BackwardAdapter(Adapter):
    """Adapts a migration that is about to be reverted.

    ``dropped`` has the keys of constraints that the migration leaves in the models, but that the
    transitional schema lacks.
    """

    dropped: Iterable[Any] = ()

    def _adapt(
        self, operation: Operation, app_label: str, following: Sequence[Operation]
    ) -> list[Operation]:
        model = model_key(operation, app_label)
        dropped = {key[2] for key in self.dropped if key[:2] == model}
        if isinstance(operation, ops.AddConstraint) and (operation.constraint.name,) in dropped:
            return [ops.SeparateDatabaseAndState(state_operations=[operation])]
        if isinstance(operation, ops.AlterUniqueTogether):
            return [_without_unique_sets(operation, dropped)]
        if isinstance(operation, ops.RunSQL):
            return [operation]
        return super()._adapt(operation, app_label, following)

    def _add_field(
        self, operation: ops.AddField, model: ModelKey, following: Sequence[Operation]
    ) -> list[Operation]:
        if conversion := self._find_conversion(operation, model):
            return self._add_converted_field(operation, conversion)
        return [operation]

    def _alter_field(self, operation: ops.AlterField, model: ModelKey) -> list[Operation]:
        return [operation]

    def _convert_fields(self, operation: ConvertFields, app_label: str) -> Operation:
        conversion = copy(operation)
        # Before a rollback the executor fills the rows afterwards, in short transactions.
        conversion.is_pre_deploy = conversion.is_plain = self.stage is Stage.PRE_DEPLOY
        return conversion


def find_early_defaults(migration: Migration, actual: ProjectState) -> Parts:
    """Return the nullable columns that an adapted migration makes required, with their defaults.

    A large table gets the NOT NULL check before the migration's transaction. From then on an
    INSERT that omits the column needs the default.
    """
    parts: Parts = {}
    for operation in migration.operations:
        if isinstance(operation, ops.AlterField):
            key = migration.app_label, operation.model_name_lower, operation.name
            old, new = find_field(actual, *key), operation.field
            becomes_required = old is not None and old.null and not new.null
            if becomes_required and new.has_db_default() and not old.has_db_default():
                parts[key] = change(old, db_default=new.db_default)
    return parts


def with_historical_models(migration: Migration, state: ProjectState) -> Migration:
    """Return a copy of a migration whose ``RunPython`` operations get the models of this state.

    ``state`` is the one that the migration follows in Django's order. With the state of the
    database, code would see temporary defaults, and would cascade a deletion along a foreign key
    whose removal is only postponed.
    """
    state = copy_models(state)
    adapted = copy(migration)
    adapted.operations = []
    for operation in migration.operations:
        adapted.operations.append(_with_models(operation, migration.app_label, state))
        operation.state_forwards(migration.app_label, state)
    return adapted


def _with_models(operation: Operation, app_label: str, state: ProjectState) -> Operation:
    if isinstance(operation, ops.SeparateDatabaseAndState):
        inner = Migration("database_operations", app_label)
        inner.operations = operation.database_operations
        operation = copy(operation)
        operation.database_operations = with_historical_models(inner, state).operations
    elif isinstance(operation, ops.RunPython) and operation.code is not ops.RunPython.noop:
        code, historical = operation.code, copy_models(state)
        operation = copy(operation)
        operation.code = lambda apps, schema_editor: code(historical.apps, schema_editor)
    return operation


def _with_field(operation: ops.AddField | ops.AlterField, field: Any) -> Operation:
    adapted = copy(operation)
    adapted.field = field
    return adapted


def _without_unique_sets(operation: ops.AlterUniqueTogether, dropped: set[Any]) -> Operation:
    declared = get_unique_sets(operation.option_value)
    if declared.isdisjoint(dropped):
        return operation
    return ops.AlterUniqueTogether(operation.name, declared - dropped)


def _fill_own_values(model: ModelKey, addition: ops.AddField, apps: Any, editor: Any) -> None:
    batches.fill_defaults(editor.connection, apps.get_model(*model), addition.name, addition.field)
