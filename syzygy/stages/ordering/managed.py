"""Keep a change of ``Meta.managed`` in order with the model's other operations.

Django silently skips operations on an unmanaged model. If one of them swapped places
with the change, a new column would never be created, or one that Django keeps would be
dropped.

An ``AlterModelOptions`` lists all the options that a model has from then on, so it
takes the earlier migrations to tell whether ``managed`` is one that changes.
"""

from collections.abc import Container, Iterator
from typing import Any

from django.db.migrations import AlterModelOptions, CreateModel, Migration
from django.db.migrations.graph import MigrationGraph

from syzygy.analysis.fields import is_managed
from syzygy.analysis.graph import get_migration
from syzygy.analysis.operation_info import (
    FieldOrModel,
    OperationInfo,
    analyze_migration,
)
from syzygy.analysis.states import ModelKey
from syzygy.stages.ordering.split import get_graph_key


def stops_managing(info: OperationInfo, other: OperationInfo) -> bool:
    """Return whether an operation sets ``managed = False`` on ``other``'s model."""
    operation = info.operation
    if not isinstance(operation, AlterModelOptions) or info.model != other.model:
        return False
    return not is_managed(operation.options)


def changes_managed(
    graph: MigrationGraph, migration: Migration, models: Container[ModelKey]
) -> bool:
    """Return whether a migration makes one of these models managed or unmanaged."""
    for info in analyze_migration(migration):
        operation, model = info.operation, info.model
        if not (isinstance(operation, AlterModelOptions) and model and model in models):
            continue
        old_options = find_old_options(graph, migration, model)
        if is_managed(operation.options) != is_managed(old_options):
            return True
    return False


def find_old_options(
    graph: MigrationGraph, migration: Migration, model: ModelKey
) -> dict[str, Any]:
    """Return the options that ``AlterModelOptions`` sets, from before a migration.

    This looks for the last operation that set the model's options, because building a
    project state would be too slow to do for every ``AlterModelOptions``.
    """
    for info in walk_back(graph, migration):
        operation = info.operation
        if info.renamed and info.renamed.new == FieldOrModel(model):
            model = info.renamed.old.model
        if not isinstance(operation, CreateModel | AlterModelOptions):
            continue
        if (info.app_label, operation.name_lower) == model:
            names = operation.options.keys() & AlterModelOptions.ALTER_OPTION_KEYS
            return {name: operation.options[name] for name in names}
    return {}


def walk_back(graph: MigrationGraph, migration: Migration) -> Iterator[OperationInfo]:
    """Yield the operations of a migration's ancestors in its own app, latest first."""
    *ancestors, _ = graph.forwards_plan(get_graph_key(migration))
    for key in reversed(ancestors):
        if key[0] == migration.app_label:
            yield from reversed(analyze_migration(get_migration(graph, key)))
