"""Give a migration the benefit of the doubt if it changes something that's still new.

Renaming a field is safe if the same release adds it. The files don't show where a
release begins, so the system check leaves such a migration to the commands that know.
"""

from collections.abc import Container

from django.db.migrations.graph import MigrationGraph

from syzygy.analysis.graph import MigrationKey, get_migration
from syzygy.analysis.operation_info import analyze_migration
from syzygy.analysis.states import State
from syzygy.stages.advice.required_stops import has_stop
from syzygy.stages.classifier import JudgedMigration, judge_migrations
from syzygy.stages.releases.unfinished_models import MAX_FILES_BEFORE


def is_safe_with_recent_files(
    graph: MigrationGraph, judged: JudgedMigration, checked: Container[MigrationKey]
) -> bool:
    """Return whether a migration is safe if its app's last few files go out with it.

    An app's first migration counts as deployed, and so does any that isn't in
    ``checked`` or that comes before a ``RequiredStop``.
    """
    app_label, _ = judged.key
    ancestry = graph.forwards_plan(judged.key)
    own_keys = [key for key in ancestry if key[0] == app_label]
    recent: list[MigrationKey] = []
    for key in reversed(own_keys[1:-1]):
        is_deployed = key not in checked or has_stop(get_migration(graph, key))
        if is_deployed or len(recent) == MAX_FILES_BEFORE:
            break
        recent.append(key)
    infos = [
        info for key in recent for info in analyze_migration(get_migration(graph, key))
    ]
    if not any(info.added for info in infos):
        return False  # Don't replay the history for nothing.
    together = {later for key in recent for later in graph.backwards_plan(key)}
    state = State()
    migrations = []
    for key in ancestry:
        if key in together:
            migrations.append(get_migration(graph, key))
        else:
            get_migration(graph, key).mutate_state(state, preserve=False)
    *_, last = judge_migrations(migrations, state)
    return last.verdict.safe
