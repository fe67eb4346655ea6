"""Find the ``ConvertFields`` operations in migrations, and the fields they fill."""

from collections.abc import Iterable
from itertools import takewhile
from typing import NamedTuple

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.operations.base import Operation

from syzygy.analysis.graph import get_migration
from syzygy.analysis.lineage import Lineage
from syzygy.analysis.operation_info import OperationInfo, analyze, flatten
from syzygy.analysis.states import ModelKey
from syzygy.operations import ConvertFields
from syzygy.stages.ordering.split import get_graph_key


class LocatedConversion(NamedTuple):
    """A ``ConvertFields`` operation paired with its migration's app label."""

    app_label: str
    operation: ConvertFields

    @property
    def model(self) -> ModelKey:
        """The key of the model whose fields are converted."""
        return self.app_label, self.operation.model_name_lower


def find_conversions(migrations: Iterable[Migration]) -> list[LocatedConversion]:
    """Return the ``ConvertFields`` operations in the given migrations."""
    conversions = []
    for migration in migrations:
        for operation in migration.operations:
            if isinstance(operation, ConvertFields):
                conversion = LocatedConversion(migration.app_label, operation)
                conversions.append(conversion)
    return conversions


class ConvertedField(NamedTuple):
    """The operation that adds a field, paired with the conversion that fills it."""

    addition: Operation
    conversion: ConvertFields

    def is_added_by(self, migrations: Iterable[Migration]) -> bool:
        """Return whether one of these migrations adds the field."""
        return any(
            operation is self.addition
            for migration in migrations
            for operation in flatten(migration.operations)
        )


def find_converted_fields(
    graph: MigrationGraph, migrations: Iterable[Migration]
) -> list[ConvertedField]:
    """Return the new fields that the conversions in these migrations fill.

    Each field is identified by the operation that adds it, because its name can be
    ambiguous. When a field changes type, the new field takes over the old one's name,
    and the old one may have been added by a pending migration too.
    """
    converted = []
    for migration in migrations:
        for app_label, conversion in find_conversions([migration]):
            lineage = _trace_until(conversion, migration, graph)
            for field in OperationInfo(conversion, app_label).converted_fields:
                addition = lineage.find(field).addition
                # Skip the field if it or its model was renamed after the AddField. A
                # RevertConversion is inserted right after the AddField, and it uses the
                # conversion's names, which wouldn't exist yet at that point.
                if addition and addition.added == field:
                    converted.append(ConvertedField(addition.operation, conversion))
    return converted


def _trace_until(
    conversion: ConvertFields, migration: Migration, graph: MigrationGraph
) -> Lineage:
    """Return the history of the app's fields and models up to the given conversion."""
    app_label = migration.app_label
    earlier: list[OperationInfo] = []
    for key in graph.forwards_plan(get_graph_key(migration)):
        ancestor = get_migration(graph, key)
        if ancestor.app_label == app_label:
            for info in analyze(ancestor.operations, app_label):
                earlier += info.running_operations
    return Lineage(takewhile(lambda info: info.operation is not conversion, earlier))
