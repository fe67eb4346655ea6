"""Skip a constraint that's added and then removed in the same deployment.

These are the only operations Syzygy ever skips. ``migrate --pre-deploy`` applies the
migration that removes the constraint and postpones the one that adds it. Nothing else
needs recording: a later ``migrate`` sees that the removal is already applied and skips
the addition. Without ``--pre-deploy``, both run in order and nothing is skipped.
"""

from collections.abc import Container, Iterator
from copy import copy
from typing import NamedTuple

from django.db.migrations import operations as ops
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.operations.base import Operation

from syzygy.analysis.fields import has_constraint
from syzygy.analysis.graph import MigrationKey, copy_graph, get_migration
from syzygy.analysis.restrictions import get_unique_sets


class OperationKey(NamedTuple):
    """Identifies an operation by its migration and its position in that migration."""

    migration: MigrationKey
    position: int


class Skipped(ops.SeparateDatabaseAndState):
    """A no-op placeholder for a skipped operation."""

    def __init__(self, operation: Operation, reason: str) -> None:
        super().__init__()
        self.operation = operation
        self.reason = reason

    def describe(self) -> str:
        """Describe the original operation and say why it's skipped."""
        return f"{self.operation.describe()} (skipped, because {self.reason})"


def removes_constraint_of(later: Operation, earlier: Operation) -> bool:
    """Return whether ``later`` removes a constraint that ``earlier`` declares.

    Both operations have to belong to the same app.
    """
    if isinstance(earlier, ops.AddConstraint):
        return _removes_named_constraint(later, earlier)
    if isinstance(earlier, ops.AlterUniqueTogether):
        return _removes_unique_together(later, earlier)
    if isinstance(earlier, ops.AlterField):
        return _removes_field_constraint(later, earlier)
    return False


def _removes_named_constraint(later: Operation, earlier: ops.AddConstraint) -> bool:
    if not isinstance(later, ops.RemoveConstraint):
        return False
    if earlier.model_name_lower != later.model_name_lower:
        return False
    return earlier.constraint.name == later.name


def _removes_unique_together(
    later: Operation, earlier: ops.AlterUniqueTogether
) -> bool:
    if not isinstance(later, ops.AlterUniqueTogether):
        return False
    if earlier.name_lower != later.name_lower:
        return False
    declared = get_unique_sets(earlier.option_value)
    remaining = get_unique_sets(later.option_value)
    return remaining < declared  # A proper subset.


def _removes_field_constraint(later: Operation, earlier: ops.AlterField) -> bool:
    if not isinstance(later, ops.AlterField):
        return False
    if not earlier.is_same_field_operation(later):
        return False
    old_field = earlier.field
    new_field = later.field
    removes_unique = old_field.unique and not new_field.unique
    removes_foreign_key = has_constraint(old_field) and not has_constraint(new_field)
    return removes_unique or removes_foreign_key


def skip(
    graph: MigrationGraph, addition: OperationKey, removal: OperationKey
) -> MigrationGraph:
    """Return a copy of the graph in which a constraint is never created."""
    graph = copy_graph(graph)
    removing_migration = get_migration(graph, removal.migration)
    reason = f"{removing_migration} removes the constraint"
    _replace_with_skipped(graph, addition, reason)
    # Only RemoveConstraint needs skipping. AlterField and AlterUniqueTogether set a new
    # definition, which works whether or not the constraint exists.
    removing_operation = removing_migration.operations[removal.position]
    if isinstance(removing_operation, ops.RemoveConstraint):
        _replace_with_skipped(graph, removal, "the constraint is never created")
    return graph


def restore_skipped(
    graph: MigrationGraph, applied: Container[MigrationKey]
) -> MigrationGraph:
    """Return a graph that skips adding any constraint whose removal has already run.

    This comes up when ``migrate --pre-deploy`` has applied the migration that removes a
    constraint, but postponed the earlier one that adds it.
    """
    for key in graph.nodes:
        if key in applied:
            continue
        migration = get_migration(graph, key)
        for position, operation in enumerate(migration.operations):
            for later_key, later in _find_applied_successors(graph, key, applied):
                if removes_constraint_of(later, operation):
                    graph = skip(graph, OperationKey(key, position), removal=later_key)
                    break
    return graph


def has_overtaken(graph: MigrationGraph, applied: Container[MigrationKey]) -> bool:
    """Return whether any applied migration depends on an unapplied one."""
    for key, node in graph.node_map.items():
        if key not in applied:
            continue
        for parent in node.parents:
            if parent.key not in applied:
                return True
    return False


def _find_applied_successors(
    graph: MigrationGraph, key: MigrationKey, applied: Container[MigrationKey]
) -> Iterator[tuple[OperationKey, Operation]]:
    """Yield the operations from applied migrations that follow ``key`` in its app.

    Each is yielded with its ``OperationKey``, in forwards order.
    """
    app_label, _ = key
    dependents = graph.backwards_plan(key)
    for later_key in reversed(dependents):
        later_label, _ = later_key
        if later_key not in applied or later_label != app_label:
            continue
        migration = get_migration(graph, later_key)
        for position, operation in enumerate(migration.operations):
            yield OperationKey(later_key, position), operation


def _replace_with_skipped(
    graph: MigrationGraph, key: OperationKey, reason: str
) -> None:
    """Replace a migration with a copy in which an operation is skipped."""
    migration = copy(get_migration(graph, key.migration))
    operations = list(migration.operations)
    operations[key.position] = Skipped(operations[key.position], reason)
    migration.operations = operations
    graph.nodes[key.migration] = migration
