"""How the operations of a rollout make the new release differ from the old release."""

import dataclasses
from collections.abc import Hashable, Iterable
from typing import NamedTuple, TypeAlias

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import BaseConstraint, UniqueConstraint

from syzygy.stages.fields import (
    find_field,
    get_join_table,
    get_options,
    get_table,
    has_table,
)
from syzygy.stages.old_release import OldRelease
from syzygy.stages.restrictions import RestrictionLog, UniqueSets, get_unique_sets
from syzygy.utils.states import ModelKey, model_key

# The app label, the model's name in lower case, and the field's name.
FieldKey: TypeAlias = tuple[str, str, str]


class ConstraintKey(NamedTuple):
    """Identifies a constraint, regardless of its name."""

    model: ModelKey
    definition: Hashable  # See get_definition().


@dataclasses.dataclass
class NewRelease:
    """How the operations recorded so far make the new release differ from the old."""

    # The models and fields that only the new release has.
    models: set[ModelKey] = dataclasses.field(default_factory=set)
    fields: set[FieldKey] = dataclasses.field(default_factory=set)
    # The fields of the old release that are removed, or whose columns are renamed.
    removed: set[FieldKey] = dataclasses.field(default_factory=set)
    # The tables and join tables that are dropped.
    tables: set[str] = dataclasses.field(default_factory=set)
    # The constraints of the old release that are removed, and the constraints that are
    # added.
    removed_constraints: set[ConstraintKey] = dataclasses.field(default_factory=set)
    added_constraints: set[ConstraintKey] = dataclasses.field(default_factory=set)
    # The restrictions that one operation adds, and a later operation lifts.
    restrictions: RestrictionLog = dataclasses.field(default_factory=RestrictionLog)
    # What is certain about the rows that the old release writes.
    old_release: OldRelease = dataclasses.field(default_factory=OldRelease)

    def add(self, operation: Operation, app_label: str, state: ProjectState) -> None:
        """Record an operation. ``state`` is the state before it."""
        model = model_key(operation, app_label)
        if isinstance(operation, ops.CreateModel):
            self.models.add((app_label, operation.name_lower))
        elif model is not None:
            self.restrictions.record(operation, model, state)
            self._record_on_model(operation, model, state)
        for nested_operation in _get_nested_operations(operation):
            self.add(nested_operation, app_label, state)

    def forget_removed_constraints(self, state: ProjectState) -> None:
        """Stop assuming that the old release obeys the constraints removed so far.

        Call this with the state after each migration that may be postponed. If that
        migration is still pending from an earlier rollout, the old release has it, and
        a temporary change has dropped the constraints.
        """
        self.removed_constraints.clear()
        self.old_release.forget_removed_constraints(state)

    def _record_on_model(
        self, operation: Operation, model: ModelKey, state: ProjectState
    ) -> None:
        """Record an operation on an existing model."""
        if isinstance(operation, ops.RenameModel):
            self._rename_model(operation, model)
        elif isinstance(operation, ops.DeleteModel):
            self._delete_model(model, state)
        elif isinstance(operation, ops.AddField):
            self.fields.add((*model, operation.name))
        elif isinstance(operation, ops.RenameField):
            self._rename_field(operation, model, state)
        elif isinstance(operation, ops.RemoveField):
            self._remove_field(operation.name, model, state)
        elif isinstance(operation, ops.AlterUniqueTogether):
            self._alter_unique_together(operation, model, state)
        elif isinstance(operation, ops.AddConstraint):
            definition = get_definition(operation.constraint)
            self._add_definition(model, definition)
        elif isinstance(operation, ops.RemoveConstraint):
            self._remove_constraint(operation.name, model, state)

    def _rename_model(self, operation: ops.RenameModel, model: ModelKey) -> None:
        if model in self.models:
            app_label, _ = model
            self.models.add((app_label, operation.new_name_lower))

    def _delete_model(self, model: ModelKey, state: ProjectState) -> None:
        options = get_options(model, state.models)
        if has_table(options):
            table = get_table(model, state.models)
            self.tables.add(table)

    def _rename_field(
        self, operation: ops.RenameField, model: ModelKey, state: ProjectState
    ) -> None:
        old_key = (*model, operation.old_name)
        new_key = (*model, operation.new_name)
        if old_key in self.fields:
            self.fields.add(new_key)
            return
        field = find_field(state, *old_key)
        keeps_column = field is not None and field.db_column
        if not keeps_column:
            self.removed.add(old_key)

    def _remove_field(self, name: str, model: ModelKey, state: ProjectState) -> None:
        key = (*model, name)
        if key in self.fields:
            return
        self.removed.add(key)
        field = find_field(state, *key)
        if field is None:
            return
        join_table = get_join_table(name, field, model, state.models)
        if join_table:
            self.tables.add(join_table)

    def _alter_unique_together(
        self, operation: ops.AlterUniqueTogether, model: ModelKey, state: ProjectState
    ) -> None:
        options = get_options(model, state.models)
        # The operation replaces the whole option.
        old_value = options.get("unique_together")
        for definition in get_unique_definitions(old_value):
            self._remove_definition(model, definition)
        for definition in get_unique_definitions(operation.option_value):
            self._add_definition(model, definition)

    def _remove_constraint(
        self, name: str, model: ModelKey, state: ProjectState
    ) -> None:
        options = get_options(model, state.models)
        for constraint in options.get("constraints", ()):
            if constraint.name == name:
                definition = get_definition(constraint)
                self._remove_definition(model, definition)

    def _add_definition(self, model: ModelKey, definition: Hashable) -> None:
        key = ConstraintKey(model, definition)
        self.added_constraints.add(key)

    def _remove_definition(self, model: ModelKey, definition: Hashable) -> None:
        key = ConstraintKey(model, definition)
        # The old release doesn't obey a constraint that this rollout has added.
        if key not in self.added_constraints:
            self.removed_constraints.add(key)


def _get_nested_operations(operation: Operation) -> Iterable[Operation]:
    """Return the nested operations that tell how the releases differ."""
    if not isinstance(operation, ops.SeparateDatabaseAndState):
        return getattr(operation, "state_operations", ())
    # The old release still uses the table of a model that is only deleted from the
    # state.
    deletions = [
        state_operation
        for state_operation in operation.state_operations
        if isinstance(state_operation, ops.DeleteModel)
    ]
    return [*operation.database_operations, *deletions]


def get_definition(constraint: BaseConstraint) -> Hashable:
    """Return a value that is equal for constraints that only differ in their names.

    For a plain unique constraint that is the set of its fields, as for
    ``unique_together``.
    """
    _, _, options = constraint.deconstruct()
    field_names = options.get("fields")
    has_only_fields = options.keys() <= {"name", "fields"}
    if isinstance(constraint, UniqueConstraint) and field_names and has_only_fields:
        return frozenset(field_names)
    arguments = []
    for name, value in options.items():
        if name != "name":
            arguments.append((name, repr(value)))
    return repr(sorted(arguments))


def get_unique_definitions(unique_together: UniqueSets | None) -> set[frozenset[str]]:
    """Return the entries of ``unique_together`` as unordered sets of field names."""
    return {frozenset(field_names) for field_names in get_unique_sets(unique_together)}
