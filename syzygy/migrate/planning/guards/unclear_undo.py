"""Finds the releases to which a rollback may return.

The journal records commands. It doesn't show whether a release went out between them,
or whether that release stayed. So if a deployment begins before the previous one has
ended, only the user can tell which rollouts to revert.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from django.core.management import CommandError

from syzygy.analysis.graph import MigrationKey, find_squashes
from syzygy.constants import Stage
from syzygy.database.journal.loader import Loader
from syzygy.database.journal.records import Rollout, Status
from syzygy.database.journal.tables import Journal
from syzygy.diagnostics import Paragraph, Prose, make_error
from syzygy.migrate.planning.guards.taken_over_tables import takes_over_table
from syzygy.migrate.planning.undo import Undo
from syzygy.stages.ordering.split import get_key
from syzygy.utils.output import format_migration


@dataclass(frozen=True)
class Choice:
    """A release that ``has`` some migrations and ``lacks`` others, and the way to it.

    ``rollout`` is the first one to undo, or ``None`` if the release needs no undo.
    """

    has: list[MigrationKey]
    lacks: list[MigrationKey]
    rollout: Rollout | None
    # Whether the release may have one of these migrations without its file.
    is_squashed: bool

    def describe(self) -> str:
        """Return the condition, as a sentence that introduces the command, if any."""
        has = " and ".join(f"has {format_migration(key)}" for key in self.has)
        lacks = " and ".join(f"lacks {format_migration(key)}" for key in self.lacks)
        condition = ", but ".join(filter(None, [has, lacks]))
        if self.is_squashed:
            condition += " (a squash counts as the migrations that it replaces)"
        if self.rollout is None:
            return f"If that release {condition}, run no undo. Only deploy its code."
        return f"If that release {condition}, run with the current code:"


def find_choices(loader: Loader, stage: Stage) -> list[Choice]:
    """Return what a bare ``--undo`` may mean, or no choice if that is clear."""
    last = loader.journal.get_last()
    if last is None:
        return []
    is_first_stage = stage is Stage.PRE_DEPLOY
    if not is_first_stage and last.status in {Status.UNDOING, Status.UNDONE}:
        return []  # The first command has decided.
    # Until "migrate" works on an earlier rollout, its old release can still run.
    overlapping = _find_overlapping(loader, last)
    earlier = [each for each in overlapping if each.finished_with == last.id]
    may_stay = False
    if _is_own(loader, last):
        may_stay = last.is_repeated or _has_undeployed_migration(loader, last, stage)
    elif is_first_stage and last.migrations and not last.status.is_closed:
        # This code may withdraw a newer release, or be rolled back itself.
        earlier = earlier or _find_own_rollouts(loader, before=last)
        may_stay = last.status is Status.EXPANDED and not last.remaining
    elif not last.migrations:
        # The pipeline of an earlier commit may have added it, and not this release.
        own = _find_own_rollouts(loader, before=last)
        if any(rollout.withdrawn & loader.get_known() for rollout in own):
            earlier = own
    return _list_choices(loader, earlier, last, may_stay=may_stay)


def find_advised_choices(loader: Loader) -> list[Choice]:
    """Return the ways back from the release that is being deployed, if it has several.

    People may follow the advice of ``--pre-deploy`` after ``migrate`` has run, so each
    rollout counts that is still open.
    """
    last = loader.journal.get_last()
    if last is None:
        return []
    may_stay = last.is_repeated and _is_own(loader, last)
    earlier = _find_overlapping(loader, last)
    return _list_choices(loader, earlier, last, may_stay=may_stay)


def continues_earlier_rollout(journal: Journal, undo: Undo) -> bool:
    """Return whether an undo reverts the rest of a rollout that it doesn't select.

    That rollout was completed without some of its migrations. Either their release was
    withdrawn, or it has been live since, and an earlier commit's pipeline has run late.
    """
    if not undo.rollouts:
        return False
    first = undo.rollouts[0]
    return any(
        not rollout.withdrawn.isdisjoint(undo.migrations)
        for rollout in journal.get_concurrent(first)
        if rollout.id < first.id <= (rollout.finished_with or 0)
    )


def _is_own(loader: Loader, rollout: Rollout) -> bool:
    """Return whether this release has a migration of a rollout that isn't undone."""
    if rollout.status is Status.UNDONE:
        return False
    return not loader.get_known().isdisjoint(rollout.migrations)


def _find_overlapping(loader: Loader, last: Rollout) -> list[Rollout]:
    """Return this release's rollouts that overlap a later one, oldest first."""
    overlapping = []
    for rollout in loader.journal.get_concurrent(last):
        was_open = not rollout.status.is_closed or rollout.finished_with == last.id
        if was_open and rollout.id < last.id and _is_own(loader, rollout):
            overlapping.append(rollout)
    return overlapping


