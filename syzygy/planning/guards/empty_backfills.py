"""Finds the ``Backfill`` operations that can select no row, whatever the data."""

from collections.abc import Iterable, Iterator
from itertools import chain

from django.db.migrations import AddField, Migration
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.utils import resolve_relation
from django.db.models import NOT_PROVIDED, Field

from syzygy.analysis.description import flatten
from syzygy.analysis.fields import get_options, has_column, has_table
from syzygy.analysis.graph import MigrationKey, get_ancestry, get_migration
from syzygy.exceptions import StageError
from syzygy.operations import Backfill
from syzygy.stages.recipes import EXPLAIN_RECIPES
from syzygy.states import ModelKey, State

_ONLY_NULLS = (
    'Without "where", only NULLs are filled. To initialize the field, add it with '
    "null=True and no default. To derive it from other fields, pass where=models.Q(), "
    f'which overwrites all rows. "{EXPLAIN_RECIPES}" has the conditions of both.'
)


def find_empty_backfills(
    graph: MigrationGraph, keys: Iterable[MigrationKey]
) -> Iterator[StageError]:
    """Yield an error for each such operation in the migrations with these keys."""
    checked = []
    for key in keys:
        operations = flatten(get_migration(graph, key).operations)
        if any(isinstance(operation, Backfill) for operation in operations):
            checked.append(key)
    state = State()
    for key in get_ancestry(graph, checked):
        migration = get_migration(graph, key)
        for operation in migration.operations:
            for part in flatten([operation]):
                if isinstance(part, Backfill) and key in checked:
                    fix = _find_fix(part, migration.app_label, state)
                    fix = fix or _find_fix_for_default(part, migration, graph)
                    if fix:
                        reason = f"{part.describe()} can select no row."
                        yield StageError(migration, reason, fix)
            operation.state_forwards(migration.app_label, state)


def _find_fix(backfill: Backfill, app_label: str, state: State) -> str | None:
    model = app_label, backfill.model_name.lower()
    if not has_table(get_options(model, state.models)):
        return "Migrations skip proxy and unmanaged models. Name a managed model."
    field = _find_field(model, backfill.name, state)
    if field is None:
        return None  # It may be inherited from an app that isn't loaded.
    if field.generated or not has_column(field):
        return f'The field has no column to write. For links, see "{EXPLAIN_RECIPES}".'
    if backfill.where is None and not field.null:
        return f"The field is NOT NULL. {_ONLY_NULLS}"
    return None


def _find_fix_for_default(
    backfill: Backfill, migration: Migration, graph: MigrationGraph
) -> str | None:
    """Return a fix if the field was just added, with a default in place of NULL."""
    if backfill.where is not None:
        return None
    keys = [key for key in migration.dependencies if key[0] == migration.app_label]
    recent = [migration, *(get_migration(graph, key) for key in keys if key in graph)]
    for operation in flatten(chain.from_iterable(each.operations for each in recent)):
        if not isinstance(operation, AddField) or operation.name != backfill.name:
            continue
        field = operation.field
        defaults = field.default, field.db_default
        has_value = any(
            each is not None and each is not NOT_PROVIDED for each in defaults
        )
        if has_value and operation.model_name_lower == backfill.model_name.lower():
            return f"The rows get the default of the new field. {_ONLY_NULLS}"
    return None


def _find_field(model: ModelKey, name: str, state: State) -> Field | None:
    """Return a field of a model or of its parents, also by the name of its column."""
    if model not in state.models:
        return None
    fields = state.models[model].fields
    field: Field | None = fields.get(name) or fields.get(name.removesuffix("_id"))
    for base in state.models[model].bases:
        if field is None and isinstance(base, str):
            field = _find_field(resolve_relation(base, *model), name, state)
    return field
