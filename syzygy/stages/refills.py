"""Find the data migrations whose reverse refills what a rollback creates again.

A rollback inverts the stages, so it reverts a pre-deploy data migration last, when the
new release has stopped. That is too late for a reverse that copies values back into a
restored column or table, because the old release needs them when it starts.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from django.db.migrations import RunPython

from syzygy.stages.decision import JudgedMigration
from syzygy.stages.description import Description, Effect
from syzygy.stages.drops import Drop
from syzygy.stages.mentions import read_mentions

# Python code that calls none of these only reads or deletes rows.
_WRITING_METHODS = {
    *("bulk_create", "create", "get_or_create"),
    *("bulk_update", "save", "update", "update_or_create"),
    *("add", "set"),
    *("execute", "executemany"),
}


class Refill(NamedTuple):
    """A field or a model that a rollback restores, and a data migration may refill."""

    restored: Drop
    # Whether the reverse of the data migration mentions it, and writes rows.
    is_evident: bool


def find_reversed_code(judged: JudgedMigration) -> list[Description]:
    """Return the data operations of a migration that do something when reverted."""
    reversed_code = []
    for part in judged.parts:
        if part.conversion or not part.operation.reversible:
            continue
        if part.is_sql and not part.reverse_sql:
            continue
        if getattr(part.operation, "reverse_code", None) is RunPython.noop:
            continue
        if part.effect is Effect.DATA_ONLY:
            reversed_code.append(part)
    return reversed_code


def find_refills(
    judged: JudgedMigration, rollout: Sequence[JudgedMigration]
) -> Iterator[Refill]:
    """Yield what reverting a migration may refill, of all that later ones have dropped.

    ``rollout`` has the reverted migrations, in the order in which they were applied.
    """
    keys = [other.key for other in rollout]
    restored = []
    for later in rollout[keys.index(judged.key) + 1 :]:
        for drops in later.drops:
            restored += drops
    for part in find_reversed_code(judged):
        mentions = read_mentions(part, judged, only_copies=True, is_backward=True)
        writes = part.is_sql or not mentions.names.isdisjoint(_WRITING_METHODS)
        for drop in restored:
            if mentions.has_drop(drop, judged.models):
                yield Refill(drop, is_evident=writes)
            elif mentions.may_hide_use(drop.model, judged.models):
                yield Refill(drop, is_evident=False)
