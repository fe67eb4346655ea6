"""Strategies for ``AddConstraint``, ``RemoveConstraint`` and ``AlterUniqueTogether``.

During a rollout, the database only enforces the constraints that both releases declare,
plus any that ``migrate/planning/replaced_constraints.py`` decides to keep.
"""

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation

from syzygy.analysis.restrictions import UniqueSets, get_unique_sets
from syzygy.migrate.transitional.elements import (
    ElementKey,
    Elements,
    constraint_key,
    get_element,
    get_unique_together,
)
from syzygy.migrate.transitional.strategies.base import (
    RelaxContext,
    Strategy,
    StrategyContext,
)


class AddConstraintStrategy(Strategy):
    """Adds a constraint after the rollout, as Django does."""

    operation: ops.AddConstraint

    def abort(self, context: StrategyContext) -> list[Operation]:
        """Return the operation for Django to run backwards, dropping the constraint.

        If the constraint is already temporarily dropped, only change the state.
        """
        constraint = self.operation.constraint
        key = constraint_key(self.model, constraint.name)
        if key in context.dropped:
            return [_in_state_only(self.operation)]
        return [self.operation]


class RemoveConstraintStrategy(Strategy):
    """Drops a constraint before the rollout, even if its migration is postponed."""

    operation: ops.RemoveConstraint

    def relax(self, context: RelaxContext) -> Elements:
        """Mark the constraint as temporarily dropped by mapping its key to ``None``."""
        key = constraint_key(self.model, self.operation.name)
        return {key: None}

    def contract(self, context: StrategyContext) -> list[Operation]:
        """Drop the constraint, unless a temporary change has already dropped it."""
        key = constraint_key(self.model, self.operation.name)
        if get_element(context.declared, key) is None:
            return [self.operation]
        is_already_dropped = get_element(context.actual, key) is None
        if is_already_dropped:
            return [_in_state_only(self.operation)]
        return [self.operation]

    def abort(self, context: StrategyContext) -> list[Operation]:
        """Return the operation for Django to run backwards, re-adding the constraint.

        If the constraint is temporarily dropped, only change the state, as
        :meth:`contract` does. The database then gets the constraint back at the very
        end of the rollback, provided that no rows violate it.
        """
        return self.contract(context)


class AlterUniqueTogetherStrategy(Strategy):
    """Drops ``unique_together`` items before the rollout and adds new ones after."""

    operation: ops.AlterUniqueTogether

    def relax(self, context: RelaxContext) -> Elements:
        """Mark the ``unique_together`` items that the operation removes as dropped.

        A dropped item maps to ``None``. An existing item that the operation still lists
        is kept, even if an earlier postponed operation removes it.
        """
        kept = self.operation.option_value or ()
        elements: Elements = {}
        for names in get_unique_together(context.models, self.model):
            key = ElementKey(*self.model, names)
            if names in kept:
                elements[key] = names
            else:
                elements[key] = None
        return elements

    def contract(self, context: StrategyContext) -> list[Operation]:
        """Return the operation, minus any temporarily dropped ``unique_together``."""
        declared = get_unique_together(context.declared, self.model)
        actual = get_unique_together(context.actual, self.model)
        dropped = declared - actual
        return [self._without(dropped)]

    def abort(self, context: StrategyContext) -> list[Operation]:
        """Return the operation for Django to run backwards.

        Leave out any ``unique_together`` items that are temporarily dropped.
        """
        dropped = set()
        for key in context.dropped:
            if key.model == self.model and isinstance(key.name, tuple):
                dropped.add(key.name)
        return [self._without(dropped)]

    def _without(self, dropped: UniqueSets) -> Operation:
        """Return the operation without the given ``unique_together`` items."""
        operation = self.operation
        declared = get_unique_sets(operation.option_value)
        if declared.isdisjoint(dropped):
            return operation
        remaining = declared - dropped
        return ops.AlterUniqueTogether(operation.name, remaining)


def _in_state_only(operation: Operation) -> Operation:
    return ops.SeparateDatabaseAndState(state_operations=[operation])
