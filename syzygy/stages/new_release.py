"""How the operations of a rollout make the new release differ from the old release."""

import dataclasses
from collections.abc import Iterable
from typing import TypeAlias

from django.db.migrations import operations as ops
from django.db.migrations.state import ProjectState

from syzygy.analysis.fields import (
    find_field,
    get_column,
    get_join_table,
    get_options,
    get_table,
    has_column,
    has_table,
)
from syzygy.analysis.operation_info import FieldOrModel, OperationInfo, Rename
from syzygy.analysis.restrictions import RestrictionLog
from syzygy.analysis.states import ModelKey
from syzygy.stages.old_release import OldRelease

# The app label, the model's name in lower case, and the field's name.
FieldKey: TypeAlias = tuple[str, str, str]


@dataclasses.dataclass
class NewRelease:
    """How the operations recorded so far make the new release differ from the old."""

    # The models and fields that only the new release has.
    models: set[ModelKey] = dataclasses.field(default_factory=set)
    fields: set[FieldKey] = dataclasses.field(default_factory=set)
    # The new fields that a post-deploy data migration of their app may backfill. Only
    # the current migration and those that it depends on count.
    backfilled: set[FieldKey] = dataclasses.field(default_factory=set)
    # The fields of the old release that are removed, or whose columns are renamed.
    removed: set[FieldKey] = dataclasses.field(default_factory=set)
    # The name of each of the removed fields, by its model and its column.
    removed_columns: dict[tuple[ModelKey, str], str] = dataclasses.field(
        default_factory=dict
    )
    # The fields of the old release that are renamed, by their new names.
    renamed: set[FieldKey] = dataclasses.field(default_factory=set)
    # The tables and join tables that are dropped.
    tables: set[str] = dataclasses.field(default_factory=set)
    # The restrictions that one operation adds, and a later operation lifts.
    restrictions: RestrictionLog = dataclasses.field(default_factory=RestrictionLog)
    # What is certain about the rows that the old release writes.
    old_release: OldRelease = dataclasses.field(default_factory=OldRelease)

    def add(self, info: OperationInfo, state: ProjectState) -> None:
        """Record an operation. ``state`` is the state before it."""
        if info.added:
            self._add(info.added)
        elif info.dropped:
            self._drop(info.dropped, state)
        elif info.renamed:
            self._rename(info.renamed, state)
        model = info.model
        if model is not None:
            self.restrictions.record(info, model, state)
        for nested in _get_nested_operations(info):
            self.add(nested, state)

    def add_backfill(self, app_label: str) -> None:
        """Record that an app has a post-deploy data migration at this point."""
        self.backfilled.update(key for key in self.fields if key[0] == app_label)

    def _add(self, added: FieldOrModel) -> None:
        if added.name:
            self.fields.add((*added.model, added.name))
        else:
            self.models.add(added.model)

    def _drop(self, dropped: FieldOrModel, state: ProjectState) -> None:
        model, name = dropped
        if name:
            self._remove_field(name, model, state)
        elif has_table(get_options(model, state.models)):
            self.tables.add(get_table(model, state.models))

    def _rename(self, rename: Rename, state: ProjectState) -> None:
        model, name = rename.old
        if not name:
            if model in self.models:
                self._add(rename.new)
            return
        old_key = (*model, name)
        if old_key in self.fields:
            self._add(rename.new)
            return
        self.renamed.add((*model, rename.new.name))
        field = find_field(state, *old_key)
        keeps_column = field is not None and field.db_column
        if not keeps_column:
            self.removed.add(old_key)

    def _remove_field(self, name: str, model: ModelKey, state: ProjectState) -> None:
        key = (*model, name)
        if key in self.fields:
            return
        self.removed.add(key)
        field = find_field(state, *key)
        if field is None:
            return
        if has_column(field):
            self.removed_columns[model, get_column(name, field)] = name
        join_table = get_join_table(name, field, model, state.models)
        if join_table:
            self.tables.add(join_table)


def _get_nested_operations(info: OperationInfo) -> Iterable[OperationInfo]:
    """Return the nested operations that tell how the releases differ."""
    if not info.is_separate:
        return info.state_operations
    # The old release still uses the table of a model that is only deleted from the
    # state.
    deletions = [
        nested
        for nested in info.state_operations
        if isinstance(nested.operation, ops.DeleteModel)
    ]
    return [*info.database_operations, *deletions]
