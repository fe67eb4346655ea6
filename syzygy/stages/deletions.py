"""Which removals of fields a deleted model has nothing to do with.

A deletion usually waits for each earlier removal of a field, which may refer to the
model. Only the project state tells whether it does. That state is built from the files,
so the answer stays the same after either migration is applied.
"""

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.utils import field_references

from syzygy.analysis.fields import find_field
from syzygy.analysis.graph import MigrationKey, get_migration
from syzygy.analysis.operation_info import FieldOrModel, analyze_migration
from syzygy.analysis.states import State
from syzygy.constants import Stage
from syzygy.stages.declarations import find_declared
from syzygy.stages.split import FirstPart, get_graph_key


def find_unrelated_fields(
    graph: MigrationGraph, later: Migration, earlier: Migration
) -> set[FieldOrModel]:
    """Return the fields that ``earlier`` removes, and ``later`` needn't wait for.

    They neither belong nor refer to a model that ``later`` deletes. The result is empty
    unless ``later`` declares that it runs before the rollout.
    """
    if isinstance(later, FirstPart):
        return set()  # The project hasn't declared its stage.
    declared = find_declared(later)
    if declared is None or declared.stage is not Stage.PRE_DEPLOY:
        return set()
    deleted_models = {drop.model for drop in _find_drops(later) if not drop.name}
    removed_fields = {drop for drop in _find_drops(earlier) if drop.name}
    if not deleted_models or not removed_fields:
        return set()

    *predecessors, _ = graph.forwards_plan(get_graph_key(earlier))
    state = State()
    for key in predecessors:
        get_migration(graph, key).mutate_state(state, preserve=False)
    since_removal = set(graph.forwards_plan(get_graph_key(later))) - set(predecessors)
    # After a rename, the names in the state may not be those of the deleted models.
    is_renamed = any(_renames_model(graph, key) for key in since_removal)

    unrelated = set()
    for removed in removed_fields:
        field = find_field(state, *removed.model, removed.name)
        if field is None or removed.model in deleted_models:
            continue
        if field.is_relation and is_renamed:
            continue
        if not any(
            field_references(removed.model, field, model) for model in deleted_models
        ):
            unrelated.add(removed)
    return unrelated


def _find_drops(migration: Migration) -> list[FieldOrModel]:
    return [info.dropped for info in analyze_migration(migration) if info.dropped]


def _renames_model(graph: MigrationGraph, key: MigrationKey) -> bool:
    infos = analyze_migration(get_migration(graph, key))
    return any(info.renamed and not info.renamed.old.name for info in infos)
