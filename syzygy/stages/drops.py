"""Find the fields and models of the old release that an operation drops."""

from collections.abc import Iterator
from typing import NamedTuple

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.stages.fields import (
    get_column,
    get_join_table,
    get_table,
    has_through_model,
)
from syzygy.stages.new_release import NewRelease
from syzygy.stages.rules.registry import judge
from syzygy.stages.rules.verdicts import NO_EFFECT
from syzygy.utils.sql.actions import DDLKind, find_ddl_actions, find_dropped_columns
from syzygy.utils.states import ModelKey


class Drop(NamedTuple):
    """A dropped field. Without ``name`` and ``field``, the whole model is dropped."""

    model: ModelKey
    name: str = ""
    field: Field | None = None

    def __str__(self) -> str:
        """Return a label such as "shop.order" or "shop.order.coupon"."""
        label = ".".join(self.model)
        return f"{label}.{self.name}" if self.name else label


def find_drops(
    operation: Operation, app_label: str, state: ProjectState, new: NewRelease
) -> list[Drop]:
    """Return what an operation drops that the old release writes to.

    The arguments are those of :func:`~syzygy.stages.rules.registry.judge`.
    """
    drops = []
    for drop in _find_all(operation, app_label, state):
        field_key = (*drop.model, drop.name)
        is_new = drop.model in new.models or field_key in new.fields
        if not is_new and drop not in drops:
            drops.append(drop)
    return drops


def _find_all(
    operation: Operation, app_label: str, state: ProjectState
) -> Iterator[Drop]:
    if isinstance(operation, ops.SeparateDatabaseAndState):
        for nested in [*operation.database_operations, *_get_removed_fields(operation)]:
            yield from _find_all(nested, app_label, state)
    elif isinstance(operation, ops.RunSQL):
        yield from _find_in_sql(operation, state)
    elif isinstance(operation, ops.RemoveField | ops.DeleteModel):
        # A proxy, for example, has no table.
        has_effect = judge(operation, app_label, state).code != NO_EFFECT.code
        if has_effect:
            yield from _find_in_state(operation, app_label, state)


def _get_removed_fields(operation: ops.SeparateDatabaseAndState) -> list[Operation]:
    """Return the operations that remove a field from the state, for a later drop."""
    nested = operation.state_operations
    if any(isinstance(other, ops.AddField) for other in nested):
        return []  # The new field takes over the column.
    return [other for other in nested if isinstance(other, ops.RemoveField)]


def _find_in_state(
    operation: ops.RemoveField | ops.DeleteModel, app_label: str, state: ProjectState
) -> Iterator[Drop]:
    if isinstance(operation, ops.DeleteModel):
        yield Drop((app_label, operation.name_lower))
        return
    model = app_label, operation.model_name_lower
    if model in state.models:
        field = state.models[model].fields.get(operation.name)
        if field is not None and not has_through_model(field):
            yield Drop(model, operation.name, field)


def _find_in_sql(operation: ops.RunSQL, state: ProjectState) -> Iterator[Drop]:
    tables = {
        action.table.lower()
        for action in find_ddl_actions(operation.sql)
        if action.kind is DDLKind.DROP_TABLE
    }
    columns = {
        (table.lower(), column.lower())
        for table, column in find_dropped_columns(operation.sql)
    }
    if not tables and not columns:
        return
    for model, model_state in state.models.items():
        table = get_table(model, state.models).lower()
        if table in tables:
            yield Drop(model)
        for name, field in model_state.fields.items():
            column = get_column(name, field).lower()
            join_table = get_join_table(name, field, model, state.models).lower()
            if (table, column) in columns or join_table in tables:
                yield Drop(model, name, field)
