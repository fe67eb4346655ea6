"""Predict whether migrations may touch a large table, without generating their SQL.

Syzygy needs a migration's SQL in advance to run it without blocking writes, and to
enforce ``MIGRATION_LONG_LOCK_LIMIT``. Generating that SQL is only worthwhile if a large
table is involved. This module only checks the sizes of tables that the migrations may
touch, because reading a table's size means waiting for any locks on it.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.fields import FieldOperation
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.analysis.fields import (
    find_field,
    get_default_table,
    get_join_table,
    get_options,
    get_table,
    get_target,
    has_constraint,
    has_table,
)
from syzygy.analysis.operation_info import Effect, OperationInfo, analyze_migration
from syzygy.analysis.states import ModelKey
from syzygy.database.journal.records import Entry, EntryKind
from syzygy.migrate.steps.database import Database
from syzygy.migrate.transitional.elements import get_state_field
from syzygy.migrate.transitional.translation import find_element


def may_touch_large_table(
    database: Database, migrations: Iterable[Migration], state: ProjectState
) -> bool:
    """Return whether applying or unapplying migrations may lock or read a large table.

    ``state`` is the state in which the migrations aren't applied. A table's size
    includes its partitions. Tables used by Python code are ignored: they can't be
    determined, and none of the safety checks need them.
    """
    if not database.is_in_use or not database.backend.features.backfills_online:
        return False
    tables: set[str] = set()
    for migration in migrations:
        for info in analyze_migration(migration):
            if _may_reach_any_table(info, state):
                return True
            tables.update(_find_tables(info, state))
            if info.is_sql:
                for sql in (info.sql, info.reverse_sql):
                    tables.update(database.backend.analyzer.find_named_tables(sql))
    return any(database.is_large(table) for table in sorted(tables))


def has_change_of_large_table(database: Database, state: ProjectState) -> bool:
    """Return whether cleaning up temporary changes may lock or read a large table.

    ``state`` is the state of the applied migrations.
    """
    if not database.is_in_use or not database.backend.features.backfills_online:
        return False
    entries = database.journal.get_entries()
    is_large = cache(database.is_large)  # Many entries may be about the same table.
    return any(_is_about_large_table(is_large, entry, state) for entry in entries)


def _is_about_large_table(
    is_large: Callable[[str], bool], entry: Entry, state: ProjectState
) -> bool:
    kind = entry.key.kind
    if kind is EntryKind.UNFINISHED_STATEMENT:
        return True  # The table only appears in the entry's SQL, so assume it's large.
    key = find_element(state, entry.key) if kind.is_transitional else None
    if key is None:
        return False
    tables = {entry.key.table}
    if key.is_field:
        name = key.field_name
        field = get_state_field(state, key)
        if kind is EntryKind.WIDENED_COLUMN and _may_be_referenced(name, field, state):
            return True
        tables.update(_find_related_tables(name, field, key.model, state))
    return any(map(is_large, sorted(tables)))


def _may_reach_any_table(info: OperationInfo, state: ProjectState) -> bool:
    """Return whether an operation may affect tables that can't be listed in advance.

    When a model is renamed or a field is altered, Django also alters the foreign keys
    that point to it, and any foreign keys that point to those. Only the generated SQL
    would show which tables that involves. Renaming a field is treated like altering it,
    since a later operation may alter the field under its new name.
    """
    operation = info.operation
    if isinstance(operation, ops.RenameModel):
        return True
    if isinstance(operation, ops.AlterField | ops.RenameField) and info.model:
        fields = _find_fields(info, info.model, state)
        return any(_may_be_referenced(name, field, state) for name, field in fields)
    return info.effect is Effect.KNOWN and not info.model and not info.added


def _may_be_referenced(name: str, field: Field, state: ProjectState) -> bool:
    """Return whether a foreign key may refer to a field."""
    if field.primary_key:
        return True
    if not field.unique:
        return False
    return any(
        name in getattr(other, "to_fields", ())
        for model in state.models.values()
        for other in model.fields.values()
    )


def _find_tables(info: OperationInfo, state: ProjectState) -> Iterator[str]:
    """Yield the table of an operation's model and the tables it's related to.

    ``state`` may not include the effects of earlier operations. For example, if an
    earlier ``CreateModel`` set a custom ``db_table``, an ``AddField`` on that model
    won't yield the right name. That's fine, because the caller combines the results for
    all of the operations, and the ``CreateModel`` does yield it.
    """
    operation = info.operation
    model = info.added.model if info.added else info.model
    if model is None or not _may_touch_table(info, model, state):
        return
    if isinstance(operation, ops.CreateModel):
        yield operation.options.get("db_table") or get_default_table(model)
    else:
        yield get_table(model, state.models)
    if isinstance(operation, ops.AlterModelTable):
        yield operation.table or get_default_table(model)
    for name, field in _find_fields(info, model, state):
        yield from _find_related_tables(name, field, model, state)


def _may_touch_table(info: OperationInfo, model: ModelKey, state: ProjectState) -> bool:
    """Return whether an operation may lead to SQL being run on its model's table.

    Operations on unmanaged models normally don't. The exception is one that makes the
    model managed, since later operations can then alter the table.
    """
    operation = info.operation
    is_managed = has_table(get_options(model, state.models))
    if isinstance(operation, ops.CreateModel):
        return has_table(operation.options)
    if isinstance(operation, ops.AlterModelOptions):
        return not is_managed and has_table(operation.options)
    return is_managed and not isinstance(operation, ops.AlterModelManagers)


def _find_fields(
    info: OperationInfo, model: ModelKey, state: ProjectState
) -> Iterator[tuple[str, Field]]:
    """Yield (name, field) for the old and new versions of the fields being changed."""
    operation = info.operation
    if isinstance(operation, ops.CreateModel):
        yield from operation.fields
    elif isinstance(operation, FieldOperation):
        old_field = find_field(state, *model, operation.name)
        if old_field:
            yield operation.name, old_field
        if isinstance(operation, ops.AddField | ops.AlterField):
            yield operation.name, operation.field
    elif isinstance(operation, ops.DeleteModel | ops.AlterModelTable):
        model_state = state.models.get(model)
        if model_state:
            yield from model_state.fields.items()


def _find_related_tables(
    name: str, field: Field, model: ModelKey, state: ProjectState
) -> Iterator[str]:
    """Yield a field's many-to-many table and the table its foreign key references."""
    join_table = get_join_table(name, field, model, state.models)
    if join_table:
        yield join_table
    if has_constraint(field):
        target = get_target(field, model, state)
        yield get_table(target.model, state.models)