def _find_own_rollouts(loader: Loader, before: Rollout) -> list[Rollout]:
    """Return the rollouts that this release may have brought, before a newer one."""
    rollout = loader.journal.get_last(before=before.id)
    # A rollout without migrations stands for a release that has brought none.
    while rollout and rollout.migrations:
        if _is_own(loader, rollout):
            return [*_find_overlapping(loader, rollout), rollout]
        rollout = loader.journal.get_last(before=rollout.id)
    return []


def _has_undeployed_migration(loader: Loader, last: Rollout, stage: Stage) -> bool:
    """Return whether this code may be newer than a release that has gone out.

    Most refusals of ``--pre-deploy`` record no rollout, so the last one is still live.
    """
    if last.status is Status.EXPANDING:
        return False
    own = [loader.get_node(key) for key in last.migrations if key in loader.graph.nodes]
    if stage is Stage.POST_DEPLOY and takes_over_table(own):
        return False  # The advice for such a table withdraws the later migrations.
    recorded = {*last.migrations, *loader.journal.get_open_migrations()}
    return any(
        recorded.isdisjoint([get_key(migration), *migration.replaces])
        for migration in loader.get_unapplied()
    )


def _list_choices(
    loader: Loader, earlier: Sequence[Rollout], last: Rollout, *, may_stay: bool
) -> list[Choice]:
    """Return a choice before each rollout, and one after ``last`` if it ``may_stay``.

    The choice that reverts the least comes first. If there is only one, return none.
    """
    has_work = bool(last.migrations) and last.status is not Status.UNDONE
    rollouts = [*earlier, last] if has_work else earlier
    boundaries: list[Rollout | None] = [*rollouts]
    if may_stay or not has_work:
        boundaries.append(None)
    if len(boundaries) < 2:
        return []
    choices: list[Choice] = []
    for position, rollout in enumerate(boundaries):
        # The release needs all that is kept, and nothing that is reverted. Thanks to
        # the dependencies, it is enough to name the migrations next to the boundary.
        kept = _find_parents(loader, rollouts[:position])
        reverted = _find_parents(loader, rollouts[position:])
        has = set(kept).difference(*kept.values())
        lacks = [key for key, parents in reverted.items() if not parents]
        is_squashed = any(find_squashes(loader, key) for key in [*has, *lacks])
        choices.insert(0, Choice(sorted(has), sorted(lacks), rollout, is_squashed))
    return choices


def _find_parents(
    loader: Loader, rollouts: Sequence[Rollout]
) -> dict[MigrationKey, set[MigrationKey]]:
    """Return the migrations of some rollouts, each with its dependencies among them.

    A dependency on a later rollout was added to a deployed file, and doesn't count.
    """
    parents: dict[MigrationKey, set[MigrationKey]] = {}
    for rollout in rollouts:
        keys = rollout.remaining or list(rollout.migrations)
        deployed = {*parents, *keys}
        for key in keys:
            migration = loader.disk_migrations.get(key)
            dependencies = migration.dependencies if migration else []
            parents[key] = deployed & {(app, name) for app, name in dependencies}
    return parents


def make_unclear_error(
    choices: Sequence[Choice],
    stage: Stage,
    options: str,
    name_rollout: Callable[[Rollout], str] = lambda rollout: str(rollout.id),
) -> CommandError:
    """Return the refusal of an ``--undo`` without an ID.

    Each command in it ends with ``options``. ``name_rollout`` returns the argument of
    ``--undo`` that selects a rollout.
    """
    command = "migrate --pre-deploy" if stage is Stage.PRE_DEPLOY else "migrate"
    items = []
    for choice in choices:
        code = ""
        if choice.rollout:
            code = f"{command} --undo {name_rollout(choice.rollout)}{options}"
        items.append(Paragraph(choice.describe(), code=code))
    by_app = (
        f'run "{command} APP NAME{options}" for each app to revert. '
        "NAME is the app's last migration in the release that you return to, or "
        '"zero". Unlike --undo, that also drops the columns of faked migrations.'
    )
    advice: Prose = f"Instead of --undo, {by_app}"
    if items:
        question = "Look at the migration files of the release that you return to."
        advice = (
            Paragraph(question, items=tuple(items)),
            "The argument of --undo selects the earliest rollout to revert.",
            f"If no condition holds, {by_app}",
        )
    return make_error(
        "unclear-undo",
        "It isn't clear which release you return to. Nothing was undone.",
        advice,
        reason=(
            "A deployment was repeated or left unfinished, or this code isn't the code "
            "of the last rollout. The wrong undo could drop columns that are in use."
        ),
    )
