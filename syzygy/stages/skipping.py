"""The only operations that Syzygy skips: adding a constraint, and removing it in the same rollout.

``migrate --pre-deploy`` applies the migration that removes the constraint, and
postpones the one that adds it. That order is also the record: a later ``migrate`` finds
the removal applied, and skips the addition. Without ``--pre-deploy`` that order never
occurs, and nothing is skipped.
"""

from collections.abc import Container, Iterator
from copy import copy

from django.db.migrations import operations as ops
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.operations.base import Operation

from syzygy.stages.fields import has_constraint
from syzygy.stages.ordering import Key, get_migration
from syzygy.stages.restrictions import get_unique_sets


class Skipped(ops.SeparateDatabaseAndState):
    """Takes the place of an operation that is skipped, and does nothing."""

    def __init__(self, operation: Operation, reason: str) -> None:
        super().__init__()
        self.operation = operation
        self.reason = reason

    def describe(self) -> str:
        """Name the skipped operation, and the reason."""
        return f"{self.operation.describe()} (skipped, because {self.reason})"


def removes_constraint_of(later: Operation, earlier: Operation) -> bool:
    """Return whether an operation removes a constraint that an earlier one of its app declares."""
    if isinstance(earlier, ops.AddConstraint) and isinstance(
        later, ops.RemoveConstraint
    ):
        is_same_model = earlier.model_name_lower == later.model_name_lower
        return is_same_model and earlier.constraint.name == later.name
    if isinstance(earlier, ops.AlterUniqueTogether) and isinstance(
        later, ops.AlterUniqueTogether
    ):
        is_same_model = earlier.name_lower == later.name_lower
        remaining = get_unique_sets(later.option_value)
        return is_same_model and remaining < get_unique_sets(earlier.option_value)
    if isinstance(earlier, ops.AlterField) and isinstance(later, ops.AlterField):
        removes_unique = earlier.field.unique and not later.field.unique
        removes_foreign_key = has_constraint(earlier.field) and not has_constraint(
            later.field
        )
        return earlier.is_same_field_operation(later) and (
            removes_unique or removes_foreign_key
        )
    return False


def skip(
    graph: MigrationGraph,
    adding: Key,
    addition: Operation,
    removing: Key,
    removal: Operation,
) -> None:
    """Replace two migrations in the graph with copies that never create the constraint.

    ``addition`` is an operation of the migration ``adding``, and ``removal`` one of
    ``removing``.
    """
    removing_migration = get_migration(graph, removing)
    _replace(
        graph, adding, Skipped(addition, f"{removing_migration} removes the constraint")
    )
    # The other kinds of removal set a definition, and work whether the constraint
    # exists or not.
    if isinstance(removal, ops.RemoveConstraint):
        _replace(graph, removing, Skipped(removal, "the constraint is never created"))


def restore_skipped(graph: MigrationGraph, applied: Container[Key]) -> None:
    """Skip each pending operation whose constraint an applied migration has removed."""
    for key in graph.nodes:
        if key in applied:
            continue
        for operation in get_migration(graph, key).operations:
            for later_key, later in _find_applied_successors(graph, key, applied):
                if removes_constraint_of(later, operation):
                    skip(graph, key, operation, later_key, later)
                    break


def has_overtaken(graph: MigrationGraph, applied: Container[Key]) -> bool:
    """Return whether an applied migration depends on a pending one."""
    return any(
        parent.key not in applied
        for key, node in graph.node_map.items()
        if key in applied
        for parent in node.parents
    )


def _find_applied_successors(
    graph: MigrationGraph, key: Key, applied: Container[Key]
) -> Iterator[tuple[Key, Operation]]:
    """Yield the operations of the applied migrations that follow one in its app, in order."""
    app_label, _ = key
    for later_key in reversed(graph.backwards_plan(key)):
        later_label, _ = later_key
        if later_key in applied and later_label == app_label:
            for operation in get_migration(graph, later_key).operations:
                yield later_key, operation


def _replace(graph: MigrationGraph, key: Key, skipped: Skipped) -> None:
    migration = copy(get_migration(graph, key))
    operations = list(migration.operations)
    operations[operations.index(skipped.operation)] = skipped
    migration.operations = operations
    graph.nodes[key] = migration
