"""Support for ``RunSQL`` and ``RunPython``, which always run as written."""

from collections.abc import Iterable
from copy import copy
from dataclasses import replace

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import NOT_PROVIDED

from syzygy.analysis.field_copies import with_options
from syzygy.analysis.fields import get_column
from syzygy.analysis.sql.actions import find_altered_defaults
from syzygy.analysis.states import copy_models, with_own_state
from syzygy.database.journal.records import EntryKind
from syzygy.migrate.transitional.strategies.base import Strategy, StrategyContext
from syzygy.migrate.transitional.strategies.state_operations import follow_database
from syzygy.migrate.transitional.translation import find_temporary_changes


class RunSQLStrategy(Strategy):
    """Runs ``RunSQL`` as written, and notices if it overwrites a temporary default."""

    operation: ops.RunSQL

    def contract(self, context: StrategyContext) -> list[Operation]:
        """Run the SQL, and stop tracking any temporary defaults that it replaces.

        If they were still tracked as temporary, the defaults that the SQL sets would be
        dropped after the rollout. The database's catalog can't show that a default was
        replaced, because the SQL usually sets the value that the column already has.
        The SQL itself is inspected instead.
        """
        operations: list[Operation] = [self.operation]
        removals = self._get_default_removals(context)
        if not removals and not self.operation.state_operations:
            return operations
        actual = copy_models(context.actual)
        for removal in removals:
            removal.state_forwards(self.app_label, actual)
        database = replace(context, actual=actual)
        operations += follow_database(self.operation, self.app_label, context, database)
        return operations

    def _get_default_removals(self, context: StrategyContext) -> list[Operation]:
        """Return an ``AlterField`` for each temporary default that the SQL replaces.

        Each one removes the default from its field. They're only applied to a state,
        never to the database.
        """
        altered = find_altered_defaults(self.operation.sql)
        columns = {_to_lower_case(table, column) for table, column in altered}
        changes = find_temporary_changes(context.declared, context.actual)
        removals: list[Operation] = []
        for key, temporary_change in changes.items():
            if key.kind is not EntryKind.TEMPORARY_DEFAULT:
                continue
            app_label, model_name = temporary_change.model
            column = _to_lower_case(key.table, key.column)
            if app_label != self.app_label or column not in columns:
                continue
            model_state = context.actual.models[temporary_change.model]
            for name, field in model_state.fields.items():
                if get_column(name, field) == key.column:
                    without_default = with_options(field, db_default=NOT_PROVIDED)
                    removal = ops.AlterField(model_name, name, without_default)
                    removals.append(removal)
        return removals


def _to_lower_case(table: str, column: str) -> tuple[str, str]:
    """Lowercase a table and column name for comparison, since SQL may ignore case."""
    return table.lower(), column.lower()


def with_historical_models(migration: Migration, state: ProjectState) -> Migration:
    """Return a copy of a migration whose ``RunPython`` code gets models from ``state``.

    ``state`` is the state before the migration, in Django's usual order. Given the
    database's actual state instead, a data migration would see temporary defaults, and
    its deletes would cascade through foreign keys whose removal is merely postponed.
    """
    adapted = copy(migration)
    app_label = migration.app_label
    adapted.operations = _bind_operations(migration.operations, app_label, state)
    return adapted


def remove_dropped_fields(historical: ProjectState, current: ProjectState) -> None:
    """Remove fields from ``historical`` if their columns are gone from ``current``.

    ``historical`` is the state that a data migration gets its models from. ``current``
    also includes later migrations that were applied out of order.

    Nothing is added to ``historical``. Whatever the later migrations added stays hidden
    from the data migration, just as it is from the old release. For example, suppose
    that a later migration added a foreign key from Review to Book, and the new release
    has created some reviews. If the data migration deletes a duplicate book, it fails
    on the foreign key constraint instead of deleting that book's reviews too.
    """
    for key in historical.models.keys() & current.models.keys():
        # Compare columns rather than names, since a renamed field keeps its column.
        columns = {get_column(*item) for item in current.models[key].fields.items()}
        fields = historical.models[key].fields
        for name, field in list(fields.items()):
            if not field.many_to_many and get_column(name, field) not in columns:
                del fields[name]


def _bind_operations(
    operations: Iterable[Operation], app_label: str, state: ProjectState
) -> list[Operation]:
    """Return the operations, with each ``RunPython`` set up to use historical models.

    A ``RunPython`` gets its models from ``state``, updated by the earlier operations in
    the list.
    """
    state = copy_models(state)
    bound_operations = []
    for operation in operations:
        bound = _bind_operation(operation, app_label, state)
        bound_operations.append(bound)
        operation.state_forwards(app_label, state)
    return bound_operations


def _bind_operation(
    operation: Operation, app_label: str, state: ProjectState
) -> Operation:
    if isinstance(operation, ops.SeparateDatabaseAndState):
        bound = copy(operation)
        nested = operation.database_operations
        bound.database_operations = _bind_operations(nested, app_label, state)
        return bound
    if isinstance(operation, ops.RunPython) and operation.code is not operation.noop:
        return with_own_state(operation, state)
    return operation
