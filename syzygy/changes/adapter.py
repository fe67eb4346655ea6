"""Fits the operations of a migration to the transitional schema."""

from collections.abc import Sequence
from copy import copy
from dataclasses import replace

from django.db.migrations import Migration, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation

from syzygy.changes import get_change
from syzygy.changes.base import Context
from syzygy.constants import Stage
from syzygy.stages.rules import model_key
from syzygy.transitional.differences import Differences, find_differences
from syzygy.transitional.parts import copy_models


class Adapter:
    """Adapts one migration that is about to be applied or reverted.

    ``context`` has the states before the migration. After :meth:`adapt`,
    ``destroys_data`` tells whether the migration does.
    """

    def __init__(self, context: Context, *, is_backward: bool) -> None:
        declared, actual = copy_models(context.declared), copy_models(context.actual)
        self.context = replace(context, declared=declared, actual=actual)
        self.is_backward = is_backward
        self.destroys_data = False
        self._database_only: Differences = {}

    @property
    def differences(self) -> Differences:
        """How the database differs from the models after the operations adapted so far."""
        in_state = find_differences(self.context.declared, self.context.actual)
        return {**self._database_only, **in_state}

    def adapt(self, migration: Migration) -> Migration:
        """Return a copy of the migration, with operations that fit the database."""
        adapted = copy(migration)
        adapted.operations = self.adapt_operations(
            migration.operations, migration.app_label
        )
        return adapted

    def adapt_operations(
        self, operations: Sequence[Operation], app_label: str
    ) -> list[Operation]:
        """Return the operations that take the place of these, and move the states past them."""
        adapted = []
        for position, operation in enumerate(operations):
            context = replace(self.context, following=operations[position + 1 :])
            replacements = self._adapt(operation, app_label, context)
            operation.state_forwards(app_label, context.declared)
            for replacement in replacements:
                replacement.state_forwards(app_label, context.actual)
            adapted += replacements
        return adapted

    def _adapt(
        self, operation: Operation, app_label: str, context: Context
    ) -> list[Operation]:
        if isinstance(operation, SeparateDatabaseAndState):
            return [self._adapt_separate(operation, app_label)]
        change = get_change(operation, app_label)
        if change.destroys_data(context, is_backward=self.is_backward):
            self.destroys_data = True
        model = model_key(operation, app_label)
        if model is not None and model not in context.actual.models:
            return [operation]
        if self.is_backward:
            return change.abort(context)
        if context.stage is Stage.PRE_DEPLOY:
            return change.expand(context)
        return change.contract(context)

    def _adapt_separate(
        self, operation: SeparateDatabaseAndState, app_label: str
    ) -> Operation:
        if not operation.database_operations:
            return operation
        # As in Django, the database operations have a state of their own.
        inner = Adapter(self.context, is_backward=self.is_backward)
        before = inner.differences
        adapted = copy(operation)
        adapted.database_operations = inner.adapt_operations(
            operation.database_operations, app_label
        )
        for key, difference in inner.differences.items():
            if key not in before:
                self._database_only[key] = difference
        self.destroys_data = self.destroys_data or inner.destroys_data
        return adapted
