"""Which command continues a rollback that has begun.

``--undo`` marks its rollouts. ``migrate APP NAME --pre-deploy`` belongs to no rollout,
and may not even change the database, so the journal gets an entry with its target.
``--undo`` has such an entry only until its first stage has succeeded.
"""

from dataclasses import replace

from syzygy.constants import Stage
from syzygy.database.journal.records import (
    Entry,
    EntryKey,
    EntryKind,
    EntryStatus,
    Status,
)
from syzygy.database.journal.tables import Journal
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.planning.request import Goal

# The owner of an entry has the arguments of the command: APP NAME, or --undo ID.
_UNDO = "--undo"


def find_first_stages(journal: Journal) -> list[list[str]]:
    """Return the arguments of each first stage that has begun, and hasn't succeeded."""
    return [
        ["--pre-deploy", *_get_arguments(entry)]
        for entry in journal.get_reversals()
        if entry.definition.get("in_first_stage") and not _is_obsolete(journal, entry)
    ]


def find_second_stages(journal: Journal) -> list[list[str]]:
    """Return the arguments of each ``migrate`` command that completes a rollback."""
    named = [entry for entry in journal.get_reversals() if entry.key.column != _UNDO]
    if named:
        return [_get_arguments(entry) for entry in named]
    ids = _find_undoing_ids(journal)
    return [[_UNDO, ids[-1]]] if ids else []


def _get_arguments(reversal: Entry) -> list[str]:
    options = ["--fake"] if reversal.definition.get("fake") else []
    return [*reversal.owner, *options]


def _find_undoing_ids(journal: Journal) -> list[str]:
    """Return the ids of the rollouts that are being undone, the newest first."""
    ids = []
    # "--undo ID" also reverts all later rollouts, so it is no advice if another rollout
    # has begun since.
    rollout = journal.get_last()
    while rollout and rollout.status in {Status.UNDOING, Status.UNDONE}:
        if rollout.status is Status.UNDOING:
            ids.append(str(rollout.id))
        rollout = journal.get_last(before=rollout.id)
    return ids


def _is_obsolete(journal: Journal, reversal: Entry) -> bool:
    option, rollout_id = reversal.owner
    return option == _UNDO and rollout_id not in _find_undoing_ids(journal)


def begin_reversal(planner: Planner) -> None:
    """Record the target of a rollback before its first step, in case that fails."""
    is_first_stage = planner.stage is Stage.PRE_DEPLOY
    ids = _get_selected_ids(planner)
    if ids and is_first_stage:
        _record(planner, (_UNDO, ids[0]), in_first_stage=True)
    elif planner.request.goal is Goal.MIGRATION and planner.schedule.is_backward:
        _record(planner, _get_target(planner), in_first_stage=is_first_stage)


def end_reversal(planner: Planner) -> None:
    """Record that a successful command has begun, finished or called off a rollback."""
    target = _get_target(planner) if _needs_second_stage(planner) else None
    _record(planner, target, in_first_stage=False)


def _record(
    planner: Planner, target: tuple[str, str] | None, *, in_first_stage: bool
) -> None:
    """Replace the entries that a command supersedes with one for ``target``, if any."""
    journal = planner.journal
    earlier = [each for each in journal.get_reversals() if _supersedes(planner, each)]
    if target and journal.exists():
        key = EntryKey(EntryKind.REVERSAL, "", target[0])
        definition = {"fake": planner.request.is_fake, "in_first_stage": in_first_stage}
        entry = Entry(key, target, definition, EntryStatus.DONE)
        # A command that is killed and repeated mustn't add an entry each time.
        existing = next((each for each in earlier if each.key == key), None)
        if existing:
            journal.save_entry(replace(entry, id=existing.id))
            earlier.remove(existing)
        else:
            journal.add_entry(entry)
    journal.delete_entries(earlier)


def _get_target(planner: Planner) -> tuple[str, str]:
    [(app_label, name)] = planner.selection.targets
    return app_label, name or "zero"


def _get_selected_ids(planner: Planner) -> list[str]:
    """Return the ids of the rollouts to undo, if this release has their files."""
    undo = planner.selection.undo
    if undo is None:
        return []
    rollouts = [each for each in undo.rollouts if each.status is not Status.UNDONE]
    keys = [key for rollout in rollouts for key in rollout.remaining]
    if not planner.loader.get_known().issuperset(keys or undo.migrations):
        return []
    return [str(rollout.id) for rollout in rollouts]


def _supersedes(planner: Planner, reversal: Entry) -> bool:
    """Return whether a command finishes a rollback, or gives it another target."""
    app_label, name = reversal.owner
    if app_label == _UNDO:
        is_selected = name in _get_selected_ids(planner)
        return is_selected or _is_obsolete(planner.journal, reversal)
    if planner.request.app_label not in {None, app_label}:
        return False
    if planner.request.abandons_later_migrations:
        return True
    # The old release may run "migrate" when it starts. Its files end at the target.
    leaves = planner.loader.graph.leaf_nodes(app_label)
    return any(leaf != reversal.owner for leaf in leaves)


def _needs_second_stage(planner: Planner) -> bool:
    """Return whether a command is the first stage of a rollback to a named target."""
    request = planner.request
    if planner.stage is not Stage.PRE_DEPLOY or request.goal is not Goal.MIGRATION:
        return False
    schedule = planner.schedule
    if schedule.selected and not schedule.is_backward:
        return False
    owners = {entry.owner for entry in planner.journal.get_entries()}
    unapplied = owners.difference(planner.loader.applied_migrations)
    has_changes = any(planner.selection.withdraws(owner) for owner in unapplied)
    return has_changes or bool(schedule.postponed)
