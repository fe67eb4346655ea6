"""Catch conversions that would overwrite a field the new release still has.

``ConvertFields`` recomputes the old fields from the new ones whenever the new release
writes a row during the rollout, and for every row when the migration is unapplied.
That's only safe if the old fields are being removed.
"""

from collections.abc import Iterator

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph

from syzygy.analysis.graph import get_migration
from syzygy.analysis.operation_info import FieldOrModel, analyze_migration
from syzygy.exceptions import StageError
from syzygy.stages.ordering.split import get_key
from syzygy.stages.recipes import EXPLAIN
from syzygy.stages.rules.verdicts import CONVERT


def find_kept_fields(
    graph: MigrationGraph, migration: Migration
) -> Iterator[StageError]:
    """Yield an error for each conversion whose old fields are never removed.

    The removal can be in this migration or any later one in ``graph``.
    """
    for info in analyze_migration(migration):
        conversion = info.conversion
        if conversion is None or info.model is None:
            continue
        removed: set[FieldOrModel | None] = set()
        for key in graph.backwards_plan(get_key(migration)):
            later_infos = analyze_migration(get_migration(graph, key))
            removed.update(later.dropped for later in later_infos)
        kept = [
            name
            for name in conversion.backwards
            if FieldOrModel(info.model, name) not in removed
        ]
        if not kept or FieldOrModel(info.model) in removed:
            continue
        names = ", ".join(kept)
        reason = (
            f"{conversion.describe()}: a conversion syncs both ways, so every write to "
            f"the new fields would overwrite {names}, which the new release keeps."
        )
        fix = (
            f"To replace {names}, add a RemoveField after the conversion.",
            "To compute a field from one you're keeping, replace the conversion with "
            f'the Backfill shown in "{EXPLAIN} derive".',
        )
        yield StageError(migration, reason, fix, CONVERT.code)
