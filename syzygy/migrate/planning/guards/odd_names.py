"""Refuse to make temporary changes under a name that the journal would reject."""

from collections.abc import Iterable, Iterator, Mapping

from django.db.migrations import Migration
from django.db.migrations.operations.fields import FieldOperation
from django.db.migrations.state import ModelState

from syzygy.analysis.fields import get_table
from syzygy.analysis.operation_info import analyze_migration
from syzygy.analysis.states import ModelKey
from syzygy.database.journal.validation import CONTROL_CHARACTER
from syzygy.diagnostics import Diagnostic, Level, make_refusal
from syzygy.diagnostics.codes import UNRECORDABLE_NAME
from syzygy.utils.output import format_string


def refuse_control_characters(
    migrations: Iterable[Migration], models: Mapping[ModelKey, ModelState]
) -> None:
    """Refuse to change anything in ``models`` that has such a character in its name."""
    for migration in migrations:
        if error := diagnose_names(migration, find_names(migration, models)):
            raise make_refusal(error, "Nothing was changed.")


def diagnose_names(migration: Migration, names: Iterable[str]) -> Diagnostic | None:
    """Return an error if the journal can't store one of a migration's names."""
    for name in names:
        if CONTROL_CHARACTER.search(name):
            return Diagnostic(
                Level.ERROR,
                code=UNRECORDABLE_NAME,
                location=str(migration),
                reason=f"The name {format_string(name)} has a control character.",
                advice="Choose another name, or use a plain migrate with downtime.",
            )
    return None


def find_names(
    migration: Migration, models: Mapping[ModelKey, ModelState]
) -> Iterator[str]:
    """Yield the names in the database that a migration's temporary changes may use."""
    for info in analyze_migration(migration):
        if info.model is None or info.model not in models:
            continue
        operation = info.operation
        fields = models[info.model].fields
        if isinstance(operation, FieldOperation):
            changed = [fields.get(operation.name), getattr(operation, "field", None)]
        else:
            changed = [*fields.values()]
        yield get_table(info.model, models)
        yield str(getattr(operation, "name", ""))
        for field in filter(None, changed):
            yield field.db_column or ""
