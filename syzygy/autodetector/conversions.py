"""Write a ``ConvertFields`` for a field that gets another type and another column."""

from inspect import signature

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.models import IndexOperation
from django.db.migrations.state import ProjectState
from django.db.models import Field, TextField
from django.db.models.functions import Cast

from syzygy import operations
from syzygy.analysis.column_types import can_compute, get_kind, has_same_type
from syzygy.analysis.fields import find_field, get_column
from syzygy.analysis.states import ModelKey, model_key
from syzygy.analysis.table_changes import is_referenced
from syzygy.exceptions import Refused


def add_conversions(migration: Migration, state: ProjectState) -> list[Operation]:
    """Return the operations, with conversions for fields that change type and column.

    Raises :class:`Refused` if an index, a constraint or a foreign key still refers to
    such a field: Django wouldn't recreate it for the new column.
    """
    rewritten: list[Operation] = []
    for operation in migration.operations:
        if isinstance(operation, ops.AlterField):
            rewritten += _rewrite_alteration(operation, migration, state)
        else:
            rewritten.append(operation)
    return rewritten


def _rewrite_alteration(
    operation: ops.AlterField, migration: Migration, state: ProjectState
) -> list[Operation]:
    """Return a conversion if the operation needs one, and otherwise the operation."""
    app_label = migration.app_label
    name = operation.name
    model_name = operation.model_name_lower
    old_field = find_field(state, app_label, model_name, name)
    if old_field is None:
        return [operation]
    if not _needs_conversion(name, old_field, operation.field):
        return [operation]
    model = app_label, model_name
    states = state, _apply_constraint_changes(migration, model, state)
    if all(is_referenced(name, old_field, model, each) for each in states):
        raise Refused(
            f"{operation.describe()}: "
            "an index, a constraint or a foreign key refers to the field.\n"
            "Give the new field another name, and write a ConvertFields operation."
        )
    return _make_conversion(operation, old_field)


def _apply_constraint_changes(
    migration: Migration, model: ModelKey, state: ProjectState
) -> ProjectState:
    """Return a state in which a model has its final indexes and constraints."""
    changed = ProjectState({**state.models, model: state.models[model].clone()})
    for operation in migration.operations:
        is_relevant = isinstance(operation, IndexOperation | ops.AlterUniqueTogether)
        if is_relevant and model_key(operation, migration.app_label) == model:
            operation.state_forwards(migration.app_label, changed)
    return changed


def _needs_conversion(name: str, old: Field, new: Field) -> bool:
    if get_column(name, old) == get_column(name, new):
        return False
    if has_same_type(old, new):
        return False
    return can_compute(old, new)


def _make_conversion(operation: ops.AlterField, old_field: Field) -> list[Operation]:
    """Return the operations that move a field's values to its new column and type."""
    model_name = operation.model_name
    name = operation.name
    # The old column stays until after the rollout, as a field with a temporary name.
    old_name = f"{name}_before"
    pinned_field = old_field.clone()
    pinned_field.db_column = get_column(name, old_field)
    new_type = _get_cast_type(operation.field)
    old_type = _get_cast_type(old_field)
    conversion = operations.ConvertFields(
        model_name,
        forwards={name: Cast(old_name, new_type)},
        backwards={old_name: Cast(name, old_type)},
    )
    return [
        ops.AlterField(model_name, name, pinned_field),
        ops.RenameField(model_name, name, old_name),
        ops.AddField(model_name, name, operation.field, operation.preserve_default),
        conversion,
        ops.RemoveField(model_name, old_name),
    ]


def _get_cast_type(field: Field) -> Field:
    """Return a field of the same type, without the options that all fields have."""
    if get_kind(field) == "text":
        # On PostgreSQL, a cast to varchar(n) truncates longer values.
        return TextField()
    common_options = signature(Field).parameters
    _, _, _, options = field.deconstruct()
    type_options = {
        name: value for name, value in options.items() if name not in common_options
    }
    field_class = type(field)
    return field_class(**type_options)
