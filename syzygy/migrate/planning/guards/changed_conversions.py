"""Refuse a conversion that was edited after its sync triggers were created.

The triggers, and the rows that they've converted, still follow the old expressions.
"""

from syzygy.constants import Stage
from syzygy.database.journal.records import EntryKind
from syzygy.database.rows.conversions import make_changed_conversion_error
from syzygy.migrate.conversion_search import find_conversions
from syzygy.migrate.transitional.schema import TransitionalSchema
from syzygy.stages.ordering.split import get_key
from syzygy.stages.schedule import Schedule


def refuse_changed_conversion(
    schema: TransitionalSchema, schedule: Schedule, stage: Stage
) -> None:
    """Refuse to go forward with sync triggers that don't match their migration."""
    connection = schema.journal.connection
    if schedule.is_backward or not find_conversions(schedule.selected):
        return
    entries = [
        entry
        for entry in schema.journal.get_entries()
        if entry.key.kind is EntryKind.SYNC_TRIGGER
    ]
    if not entries:
        return
    selected = {get_key(migration) for migration in schedule.selected}
    for migration in schedule.selected:
        bound = [
            operation.bind(connection, app_label, schema.models)
            for app_label, operation in find_conversions([migration])
        ]
        conversions = [conversion for conversion in bound if conversion]
        for conversion in conversions:
            own = conversion.find_entry(schema.journal)
            if own and own.owner in selected - {get_key(migration)}:
                continue  # An earlier migration converts between the same columns.
            conversion.require_same_expressions(conversion.forwards)
            if stage is Stage.PRE_DEPLOY:  # After that, nothing reads the old fields.
                conversion.require_same_expressions(conversion.backwards)
        if not bound or None in bound:
            continue
        # A trigger is named after its columns, so one with another name was created
        # when the conversion had other fields.
        names = {conversion.find_trigger_name() for conversion in conversions}
        for entry in entries:
            _, table, name = entry.key
            is_outdated = entry.owner == get_key(migration) and name not in names
            if is_outdated and schema.backend.triggers.exist(name):
                raise make_changed_conversion_error(table, connection.alias)
