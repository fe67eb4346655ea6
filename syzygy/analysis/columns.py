"""List the database tables and columns behind the models in a project state."""

from collections.abc import Iterable
from typing import NamedTuple

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.analysis.fields import find_field, get_column, get_join_table, get_table
from syzygy.analysis.operation_info import OperationInfo, analyze_migration
from syzygy.analysis.states import ModelKey, get_models


class ColumnOrTable(NamedTuple):
    """A column, or a whole table if ``column`` is ""."""

    table: str
    column: str = ""

    def describe(self) -> str:
        """Return "table.column", or just the table name if there's no column."""
        if not self.column:
            return self.table
        return f"{self.table}.{self.column}"


type Names = set[ColumnOrTable]


def describe_names(names: Iterable[ColumnOrTable]) -> str:
    """Return the names as a sorted, comma-separated list."""
    descriptions = sorted(name.describe() for name in names)
    return ", ".join(descriptions)


def find_columns(
    state: ProjectState, keys: Iterable[ModelKey], *, with_unmanaged: bool = False
) -> dict[ColumnOrTable, Field]:
    """Map each column of the given models and their join tables to its field."""
    columns = {}
    for model in get_models(state, keys):
        options = model._meta
        if not (options.managed or with_unmanaged):
            continue
        for field in options.local_concrete_fields:
            name = ColumnOrTable(options.db_table, str(field.column))
            columns[name] = field
    return columns


def find_sql_drops(migration: Migration, *, is_backward: bool = False) -> Names:
    """Return the tables and columns that a migration's SQL drops."""
    return {
        ColumnOrTable(drop.table, drop.column)
        for info in _describe_sql(migration, is_backward=is_backward)
        for drop in info.sql_drops
    }


def find_sql_additions(migration: Migration, *, is_backward: bool) -> Names:
    """Return the tables, views, and columns that a migration's SQL adds."""
    return {
        ColumnOrTable(addition.name, addition.column)
        for info in _describe_sql(migration, is_backward=is_backward)
        for addition in info.sql_additions
    }


def _describe_sql(migration: Migration, *, is_backward: bool) -> list[OperationInfo]:
    infos = analyze_migration(migration)
    if is_backward:
        return [info.reverse_sql_info for info in infos]
    return infos


def find_tables_and_columns(state: ProjectState) -> Names:
    """Return the tables and columns of every managed model in a state."""
    columns = set(find_columns(state, state.models))
    tables = {ColumnOrTable(column.table) for column in columns}
    return columns | tables


def get_name(
    state: ProjectState, model: ModelKey, field_name: str
) -> ColumnOrTable | None:
    """Return a field's column, without rendering any models.

    For a many-to-many field, return the ``id`` column of its automatic join table.
    """
    field = find_field(state, *model, field_name)
    if field is None:
        return None
    if field.many_to_many:
        join_table = get_join_table(field_name, field, model, state.models)
        return ColumnOrTable(join_table, "id") if join_table else None
    table = get_table(model, state.models)
    return ColumnOrTable(table, get_column(field_name, field))


def find_declared_columns(state: ProjectState) -> Names:
    """Return the columns of all models, even unmanaged ones, without rendering them."""
    names = set()
    for model, model_state in state.models.items():
        for field_name in model_state.fields:
            name = get_name(state, model, field_name)
            if name:
                names.add(name)
    return names
