"""Restrictions that one migration of a rollout adds, and a later one lifts.

Neither release has such a restriction, so both may write rows that violate it. There is
no moment at which the operation that adds it can run safely.
:mod:`~syzygy.stages.schedule` skips the operation if it only adds a constraint, and
refuses the rollout otherwise.
"""

from collections import defaultdict
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeAlias

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import Field
from django.db.models.options import normalize_together

from syzygy.stages.fields import (
    ModelKey,
    can_hold,
    find_field,
    get_options,
    has_constraint,
)

# The entries of unique_together, each a tuple of field names.
UniqueSets: TypeAlias = set[tuple[str, ...]]


class Restriction(Enum):
    """A way in which a column accepts fewer writes than it did before."""

    NOT_NULL = auto()
    UNIQUE = auto()
    FOREIGN_KEY = auto()
    NO_DEFAULT = auto()
    SMALLER_TYPE = auto()


def find_restrictions(old: Field, new: Field) -> set[Restriction]:
    """Return the ways in which the column of the field ``new`` is stricter than that of ``old``."""
    restrictions = set()
    if old.null and not new.null:
        restrictions.add(Restriction.NOT_NULL)
    if new.unique and not old.unique:
        restrictions.add(Restriction.UNIQUE)
    if has_constraint(new) and not has_constraint(old):
        restrictions.add(Restriction.FOREIGN_KEY)
    if old.has_db_default() and not new.has_db_default():
        restrictions.add(Restriction.NO_DEFAULT)
    if not new.is_relation and not can_hold(new, old):
        restrictions.add(Restriction.SMALLER_TYPE)
    return restrictions


def get_unique_sets(unique_together: UniqueSets | None) -> UniqueSets:
    """Return the tuples of field names in a value of ``unique_together``, which may be ``None``."""
    return set(normalize_together(unique_together or ()))


@dataclass(frozen=True)
class Reversal:
    """The operation that lifts a restriction which an earlier operation has added.

    ``is_complete`` is true if it lifts all restrictions of the earlier operation.
    """

    operation: Operation
    is_complete: bool


class RestrictionLog:
    """Follows the operations of a rollout, in the order in which Django applies them.

    ``reversals`` maps each operation whose restriction the new release doesn't have to
    the :class:`Reversal` that lifts it.
    """

    def __init__(self) -> None:
        self.reversals: dict[Operation, Reversal] = {}
        # The operations that have added restrictions so far, and what each has added.
        self._fields: dict[
            tuple[ModelKey, str], dict[ops.AlterField, set[Restriction]]
        ] = defaultdict(dict)
        self._unique_sets: dict[ModelKey, dict[Operation, UniqueSets]] = defaultdict(
            dict
        )
        self._constraints: dict[tuple[ModelKey, str], Operation] = {}

    def record(
        self, operation: Operation, model: ModelKey, state: ProjectState
    ) -> None:
        """Record an operation on a model. ``state`` is the state before the operation."""
        if isinstance(operation, ops.AlterField):
            self._alter_field(operation, model, state)
        elif isinstance(operation, ops.RenameField):
            earlier = self._fields.pop((model, operation.old_name), {})
            self._fields[model, operation.new_name] = earlier
        elif isinstance(operation, ops.RemoveField):
            self._remove_field(operation, model)
        elif isinstance(operation, ops.DeleteModel):
            self._delete_model(operation, model)
        elif isinstance(operation, ops.AlterUniqueTogether):
            self._alter_unique_together(operation, model, state)
        elif isinstance(operation, ops.AddConstraint):
            self._constraints[model, operation.constraint.name] = operation
        elif isinstance(operation, ops.RemoveConstraint):
            addition = self._constraints.pop((model, operation.name), None)
            if addition:
                self.reversals[addition] = Reversal(operation, is_complete=True)

    def _alter_field(
        self, operation: ops.AlterField, model: ModelKey, state: ProjectState
    ) -> None:
        earlier_operations = self._fields[model, operation.name]
        for earlier, restrictions in earlier_operations.items():
            lifted = restrictions & find_restrictions(operation.field, earlier.field)
            if lifted:
                is_complete = lifted == restrictions
                self.reversals.setdefault(earlier, Reversal(operation, is_complete))
            else:
                # The new release has the restriction, even if another operation had
                # lifted it.
                self.reversals.pop(earlier, None)
        old_field = find_field(state, *model, operation.name)
        if old_field is not None:
            earlier_operations[operation] = find_restrictions(
                old_field, operation.field
            )

    def _remove_field(self, operation: ops.RemoveField, model: ModelKey) -> None:
        earlier_operations = self._fields.pop((model, operation.name), {})
        for earlier, restrictions in earlier_operations.items():
            # The new release omits the column, and its default fits into any type.
            if restrictions - {Restriction.SMALLER_TYPE}:
                self.reversals.setdefault(
                    earlier, Reversal(operation, is_complete=False)
                )

    def _delete_model(self, operation: ops.DeleteModel, model: ModelKey) -> None:
        # The new release doesn't write to the table, but it deletes rows that the table
        # refers to.
        field_names = [name for owner, name in self._fields if owner == model]
        for name in field_names:
            earlier_operations = self._fields.pop((model, name))
            for earlier, restrictions in earlier_operations.items():
                if Restriction.FOREIGN_KEY in restrictions:
                    self.reversals.setdefault(
                        earlier, Reversal(operation, is_complete=False)
                    )

    def _alter_unique_together(
        self, operation: ops.AlterUniqueTogether, model: ModelKey, state: ProjectState
    ) -> None:
        options = get_options(model, state.models)
        before = get_unique_sets(options.get("unique_together"))
        after = get_unique_sets(operation.option_value)
        removed = before - after
        for earlier, added in self._unique_sets[model].items():
            if added & removed:
                is_complete = added.isdisjoint(after)
                self.reversals.setdefault(earlier, Reversal(operation, is_complete))
        self._unique_sets[model][operation] = after - before
