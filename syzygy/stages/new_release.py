"""How the operations of a rollout make the new release differ from the old release."""

import dataclasses
from collections.abc import Hashable, Iterable
from typing import NamedTuple, TypeAlias

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import BaseConstraint, UniqueConstraint

from syzygy.stages.description import Description, FieldOrModel, Rename
from syzygy.stages.fields import (
    find_field,
    get_column,
    get_join_table,
    get_options,
    get_table,
    has_column,
    has_table,
)
from syzygy.stages.old_release import OldRelease
from syzygy.stages.restrictions import RestrictionLog, UniqueSets, get_unique_sets
from syzygy.utils.states import ModelKey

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
    # The name of each of the removed fields, by its model and its column.
    removed_columns: dict[tuple[ModelKey, str], str] = dataclasses.field(
        default_factory=dict
    )
    # The fields of the old release that are renamed, by their new names.
    renamed: set[FieldKey] = dataclasses.field(default_factory=set)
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

    def add(self, description: Description, state: ProjectState) -> None:
        """Record an operation. ``state`` is the state before it."""
        if description.added:
            self._add(description.added)
        elif description.dropped:
            self._drop(description.dropped, state)
        elif description.renamed:
            self._rename(description.renamed, state)
        model = description.model
        if model is not None:
            self.restrictions.record(description, model, state)
            self._record_constraints(description.operation, model, state)
        for nested in _get_nested_operations(description):
            self.add(nested, state)

    def forget_removed_constraints(self, state: ProjectState) -> None:
        """Stop assuming that the old release obeys the constraints removed so far.

        Call this with the state after each migration that may be postponed. If that
        migration is still pending from an earlier rollout, the old release has it, and
        a temporary change has dropped the constraints.
        """
        self.removed_constraints.clear()
        self.old_release.forget_removed_constraints(state)

    def _add(self, added: FieldOrModel) -> None:
        if added.name:
            self.fields.add((*added.model, added.name))
        else:
            self.models.add(added.model)

    def _drop(self, dropped: FieldOrModel, state: ProjectState) -> None:
        model, name = dropped
        if name:
            self._remove_field(name, model, state)
        elif has_table(get_options(model, state.models)):
            self.tables.add(get_table(model, state.models))

    def _rename(self, rename: Rename, state: ProjectState) -> None:
        model, name = rename.old
        if not name:
            if model in self.models:
                self._add(rename.new)
            return
        old_key = (*model, name)
        if old_key in self.fields:
            self._add(rename.new)
            return
        self.renamed.add((*model, rename.new.name))
        field = find_field(state, *old_key)
        keeps_column = field is not None and field.db_column
        if not keeps_column:
            self.removed.add(old_key)
        # Django removes a field's constraints before the rename, and adds them again.
        for key in list(self.removed_constraints):
            names = key.definition
            if key.model == model and isinstance(names, frozenset) and name in names:
                new_names = (names - {name}) | {rename.new.name}
                self.removed_constraints.add(ConstraintKey(model, new_names))

    def _record_constraints(
        self, operation: Operation, model: ModelKey, state: ProjectState
    ) -> None:
        """Record the constraints that an operation adds or removes."""
        if isinstance(operation, ops.AlterUniqueTogether):
            self._alter_unique_together(operation, model, state)
        elif isinstance(operation, ops.AddConstraint):
            definition = get_definition(operation.constraint)
            self._add_definition(model, definition)
        elif isinstance(operation, ops.RemoveConstraint):
            self._remove_constraint(operation.name, model, state)

    def _remove_field(self, name: str, model: ModelKey, state: ProjectState) -> None:
        key = (*model, name)
        if key in self.fields:
            return
        self.removed.add(key)
        field = find_field(state, *key)
        if field is None:
            return
        if has_column(field):
            self.removed_columns[model, get_column(name, field)] = name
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


def _get_nested_operations(description: Description) -> Iterable[Description]:
    """Return the nested operations that tell how the releases differ."""
    if not description.is_separate:
        return description.state_operations
    # The old release still uses the table of a model that is only deleted from the
    # state.
    deletions = [
        nested
        for nested in description.state_operations
        if isinstance(nested.operation, ops.DeleteModel)
    ]
    return [*description.database_operations, *deletions]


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
