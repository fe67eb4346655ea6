"""Rewrite the renames that Django detects, so that they keep their tables."""

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.stages.fields import find_field, get_join_table


def keep_tables(migration: Migration, state: ProjectState) -> list[Operation]:
    """Return the operations, rewritten so that renames with ``db_table`` keep tables.

    For a renamed model whose ``db_table`` is its old table, Django would rename the
    table twice. For such a many-to-many field, it would drop the join table with its
    rows, and create it again.
    """
    table_alterations = {}
    additions_by_table = {}
    for operation in migration.operations:
        if isinstance(operation, ops.AlterModelTable):
            table_alterations[operation.name_lower] = operation
        elif isinstance(operation, ops.AddField):
            join_table = getattr(operation.field, "db_table", None)
            additions_by_table[join_table] = operation

    rewritten = list(migration.operations)
    for operation in migration.operations:
        if isinstance(operation, ops.RenameModel):
            alteration = table_alterations.get(operation.new_name_lower)
            if alteration is not None:
                _set_table_before_rename(rewritten, operation, alteration)
        elif isinstance(operation, ops.RemoveField):
            model = (migration.app_label, operation.model_name_lower)
            old_field = find_field(state, *model, operation.name)
            if old_field is None:
                continue
            join_table = get_join_table(operation.name, old_field, model, state.models)
            addition = additions_by_table.get(join_table)
            if addition and addition.is_same_model_operation(operation):
                _replace_with_rename(rewritten, operation, addition)
    return rewritten


def _set_table_before_rename(
    rewritten: list[Operation],
    rename: ops.RenameModel,
    alteration: ops.AlterModelTable,
) -> None:
    """Move a change of ``db_table`` before the rename, which then keeps the table."""
    rewritten.remove(alteration)
    position = rewritten.index(rename)
    moved = ops.AlterModelTable(rename.old_name, alteration.table)
    rewritten.insert(position, moved)


def _replace_with_rename(
    rewritten: list[Operation], removal: ops.RemoveField, addition: ops.AddField
) -> None:
    """Alter and rename a field, instead of removing it and adding another one."""
    model_name = removal.model_name
    old_name = removal.name
    position = rewritten.index(removal)
    rewritten[position] = ops.AlterField(model_name, old_name, addition.field)
    position = rewritten.index(addition)
    rewritten[position] = ops.RenameField(model_name, old_name, addition.name)
