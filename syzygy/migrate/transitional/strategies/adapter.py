"""Rewrite a migration's operations to account for the database's temporary changes."""

from collections.abc import Sequence
from copy import copy
from dataclasses import replace

from django.core.exceptions import ObjectDoesNotExist
from django.db import DatabaseError
from django.db.migrations import Migration, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation

from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.states import copy_models, model_key
from syzygy.constants import Stage
from syzygy.migrate.transitional.strategies import destroys_data, get_strategy
from syzygy.migrate.transitional.strategies.base import Strategy, StrategyContext
from syzygy.migrate.transitional.strategies.state_operations import follow_database
from syzygy.migrate.transitional.translation import (
    TemporaryChanges,
    find_temporary_changes,
)
from syzygy.utils.error_messages import EARLY_DEFAULT_NOTE
from syzygy.utils.provenance import only_runs_nested


class Adapter:
    """Rewrites a migration's operations to allow for the database's temporary changes.

    The migration is about to be applied or unapplied. ``context`` holds the states
    without the migration applied. The adapter works on its own copies of those states.

    After :meth:`adapt`, ``destructive_operations`` describes the operations that lose
    data. ``piece_counts`` gives the number of operations ("pieces") that replace each
    original one. Each database operation in a ``SeparateDatabaseAndState`` gets its own
    count.
    """

    def __init__(self, context: StrategyContext, *, is_backward: bool) -> None:
        self.context = replace(
            context,
            declared=copy_models(context.declared),
            actual=copy_models(context.actual),
        )
        self.is_backward = is_backward
        self.piece_counts: list[int] = []
        self.destructive_operations: list[str] = []
        # The temporary changes made by a SeparateDatabaseAndState's database
        # operations. They're tracked here because those operations don't update
        # context.declared or context.actual.
        self._database_only: TemporaryChanges = {}

    @property
    def changes(self) -> TemporaryChanges:
        """How the database differs from the models after the adapted operations."""
        context = self.context
        in_state = find_temporary_changes(context.declared, context.actual)
        return self._database_only | in_state

    def adapt(self, migration: Migration) -> Migration:
        """Return a copy of the migration, with operations that fit the database."""
        adapted = copy(migration)
        app_label = migration.app_label
        adapted.operations = self.adapt_operations(migration.operations, app_label)
        return adapted

    def adapt_operations(
        self, operations: Sequence[Operation], app_label: str
    ) -> list[Operation]:
        """Return the operations' replacements, and update the adapter's states."""
        adapted: list[Operation] = []
        for position, operation in enumerate(operations):
            following = operations[position + 1 :]
            context = replace(self.context, following=following)
            if isinstance(operation, SeparateDatabaseAndState):
                replacements = self._adapt_separate(operation, app_label)
            else:
                info = OperationInfo(operation, app_label)
                if destroys_data(info, context, is_backward=self.is_backward):
                    self.destructive_operations.append(operation.describe())
                strategy = get_strategy(operation, app_label)
                replacements = self._get_replacements(strategy, context)
                # Don't count a SeparateDatabaseAndState among the replacements.
                # Strategies only use one to change the state, so it runs no SQL.
                pieces = [op for op in replacements if not only_runs_nested(op)]
                self.piece_counts.append(len(pieces))

            operation.state_forwards(app_label, context.declared)
            for replacement in replacements:
                replacement.state_forwards(app_label, context.actual)
            adapted += replacements
        return adapted

    def _get_replacements(
        self, strategy: Strategy, context: StrategyContext
    ) -> list[Operation]:
        """Return the operations to run in place of ``strategy.operation``."""
        model = model_key(strategy.operation, strategy.app_label)
        if model is not None and model not in context.actual.models:
            return [strategy.operation]
        if self.is_backward:
            return strategy.abort(context)
        if context.stage is not Stage.PRE_DEPLOY:
            return strategy.contract(context)
        try:
            return strategy.expand(context)
        except (DatabaseError, ObjectDoesNotExist) as error:
            # A field's default was called to get a temporary default, and its query
            # failed. Don't raise a CommandError, which would stop a preview such as
            # --plan. There, the default may only need a migration that hasn't run yet.
            error.add_note(EARLY_DEFAULT_NOTE)
            raise

    def _adapt_separate(
        self, operation: SeparateDatabaseAndState, app_label: str
    ) -> list[Operation]:
        """Adapt the nested database operations and track their temporary changes."""
        if not only_runs_nested(operation):
            self.piece_counts.append(1)
        # Use a second adapter so that, as in Django, the nested database operations
        # work on a copy of the state and don't affect the migration's own.
        inner = Adapter(self.context, is_backward=self.is_backward)
        changes_before = inner.changes
        adapted = copy(operation)
        adapted.database_operations = inner.adapt_operations(
            operation.database_operations, app_label
        )
        for key, change in inner.changes.items():
            if key not in changes_before:
                self._database_only[key] = change
        if only_runs_nested(operation):
            self.piece_counts += inner.piece_counts
        self.destructive_operations += inner.destructive_operations
        if self.is_backward:
            return [adapted]
        corrections = follow_database(operation, app_label, self.context, inner.context)
        return [adapted, *corrections]
