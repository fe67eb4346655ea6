"""Decides which temporary changes a ``migrate`` without ``--pre-deploy`` ends.

Each change in the journal names the migration that it is for. A command owns the
changes of its targets and their ancestors, and leaves all others alone: they belong to
another app, to an earlier rollout, or to a newer release. Only ``--undo`` and a named
target give up later migrations too.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from syzygy.journal import Journal, TemporaryChange
from syzygy.loader import Loader
from syzygy.planning.undo import Undo
from syzygy.stages.ordering import Key
from syzygy.stages.schedule import Schedule
from syzygy.stages.split import get_key


@dataclass(frozen=True)
class Ownership:
    """The owners whose changes a command ends.

    These are the ``migrations``, and all migrations of the ``abandoned_apps``, even
    those that this release has no files for. The changes of the migrations in ``kept``
    stay in any case.
    """

    migrations: Collection[Key] = field(default_factory=set)
    abandoned_apps: Collection[str] = field(default_factory=set)
    kept: Collection[Key] = field(default_factory=set)

    def owns(self, change: TemporaryChange) -> bool:
        """Return whether the command ends a temporary change."""
        return self.owns_migration(change.owner)

    def owns_migration(self, key: Key) -> bool:
        """Return whether the command ends the temporary changes of a migration."""
        if key in self.kept:
            return False
        return key in self.migrations or key[0] in self.abandoned_apps


def for_all_apps(loader: Loader) -> Ownership:
    """Return what a plain ``migrate`` owns. An older release doesn't know a newer one's changes."""
    return Ownership(migrations=loader.get_known())


def for_undo(undo: Undo, journal: Journal) -> Ownership:
    """Return what ``migrate --undo`` owns: all but the changes of earlier, unfinished rollouts."""
    undone = {rollout.id for rollout in undo.rollouts}
    earlier = [rollout for rollout in journal.get_open() if rollout.id not in undone]
    return Ownership(
        migrations={change.owner for change in journal.get_changes()}.union(
            undo.entries
        ),
        kept={key for rollout in earlier for key in rollout.migrations},
    )


def for_app(loader: Loader, schedule: Schedule, targets: Iterable[Key]) -> Ownership:
    """Return what ``migrate APP`` owns."""
    ancestors: set[Key] = set()
    for target in targets:
        if target in loader.graph.nodes:  # The target "zero" isn't.
            for key in loader.graph.forwards_plan(target):
                ancestors.update([key, *loader.get_node(key).replaces])
    # The release of the targets still needs what a postponed ancestor has relaxed.
    pending = set(map(get_key, loader.get_unapplied()))
    running = {get_key(migration) for migration, _ in schedule.plan}
    return Ownership(migrations=ancestors, kept=ancestors & (pending - running))


def for_target(
    loader: Loader, schedule: Schedule, targets: Collection[Key], *, moves_forward: bool
) -> Ownership:
    """Return what ``migrate APP NAME`` owns. It also abandons the app's later migrations."""
    of_app = for_app(loader, schedule, targets)
    abandoned_apps = {app_label for app_label, _ in targets}
    kept = set(of_app.kept)
    if schedule.is_backward:
        abandoned_apps.update(migration.app_label for migration, _ in schedule.plan)
    elif moves_forward:
        # It goes forward step by step, and the later migrations may follow.
        kept.update(loader.get_known().difference(of_app.migrations))
    return Ownership(of_app.migrations, abandoned_apps, kept)
