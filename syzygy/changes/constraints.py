"""Changes to constraints. The transitional schema has a constraint if both releases declare it."""

from collections.abc import Set
from typing import Any

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation

from syzygy.changes.base import Change, Context, Relaxation
from syzygy.stages.restrictions import get_unique_sets
from syzygy.transitional.parts import Parts, get_part, get_together


class AddConstraintChange(Change):
    """Adds a constraint after the rollout, as Django does."""

    operation: ops.AddConstraint

    def abort(self, context: Context) -> list[Operation]:
        """Drop the constraint, unless a temporary change has already dropped it."""
        if (*self.model, (self.operation.constraint.name,)) in context.dropped:
            return [_in_state_only(self.operation)]
        return [self.operation]


class RemoveConstraintChange(Change):
    """Drops a constraint before the rollout, even if its migration is postponed."""

    operation: ops.RemoveConstraint

    def relax(self, relaxation: Relaxation) -> Parts:
        """Drop the constraint."""
        return {(*self.model, (self.operation.name,)): None}

    def contract(self, context: Context) -> list[Operation]:
        """Drop the constraint, unless a temporary change has already dropped it."""
        key = (*self.model, (self.operation.name,))
        if get_part(context.declared, key) and not get_part(context.actual, key):
            return [_in_state_only(self.operation)]
        return [self.operation]

    def abort(self, context: Context) -> list[Operation]:
        """Don't restore a dropped constraint yet. It is restored last, if no row violates it."""
        return self.contract(context)


class AlterUniqueTogetherChange(Change):
    """Drops the removed sets of fields before the rollout, and adds the new ones after it."""

    operation: ops.AlterUniqueTogether

    def relax(self, relaxation: Relaxation) -> Parts:
        """Drop the sets of fields that the operation removes.

        A declared set that the operation lists is kept, even if an earlier operation
        removed it.
        """
        kept = self.operation.option_value or ()
        return {
            (*self.model, names): names if names in kept else None
            for names in get_together(relaxation.models, self.model)
        }

    def contract(self, context: Context) -> list[Operation]:
        """Alter the sets, except for those that a temporary change has dropped."""
        declared = get_together(context.declared, self.model)
        return [self._without(declared - get_together(context.actual, self.model))]

    def abort(self, context: Context) -> list[Operation]:
        """Revert the operation, except for the sets that a temporary change has dropped."""
        dropped = {
            name
            for app_label, model_name, name in context.dropped
            if (app_label, model_name) == self.model
        }
        return [self._without(dropped)]

    def _without(self, dropped: Set[Any]) -> Operation:
        declared = get_unique_sets(self.operation.option_value)
        if declared.isdisjoint(dropped):
            return self.operation
        return ops.AlterUniqueTogether(self.operation.name, declared - dropped)


def _in_state_only(operation: Operation) -> Operation:
    return ops.SeparateDatabaseAndState(state_operations=[operation])
