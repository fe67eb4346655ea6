"""Find the indexes and constraints that are lost when a field's name is reused.

``RemoveField`` and ``RenameField`` leave the old name in ``Meta.indexes`` and
``Meta.constraints``, and ``RemoveField`` leaves it in ``unique_together`` too. If
another field then takes the name, the state looks right, but the database has nothing
on that field's column. The same goes for a generated field's expression.

Removing the index or constraint in between is too late. A rollback would recreate it
while the name belongs to the new field, or to no field at all.
"""

from collections.abc import Iterator

from django.db.migrations import AddField, Migration
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.analysis.constraints import Definition, find_definitions
from syzygy.analysis.fields import find_field, get_names, has_table
from syzygy.analysis.lineage import Lineage, TrackedItem
from syzygy.analysis.operation_info import (
    FieldOrModel,
    OperationInfo,
    analyze_migration,
)
from syzygy.analysis.states import ModelKey


class ReusedNames:
    """Follows the field names that a deployment's operations free and assign."""

    def __init__(self, lineage: Lineage) -> None:
        self._lineage = lineage
        # The indexes and constraints that used a field's name when it gave the name up.
        self._left_behind: dict[tuple[TrackedItem, str], list[Definition]] = {}

    def record(self, info: OperationInfo, state: ProjectState) -> None:
        """Record an operation, given the project state after it."""
        freed = info.renamed.old if info.renamed else info.dropped
        if freed is None or not freed.name:
            return
        uses = _find_uses(freed.model, {freed.name, f"{freed.name}_id"}, state)
        self._left_behind[self._lineage.find(freed), freed.name] = [
            definition for definition in uses if not definition.is_generated_field
        ]

    def find_lost(self, info: OperationInfo, state: ProjectState) -> list[Definition]:
        """Return the definitions left behind on a name that the operation reassigns.

        ``state`` is from before the operation.
        """
        lost: list[Definition] = []
        for new, field in self._find_assignments(info, state):
            lost += _find_uses(new.model, get_names(new.name, field), state)
            lost += self._left_behind.get((self._lineage.find(new), new.name), [])
        return list(dict.fromkeys(lost))

    def _find_assignments(
        self, info: OperationInfo, state: ProjectState
    ) -> Iterator[tuple[FieldOrModel, Field]]:
        """Yield each name that the operation gives a field, along with the field.

        A field that's only added to the state doesn't count, since its column may have
        been there all along.
        """
        for nested in info.running_operations:
            if nested.added and isinstance(nested.operation, AddField):
                yield nested.added, nested.operation.field
        for nested in info.flattened:
            if nested.renamed is None:
                continue
            old, new = nested.renamed
            field = find_field(state, *old.model, old.name)
            is_renamed_back = self._lineage.find(old) is self._lineage.find(new)
            if field is not None and not is_renamed_back:
                yield new, field


def assigns_names(migration: Migration) -> bool:
    """Return whether a migration adds or renames anything, and so may reuse a name."""
    return any(info.added or info.renamed for info in analyze_migration(migration))


def _find_uses(
    model: ModelKey, names: set[str], state: ProjectState
) -> Iterator[Definition]:
    """Yield the definitions that use one of the names while no field answers to it."""
    model_state = state.models.get(model)
    if model_state is None or not has_table(model_state.options):
        return
    unused_names = set(names)
    for name, field in model_state.fields.items():
        unused_names -= get_names(name, field)
    yield from find_definitions(unused_names, model_state)
