"""Work out which tables, columns, and constraints an operation changes.

This "footprint" comes from comparing the model state before and after the operation.
``causes.py`` matches it against the names in a database error.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.analysis.columns import ColumnOrTable, Names
from syzygy.analysis.fields import (
    get_column,
    get_join_table,
    get_table,
    get_target,
    has_table,
)
from syzygy.analysis.restrictions import get_unique_sets
from syzygy.analysis.states import ModelKey


class Reference(NamedTuple):
    """A table with a foreign key, and the table that the key refers to."""

    table: str
    target: str


@dataclass(frozen=True)
class Footprint:
    """The tables, columns, and constraints that an operation adds, removes, or alters.

    A constraint is stored like a column, as a ``(table, name)`` pair. ``references``
    lists the foreign keys among the changed columns.
    """

    added: Names
    removed: Names
    altered: Names
    references: set[Reference]

    @property
    def names(self) -> Names:
        """Everything that is added, removed or altered."""
        return self.added | self.removed | self.altered

    @property
    def tables(self) -> set[str]:
        """The tables that are changed, or that a changed foreign key refers to."""
        tables = {name.table for name in self.names}
        return tables | {reference.target for reference in self.references}


class _TableObject(NamedTuple):
    """A table, column, or constraint. Its ``definition`` changes when it's altered."""

    definition: object
    references: frozenset[Reference] = frozenset()


def find_footprint(before: ProjectState, after: ProjectState) -> Footprint:
    """Return the tables, columns, and constraints that an operation changes.

    ``before`` and ``after`` are the project states on either side of the operation.
    """
    old = dict(_list_objects(before))
    new = dict(_list_objects(after))
    added = new.keys() - old.keys()
    removed = old.keys() - new.keys()
    altered = {name for name in old.keys() & new.keys() if old[name] != new[name]}
    references: set[Reference] = set()
    for name in added | removed | altered:
        table_object = new.get(name) or old[name]
        references |= table_object.references
    return Footprint(added, removed, altered, references)


def _list_objects(state: ProjectState) -> Iterator[tuple[ColumnOrTable, _TableObject]]:
    for model, model_state in state.models.items():
        options = model_state.options
        if not has_table(options):
            continue
        table = get_table(model, state.models)
        yield ColumnOrTable(table), _TableObject(definition=None)
        for constraint in options.get("constraints", ()):
            yield ColumnOrTable(table, constraint.name), _TableObject(constraint)
        unique_sets = get_unique_sets(options.get("unique_together"))
        for name, field in model_state.fields.items():
            own_sets = {names for names in unique_sets if name in names}
            # find_footprint() compares this value before and after an operation to see
            # whether the field was altered. id() is enough for that, since both project
            # states hold the same Field instance unless the operation replaced it.
            definition = id(field), own_sets
            place = _locate(state, model, name, field)
            if place.table:
                references = _find_references(state, model, field, place.table)
                yield place, _TableObject(definition, frozenset(references))


def _locate(
    state: ProjectState, model: ModelKey, name: str, field: Field
) -> ColumnOrTable:
    """Return a field's column, or its join table if it's a many-to-many field.

    The table name is "" for a many-to-many field with a ``through`` model.
    """
    if field.many_to_many:
        return ColumnOrTable(get_join_table(name, field, model, state.models))
    return ColumnOrTable(get_table(model, state.models), get_column(name, field))


def _find_references(
    state: ProjectState, model: ModelKey, field: Field, table: str
) -> Iterator[Reference]:
    """Yield the foreign keys that a field creates in ``table``."""
    if field.is_relation:
        target = get_target(field, model, state)
        yield Reference(table, get_table(target.model, state.models))
    if field.many_to_many:
        yield Reference(table, get_table(model, state.models))
