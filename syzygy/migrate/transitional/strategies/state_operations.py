"""The ``state_operations`` of a ``SeparateDatabaseAndState`` or a ``RunSQL``.

Their author has taken over from Django, so the rollout has to end in the schema that
Django leaves. Nothing would take back a temporary change for a state operation that the
database doesn't follow, so such an operation gets none. The exception is a required
column that no model has any more: the new release has to be able to omit it.
"""

from collections.abc import Iterator, Sequence

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.analysis.fields import find_field, get_column
from syzygy.analysis.operation_info import FieldOrModel, OperationInfo, flatten_infos
from syzygy.analysis.states import copy_models
from syzygy.migrate.transitional.elements import combine_changes, get_state_field
from syzygy.migrate.transitional.strategies.base import StrategyContext
from syzygy.migrate.transitional.strategies.remove_field import ForgetField
from syzygy.migrate.transitional.translation import find_element, find_temporary_changes
from syzygy.stages.drops import find_dropped_by_sql


def select_for_relaxing(
    postponed: Sequence[OperationInfo], models: ProjectState
) -> Iterator[tuple[str, Operation]]:
    """Yield the postponed operations that may need temporary changes, with their apps.

    ``models`` is the state without them. Database operations are left out: the state
    operations tell what the new release expects.
    """
    everything = flatten_infos(postponed)
    dropped_by_sql = {
        FieldOrModel(drop.model, drop.name)
        for info in everything
        if info.sql_drops
        for drop in find_dropped_by_sql(info, models)
    }
    for info in postponed:
        if not (info.is_separate or info.is_sql):
            yield from ((info.app_label, each.operation) for each in info.flattened)
            continue
        for nested in flatten_infos(info.state_operations):
            dropped = nested.dropped
            is_real = dropped in dropped_by_sql or _is_carried_out(nested, by=info)
            if is_real or nested.renamed:
                yield info.app_label, nested.operation
            elif dropped and _stays_without_field(dropped, everything, models):
                _, model_name = dropped.model
                yield info.app_label, ForgetField(model_name, dropped.name)


def _is_carried_out(state_operation: OperationInfo, by: OperationInfo) -> bool:
    """Return whether an operation does in the database what a state operation says."""
    operation = state_operation.operation
    running = by.running_operations
    if any(_is_alike(info, state_operation) for info in running):
        return True
    if isinstance(operation, ops.AddField | ops.AlterField):
        # As for the stages, such an operation describes what the SQL or the code does.
        return any(info.sql or info.is_about_rows for info in running)
    if isinstance(operation, ops.RemoveConstraint | ops.AlterUniqueTogether):
        # A constraint is dropped with its column. SQL that drops it by name needs it.
        return any(info.sql_drops for info in running)
    return False


def _is_alike(info: OperationInfo, other: OperationInfo) -> bool:
    """Return whether two operations make the same kind of change to the same thing."""
    if not isinstance(info.operation, type(other.operation)):
        return False
    name = getattr(info.operation, "name", "")
    other_name = getattr(other.operation, "name", "")
    return info.model == other.model and name.lower() == other_name.lower()


def _stays_without_field(
    removed: FieldOrModel, postponed: Sequence[OperationInfo], models: ProjectState
) -> bool:
    """Return whether the new release has a model, but no field for this column."""
    field = find_field(models, *removed.model, removed.name)
    if field is None:
        return False
    others = dict(models.models[removed.model].fields)
    del others[removed.name]
    for info in postponed:
        if info.dropped == FieldOrModel(removed.model):
            return False
        if info.model == removed.model and isinstance(info.operation, ops.AddField):
            others[info.operation.name] = info.operation.field
    columns = {get_column(name, other) for name, other in others.items()}
    return get_column(removed.name, field) not in columns


def follow_database(
    operation: Operation,
    app_label: str,
    before: StrategyContext,
    database: StrategyContext,
) -> list[Operation]:
    """Return what brings the actual state in line with the tables after an operation.

    A state operation replaces a field, although its column keeps the temporary changes.
    ``database`` has the states after the operation's database part alone.
    """
    in_database = find_temporary_changes(database.declared, database.actual)
    declared = copy_models(before.declared)
    actual = copy_models(before.actual)
    operation.state_forwards(app_label, declared)
    operation.state_forwards(app_label, actual)
    in_state = find_temporary_changes(declared, actual)
    alterations: list[Operation] = []
    for place in in_state | in_database:
        if in_state.get(place) == in_database.get(place):
            continue
        key = find_element(declared, place)
        database_key = find_element(database.declared, place)
        if key and database_key and key.is_field and key.app_label == app_label:
            field = combine_changes(
                declared=get_state_field(database.declared, database_key),
                actual=get_state_field(database.actual, database_key),
                needed=get_state_field(declared, key),
            )
            alterations.append(ops.AlterField(key.model_name, key.field_name, field))
    if not alterations:
        return []
    return [ops.SeparateDatabaseAndState(state_operations=alterations)]
