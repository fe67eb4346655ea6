"""What ``migrate`` warns of before its first step. None of it stops the command."""

from collections.abc import Iterator

from syzygy.changes.schema import TransitionalSchema
from syzygy.journal.loader import History
from syzygy.journal.records import Kind
from syzygy.planning import rewritten_history
from syzygy.planning.selection import Selection
from syzygy.rows.orphans import describe_orphans
from syzygy.steps.database import Database


def find_warnings(
    database: Database, history: History, selection: Selection
) -> Iterator[str]:
    """Yield what the user has to know before the first step."""
    if not database.journal.exists():
        return
    stranded = rewritten_history.find_stranded(history)
    if stranded:
        yield rewritten_history.advise_on_stranded(history.loader, stranded)
    yield from rewritten_history.describe_unrecorded_changes(history.loader)
    if selection.request.abandons_later_migrations:
        schema = database.read_schema(history.get_state())
        yield from _describe_orphaned_rows(schema, selection)


def _describe_orphaned_rows(
    schema: TransitionalSchema, selection: Selection
) -> Iterator[str]:
    """Yield a warning for each dropped foreign key that fails the old release."""
    for key, entry in schema.entries:
        is_foreign_key = entry.key.kind is Kind.DROPPED_FOREIGN_KEY
        if not is_foreign_key or not selection.withdraws(entry.owner):
            continue
        model = schema.models.apps.get_model(*key.model)
        for line in describe_orphans(model, key.field_name, schema.connection):
            yield f"The old release may fail to read these rows. {line}"
