"""Find the indexes and constraints that are lost when a field's name is reused.

``RemoveField`` and ``RenameField`` leave the old name in ``Meta.indexes`` and
``Meta.constraints``, and ``RemoveField`` leaves it in ``unique_together`` too. If
another field then takes the name, the state looks right, but the database has nothing
on that field's column. The same goes for a generated field's expression.
"""

from collections.abc import Iterator

from django.db.migrations import AddField
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.analysis.constraints import Definition, find_definitions
from syzygy.analysis.fields import find_field, get_names, has_table
from syzygy.analysis.lineage import Lineage
from syzygy.analysis.operation_info import FieldOrModel, OperationInfo


def find_lost_definitions(
    info: OperationInfo, state: ProjectState, lineage: Lineage
) -> Iterator[Definition]:
    """Yield the definitions that already use a name that the operation gives a field.

    ``state`` and ``lineage`` are from before the operation. A field that's only added
    to the state doesn't count, since its column may have been there all along.
    """
    for nested in info.running_operations:
        if nested.added and isinstance(nested.operation, AddField):
            yield from _find_uses(nested.added, nested.operation.field, state)
    for nested in info.flattened:
        if nested.renamed is None:
            continue
        old, new = nested.renamed
        field = find_field(state, *old.model, old.name)
        is_renamed_back = lineage.find(old) is lineage.find(new)
        if field is not None and not is_renamed_back:
            yield from _find_uses(new, field, state)


def _find_uses(
    new: FieldOrModel, field: Field, state: ProjectState
) -> Iterator[Definition]:
    """Yield the definitions that use the new name while no field answers to it."""
    model_state = state.models.get(new.model)
    if model_state is None or not has_table(model_state.options):
        return
    unused_names = get_names(new.name, field)
    for name, other in model_state.fields.items():
        unused_names -= get_names(name, other)
    yield from find_definitions(unused_names, model_state)
