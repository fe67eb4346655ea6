"""The advice on a data migration that gives a new field its values."""

from collections.abc import Iterable
from typing import NamedTuple

from django.db.migrations import AddField, Migration
from django.db.models import Field

from syzygy.analysis.description import Description, Effect, describe, get_parts
from syzygy.analysis.fields import has_computed_default
from syzygy.stages.references import read_words

# The words by which Python code and SQL change rows that exist.
UPDATES = {"bulk_update", "save", "update"}
WRITES = {*UPDATES, "bulk_create", "create", "delete", "get_or_create", "insert"}

_MAY_BE_STALE = (
    "This keeps the values that the new release has set. If they follow from columns "
    "that the old release changes, compute all of them again with where=models.Q()."
)
_SELECTS_ALL = "Q() selects all rows, and overwrites what the new release has written."
_WITHOUT_DEFAULT = (
    "Give its AddField null=True and no default, so that NULL marks the rows to fill. "
    "Set the default in a later migration."
)


class SuggestedBackfill(NamedTuple):
    """The position of a data migration, and the source of a ``Backfill`` for it."""

    position: int
    source: str
    # What the project has to know about the rows that it selects.
    note: str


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
        additions = [
            other.operation
            for other in [*earlier, *descriptions[:position]]
            if isinstance(other.operation, AddField) and _names(words, other.operation)
        ]
        if description.effect is not Effect.DATA_ONLY or words & dropped_names:
            return []
        if not additions and words & WRITES:
            continue  # A clean-up or a seed, which doesn't use the new fields.
        only_updates = words & UPDATES and words & WRITES <= UPDATES
        if not additions or not only_updates:
            return []
        backfills += [_suggest(position, addition) for addition in additions]
    return backfills


def _names(words: set[str], addition: AddField) -> bool:
    """Return whether code names a new column, and its model or table."""
    name = addition.name_lower
    if addition.field.many_to_many or words.isdisjoint({name, f"{name}_id"}):
        return False
    return any(addition.model_name_lower in word.split("_") for word in words)


def _suggest(position: int, addition: AddField) -> SuggestedBackfill:
    """Return a ``Backfill`` for the rows that still have the field's initial value."""
    field = addition.field
    arguments = f'"{addition.model_name}", "{addition.name}", from_row=...'
    note = _MAY_BE_STALE
    if has_computed_default(field):
        note = _WITHOUT_DEFAULT
    else:
        # A foreign key's own method needs the class of its target.
        initial = (
            field.db_default if field.has_db_default() else Field.get_default(field)
        )
        if type(initial) in {bool, int, str}:
            arguments += f", where=models.Q({addition.name}={initial!r})"
        elif initial is not None:
            arguments += ", where=models.Q()"
            note = _SELECTS_ALL
    return SuggestedBackfill(position, f"Backfill({arguments})", note)


def describe_backfills(backfills: list[SuggestedBackfill]) -> str:
    """Return the advice to replace data migrations, or "" without ``backfills``."""
    if not backfills:
        return ""
    lines = [
        "Replace the code that fills the field with a Backfill from syzygy.operations. "
        "Give it a migration with stage = Stage.POST_DEPLOY and atomic = False:",
        *(f"  {backfill.source}" for backfill in backfills),
        "from_row is a function that returns the value for a row. Operations that need "
        "the values, such as NOT NULL, belong in a later migration.",
    ]
    lines += dict.fromkeys(backfill.note for backfill in backfills)
    lines.append(
        "The values then arrive after the rollout. If that is too late, see "
        '"Compute values that the new release needs at once" in the documentation. '
        'If their source is being removed, see "Copy a field" in the documentation.'
    )
    return "\n".join(lines)
