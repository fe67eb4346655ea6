"""Ask what a whole migration does to rows, for the checks of a command's losses."""

from django.db import router
from django.db.migrations import Migration

from syzygy.analysis.code import read_words
from syzygy.analysis.operation_info import analyze_migration
from syzygy.migrate.planning.planner import Planner
lazy from syzygy.stages.data_migrations.reverse_copies import find_reversed_code


def drops_in_reverse(migration: Migration) -> bool:
    """Return whether unapplying a migration drops a column, a table, or rows."""
    infos = analyze_migration(migration)
    return any(info.destroys_data(is_backward=True) for info in infos)


def read_code(migration: Migration) -> set[str]:
    """Return the words in a migration's code that writes rows, except in backfills."""
    words: set[str] = set()
    for info in analyze_migration(migration):
        if info.is_about_rows and not info.is_instance("Backfill"):
            words |= read_words(info)
    return words


def runs_code(
    planner: Planner, migration: Migration, *, is_backward: bool = False
) -> bool:
    """Return whether a migration has code or SQL that's routed to this database."""
    alias = planner.connection.alias
    if is_backward:
        infos = find_reversed_code(migration)
    else:
        infos = [
            info
            for top in analyze_migration(migration)
            for info in top.running_operations
            if info.is_about_rows
        ]
    return any(
        info.is_custom
        or router.allow_migrate(
            alias, info.app_label, **getattr(info.operation, "hints", {})
        )
        for info in infos
    )
