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
from syzygy.analysis.lineage import Life, Lineage
from syzygy.analysis.operation_info import FieldOrModel, OperationInfo, Rename
from syzygy.analysis.restrictions import RestrictionLog
from syzygy.analysis.states import ModelKey
from syzygy.analysis.usage import Usage
from syzygy.stages.releases.old_release import OldRelease

# The app label, the model's name in lower case, and the field's name.
FieldKey: TypeAlias = tuple[str, str, str]


@dataclasses.dataclass
class NewRelease:
    """How the operations recorded so far make the new release differ from the old."""

    # Follows the operations, and those nested ones that tell how the releases differ.
    lineage: Lineage = dataclasses.field(default_factory=Lineage)
    # The models and fields that only the new release has.
    added: list[Life] = dataclasses.field(default_factory=list)
    # Each name that one of these has had. An old model or field may have had it too.
    models: set[ModelKey] = dataclasses.field(default_factory=set)
    fields: set[FieldKey] = dataclasses.field(default_factory=set)
    # The new fields that a post-deploy data migration of their app may backfill. Only
    # the current migration and those that it depends on count.
    backfilled: set[Life] = dataclasses.field(default_factory=set)
    # The model and the name of each field of the old release that is removed, or whose
    # column is renamed.
    removed: set[tuple[Life, str]] = dataclasses.field(default_factory=set)
    # The name of each of the removed fields, by its model and its column.
    removed_columns: dict[tuple[Life, str], str] = dataclasses.field(
        default_factory=dict
    )
    # The tables and join tables that are dropped.
    tables: set[str] = dataclasses.field(default_factory=set)
    # The restrictions that one operation adds, and a later operation lifts.
    restrictions: RestrictionLog = dataclasses.field(default_factory=RestrictionLog)
    # What leaves the models, and what leaves the tables. The classifier records it.
    usage: Usage = dataclasses.field(default_factory=Usage)
    # What is certain about the rows that the old release writes.
    old_release: OldRelease = dataclasses.field(default_factory=OldRelease)

    def is_new(self, name: FieldOrModel) -> bool:
        """Return whether a recorded operation has added this field or model."""
        return self.lineage.find(name).addition is not None

    def is_removed(self, name: FieldOrModel) -> bool:
        """Return whether an old field of this name is removed, or loses its column."""
        return (self._find_model(name), name.name) in self.removed

    def add(self, info: OperationInfo, state: ProjectState) -> None:
        """Record an operation. ``state`` is the state before it."""
        self.lineage.record(info)
        if info.added:
            self.added.append(self.lineage.find(info.added))
            self._add_name(info.added)
        elif info.dropped:
            self._drop(info.dropped, state)
        elif info.renamed:
            self._rename(info.renamed, state)
        model = info.model
        if model is not None:
            self.restrictions.record(info, model, state, self.lineage)
        for nested in _get_nested_operations(info):
            self.add(nested, state)

    def add_backfill(self, app_label: str) -> None:
        """Record that an app has a post-deploy data migration at this point."""
        for life in self.added:
            if life.addition and life.addition.app_label == app_label:
                self.backfilled.add(life)

    def _find_model(self, name: FieldOrModel) -> Life:
        return self.lineage.find(FieldOrModel(name.model))

    def _add_name(self, added: FieldOrModel) -> None:
        if added.name:
            self.fields.add((*added.model, added.name))
        else:
            self.models.add(added.model)

    def _drop(self, dropped: FieldOrModel, state: ProjectState) -> None:
        model, name = dropped
        if name:
            self._remove_field(dropped, state)
        elif has_table(get_options(model, state.models)):
            self.tables.add(get_table(model, state.models))

    def _rename(self, rename: Rename, state: ProjectState) -> None:
        model, name = rename.old
        if not name:
            for life in self.added:
                self._add_name(self.lineage.get_name(life))
            return
        if self.is_new(rename.new):
            self._add_name(rename.new)
            return
        field = find_field(state, *model, name)
        keeps_column = field is not None and field.db_column
        if not keeps_column:
            self.removed.add((self._find_model(rename.old), name))

    def _remove_field(self, removed: FieldOrModel, state: ProjectState) -> None:
        if self.is_new(removed):
            return
        model, name = removed
        model_life = self._find_model(removed)
        self.removed.add((model_life, name))
        field = find_field(state, *model, name)
        if field is None:
            return
        if has_column(field):
            self.removed_columns[model_life, get_column(name, field)] = name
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
    # Later operations use the names that the state has.
    repeated = {nested.renamed for nested in info.database_operations}
    renames = [
        nested
        for nested in info.state_operations
        if nested.renamed and nested.renamed not in repeated
    ]
    return [*info.database_operations, *deletions, *renames]
