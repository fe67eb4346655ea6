"""Find rollbacks that would lose track of a table's temporary changes.

A migration *takes over* a table when it creates a model for it in the state only.
That's how you add a ``through`` model to a join table or move a model to another app.
Unapplying the migration removes the model but leaves the table. The trouble is that a
command only cleans up temporary changes after its last migration, and it needs the
model to do so.
"""

from collections.abc import Container, Iterator, Sequence

from django.db.migrations import AddField, CreateModel, Migration
from django.db.migrations.state import ProjectState
from django.db.migrations.utils import resolve_relation

from syzygy.analysis.columns import ColumnOrTable, find_tables_and_columns
from syzygy.analysis.fields import find_field, get_table, is_managed
from syzygy.analysis.operation_info import find_state_only_models
from syzygy.analysis.states import ModelKey
from syzygy.database.journal.loader import History
from syzygy.migrate.transitional import strategies
from syzygy.migrate.transitional.elements import ElementKey, field_key
from syzygy.migrate.transitional.schema import TransitionalSchema
from syzygy.migrate.transitional.translation import find_element
from syzygy.stages.ordering.split import FirstPart
from syzygy.stages.schedule import Schedule


def find_relaxed(
    schema: TransitionalSchema, schedule: Schedule, history: History
) -> Iterator[tuple[Migration, str]]:
    """Yield the migrations that would strand a table's temporary changes if unapplied.

    Each one creates a model for an existing table, in the state only. Unapplying it
    removes the model, which is needed to clean up those changes. Each item is a pair of
    the migration and the table's name.
    """
    if not schedule.is_backward:
        return
    migration_plan = schedule.migration_plan
    running = schedule.running
    for position, migration in enumerate(running):
        if isinstance(migration, FirstPart):
            # Skip the first half of a migration that's split between the stages. The
            # caller's error would advise running "migrate APP NAME" for this migration,
            # and that command would apply its second half.
            continue
        for model in find_state_only_models(migration, CreateModel):
            state = history.get_state(migration_plan[:position])
            if model not in state.models:
                continue
            table = get_table(model, state.models)
            reverted_state = history.get_state(migration_plan[: position + 1])
            if _has_model_for(table, reverted_state):
                continue
            final_state = history.get_state(migration_plan)
            if not _is_table_kept(model, state, final_state):
                continue
            reverted_first = running[:position]
            added = _find_added_fields(migration)
            if _is_relaxed(model, state, schema, reverted_first, ignored=added):
                yield migration, table


def _find_added_fields(migration: Migration) -> set[ElementKey]:
    """Return the fields whose columns are dropped when a migration is unapplied."""
    return {
        field_key((migration.app_label, operation.model_name_lower), operation.name)
        for operation in migration.operations
        if isinstance(operation, AddField)
    }


def _has_model_for(table: str, state: ProjectState) -> bool:
    """Return whether a state has a managed model for a table."""
    for model, model_state in state.models.items():
        if is_managed(model_state.options) and get_table(model, state.models) == table:
            return True
    return False


def _is_table_kept(
    model: ModelKey, state: ProjectState, final_state: ProjectState
) -> bool:
    """Return whether the table of a model in ``state`` survives to ``final_state``."""
    table = get_table(model, state.models)
    if ColumnOrTable(table) in find_tables_and_columns(final_state):
        return True
    # The migration that gave a join table a "through" model may also have renamed the
    # table, in which case it has a different name in final_state. Look for the
    # many-to-many field instead, since the table exists as long as the field does.
    relation = _find_relation_through(model, state)
    if relation is None:
        return False
    field = find_field(final_state, *relation.model, relation.field_name)
    return field is not None


def _find_relation_through(model: ModelKey, state: ProjectState) -> ElementKey | None:
    """Return the many-to-many field that has ``model`` as its ``through`` model."""
    for (app_label, model_name), model_state in state.models.items():
        for name, field in model_state.fields.items():
            through = getattr(field.remote_field, "through", None)
            if not through:
                continue
            if resolve_relation(through, app_label, model_name) == model:
                return ElementKey(app_label, model_name, name)
    return None


def _is_relaxed(
    model: ModelKey,
    state: ProjectState,
    schema: TransitionalSchema,
    reverted: Sequence[Migration],
    ignored: Container[ElementKey],
) -> bool:
    """Return whether a model will have temporary changes after unapplying ``reverted``.

    ``state`` is the state without those migrations, and ``schema`` is the current one.
    Changes to the fields in ``ignored`` don't count.
    """
    for _, entry in schema.entries:
        key = find_element(state, entry.key)
        if key is not None and key.model == model and key not in ignored:
            return True
    # Unapplying a migration leaves the same temporary changes as postponing it, so ask
    # relax() what postponing these would need. It expects them in forward order.
    in_applying_order = reverted[::-1]
    elements = strategies.relax(in_applying_order, state, schema.connection)
    model_elements = {
        key: element
        for key, element in elements.items()
        if key.model == model and key not in ignored
    }
    strict_schema = TransitionalSchema(schema.journal, state, known_defaults={})
    return any(strict_schema.compare(model_elements))
