"""Write the renames that keep their columns and their tables."""

from collections.abc import Iterator
from typing import NamedTuple

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.autodetector import MigrationAutodetector
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ModelState, ProjectState
from django.db.models import Field

from syzygy.stages.fields import (
    find_field,
    get_column,
    get_join_table,
    get_related_model,
    has_column,
)
from syzygy.stages.new_release import FieldKey


class _KeptColumn(NamedTuple):
    """A removed field whose column a new field of the same model has."""

    old_model: ModelState
    old_key: FieldKey
    new_key: FieldKey
    # The old field, with the column as its db_column.
    pinned_field: Field


class RenameDetector(MigrationAutodetector):
    """Django's autodetector, for which a field that keeps its column is renamed.

    Django detects a rename only if no other option changes. Otherwise it drops the
    column with its values, and adds it again. This class writes up to three operations
    instead: one sets ``db_column``, one renames the field, and one alters it.
    """

    old_field_keys: set[FieldKey]
    new_field_keys: set[FieldKey]
    renamed_fields: dict[FieldKey, str]

    def create_renamed_fields(self) -> None:
        """Find the fields that keep their columns, and let Django ask about others."""
        self._kept_columns = list(self._find_kept_columns())
        for kept in self._kept_columns:
            _, _, old_name = kept.old_key
            self.renamed_fields[kept.new_key] = old_name
            self.old_field_keys.remove(kept.old_key)
            self.old_field_keys.add(kept.new_key)
        super().create_renamed_fields()

    def _find_kept_columns(self) -> Iterator[_KeptColumn]:
        added_by_column = {}
        for new_key in sorted(self.new_field_keys - self.old_field_keys):
            app_label, model_name, name = new_key
            field = self.to_state.models[app_label, model_name].fields[name]
            if has_column(field):
                column = get_column(name, field)
                added_by_column[app_label, model_name, column] = new_key

        for old_key in sorted(self.old_field_keys - self.new_field_keys):
            app_label, model_name, name = old_key
            model = app_label, model_name
            old_model_name = self.renamed_models.get(model, model_name)
            old_model = self.from_state.models[app_label, old_model_name]
            field = old_model.fields[name].clone()
            field.db_column = get_column(name, field)
            added = added_by_column.get((*model, field.db_column))
            if added is None or not has_column(field):
                continue
            if field.remote_field:
                # Models are renamed before their fields are.
                target = ".".join(get_related_model(field, (app_label, old_model_name)))
                field.remote_field.model = self.renamed_models_rel.get(target, target)
            yield _KeptColumn(old_model, old_key, added, field)

    def generate_renamed_fields(self) -> None:
        """Add the operations that rename fields."""
        super().generate_renamed_fields()
        for kept in self._kept_columns:
            app_label, model_name, old_name = kept.old_key
            _, _, new_name = kept.new_key
            if not kept.old_model.fields[old_name].db_column:
                pinning = ops.AlterField(model_name, old_name, kept.pinned_field)
                self.add_operation(app_label, pinning)
            rename = ops.RenameField(model_name, old_name, new_name)
            self.add_operation(app_label, rename)

    def generate_altered_fields(self) -> None:
        """Add the operations that alter fields, including the renamed ones."""
        # Django compares only the fields whose names stay the same.
        renamed_fields = dict(self.renamed_fields)
        for kept in self._kept_columns:
            _, _, new_name = kept.new_key
            kept.old_model.fields[new_name] = kept.pinned_field
            self.renamed_fields[kept.new_key] = new_name
        super().generate_altered_fields()
        self.renamed_fields = renamed_fields
        for kept in self._kept_columns:
            _, _, new_name = kept.new_key
            del kept.old_model.fields[new_name]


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
