"""Stop ``migrate APP NAME`` from leaving a conversion's fields out of sync.

That command gives up on the migrations after NAME, and drops their sync triggers. If it
stopped between a conversion's ``AddField`` and its ``ConvertFields``, both releases
could go on writing their own columns, and one release's values would later be lost.
"""

from django.core.management import CommandError
from django.db.migrations import Migration

from syzygy.database.journal.loader import History, Loader
from syzygy.diagnostics import Paragraph, make_error
from syzygy.migrate.conversion_search import find_conversions, find_converted_fields
from syzygy.migrate.planning.ownership import find_ownership
from syzygy.migrate.planning.request import Goal
from syzygy.migrate.planning.selection import Selection
from syzygy.operations import ConvertFields
from syzygy.stages.ordering.split import get_graph_key
from syzygy.utils.output import format_database_options


def refuse_abandoned_conversion(history: History, selection: Selection) -> None:
    """Refuse to drop a live conversion's sync triggers but keep all of its fields."""
    if selection.request.goal is not Goal.MIGRATION:
        return
    loader = history.loader
    journal = loader.journal
    for migration in loader.get_unapplied():
        for app_label, operation in find_conversions([migration]):
            state = history.get_state(selection.schedule.migration_plan)
            conversion = operation.bind(history.connection, app_label, state)
            if conversion is None or not conversion.is_in_sync():
                continue
            entry = conversion.find_entry(journal)
            is_ended = entry and find_ownership(journal, loader, selection).owns(entry)
            if is_ended and migration not in selection.schedule.running:
                raise _make_refusal(loader, migration, operation)


def _make_refusal(
    loader: Loader, migration: Migration, operation: ConvertFields
) -> CommandError:
    options = format_database_options(loader.journal.connection.alias)
    old_names = ", ".join(operation.backwards)
    new_names = ", ".join(operation.forwards)
    advice = [
        Paragraph(
            "To finish the conversion once the old release has stopped, run:",
            code=f"migrate {migration.app_label}{options}",
        )
    ]
    if target := _find_target_before(loader, migration, operation):
        advice.append(
            Paragraph(
                "To cancel it once the new release has stopped, run the command below. "
                f"It unapplies every migration after {target}, which drops {new_names} "
                "and any other fields that they added.",
                code=f"migrate {migration.app_label} {target}{options}",
            )
        )
    return make_error(
        "abandoned-conversion",
        f"This command would abandon the conversion in {migration}. Nothing was "
        "changed.",
        tuple(advice),
        reason=(
            f"It would drop the sync triggers but keep both {old_names} and "
            f"{new_names}, so one release's writes to {operation.model_name} could be "
            "lost."
        ),
    )


def _find_target_before(
    loader: Loader, migration: Migration, operation: ConvertFields
) -> str | None:
    """Return the name of the app's last migration that has none of the new fields."""
    new_fields = [
        field
        for field in find_converted_fields(loader.graph, [migration])
        if field.conversion is operation
    ]
    for key in loader.graph.forwards_plan(get_graph_key(migration)):
        ancestor = loader.get_node(key)
        if any(field.is_added_by([ancestor]) for field in new_fields):
            parents = sorted(
                parent.key for parent in loader.graph.node_map[key].parents
            )
            names = [name for label, name in parents if label == migration.app_label]
            return max(names, default=None)
    return None
