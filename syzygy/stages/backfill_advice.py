"""The advice on a data migration that gives a new field its values."""

from collections.abc import Iterable
from typing import NamedTuple

from django.db.migrations import AddField, AlterField, Migration

from syzygy.stages.description import Description, Effect, describe, get_parts
from syzygy.stages.fields import is_automatic_timestamp
from syzygy.stages.mentions import read_words

# The words by which Python code and SQL change rows that exist.
UPDATES = {"bulk_update", "save", "update"}
WRITES = {*UPDATES, "bulk_create", "create", "delete", "get_or_create", "insert"}


class SuggestedBackfill(NamedTuple):
    """The position of a data migration, and the source of a ``Backfill`` for it."""

    position: int
    source: str


def suggest_backfills(
    migration: Migration, earlier: Iterable[Description] = ()
) -> list[SuggestedBackfill]:
    """Return a ``Backfill`` for each new field that a migration seems to fill.

    ``earlier`` has the operations of the app's earlier migrations in the rollout.
    Return none if anything else in the migration may need the values at once.
    """
    descriptions = describe(migration.operations, migration.app_label)
    parts = get_parts(descriptions)
    if any(part.renamed for part in parts):
        return []
    drops = [part.dropped for part in parts if part.dropped]
    dropped_names = {drop.name.lower() or drop.model[1] for drop in drops}
    backfills = []
    for position, description in enumerate(descriptions):
        if not any(part.may_write_rows for part in description.parts):
            continue
        words = read_words(description, migration)
        only_updates = words & UPDATES and words & WRITES <= UPDATES
        if description.effect is not Effect.DATA_ONLY or not only_updates:
            return []
        sources = [
            _write_backfill(other.operation, parts)
            for other in [*earlier, *descriptions[:position]]
            if isinstance(other.operation, AddField) and _names(words, other.operation)
        ]
        if not sources or words & dropped_names:
            return []
        backfills += [SuggestedBackfill(position, source) for source in sources]
    return backfills


def _names(words: set[str], addition: AddField) -> bool:
    """Return whether code names a new column, and its model or table."""
    name = addition.name_lower
    if addition.field.many_to_many or words.isdisjoint({name, f"{name}_id"}):
        return False
    return any(addition.model_name_lower in word.split("_") for word in words)


def _write_backfill(addition: AddField, parts: Iterable[Description]) -> str:
    fields = [addition.field]
    for part in parts:
        other = part.operation
        if isinstance(other, AlterField) and other.is_same_field_operation(addition):
            fields.append(other.field)
    has_default = any(
        field.has_default() or field.has_db_default() or is_automatic_timestamp(field)
        for field in fields
    )
    arguments = f'"{addition.model_name}", "{addition.name}", from_row=...'
    if has_default or not addition.field.null:
        arguments += ", where=models.Q()"
    return f"Backfill({arguments})"


def describe_backfills(backfills: list[SuggestedBackfill]) -> str:
    """Return the advice to replace data migrations, or "" without ``backfills``."""
    if not backfills:
        return ""
    lines = [
        "Replace the code that fills the field with this, from syzygy.operations, in a "
        "migration of its own with stage = Stage.POST_DEPLOY and atomic = False:",
        *(f"  {backfill.source}" for backfill in backfills),
        "from_row is a function that returns the value for a row. Operations that need "
        "the values, such as NOT NULL, belong in a later migration.",
    ]
    if any("where=" in backfill.source for backfill in backfills):
        lines.append(
            "Q() selects all rows. If the new release writes values that from_row "
            "can't compute, select only the rows that still have the default."
        )
    lines.append(
        "The values then arrive after the rollout. If that is too late, see "
        '"Compute values that the new release needs at once" in the documentation. '
        'If their source is being removed, see "Copy a field" in the documentation.'
    )
    return "\n".join(lines)
