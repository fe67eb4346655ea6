"""Which command completes a rollback whose first stage has run.

``--undo`` marks its rollouts. ``migrate APP NAME --pre-deploy`` belongs to no rollout,
and may not even change the database, so the journal gets an entry with its target.
"""

from syzygy.constants import Stage
from syzygy.journal.records import Entry, EntryKey, EntryStatus, Kind, Status
from syzygy.journal.tables import Journal
from syzygy.planning.planner import Planner
from syzygy.planning.request import Goal


def find_second_stages(journal: Journal) -> list[list[str]]:
    """Return the arguments of each ``migrate`` command that completes a rollback."""
    commands = []
    for entry in journal.get_reversals():
        arguments = list(entry.owner)
        if entry.definition.get("fake"):
            arguments.append("--fake")
        commands.append(arguments)
    if commands:
        return commands
    # "--undo ID" also reverts all later rollouts, so it is no advice if another rollout
    # has begun since.
    rollout = journal.get_last()
    while rollout and rollout.status in {Status.UNDOING, Status.UNDONE}:
        if rollout.status is Status.UNDOING:
            commands = [["--undo", str(rollout.id)]]
        rollout = journal.get_last(before=rollout.id)
    return commands


def record_reversal(planner: Planner) -> None:
    """Record that a successful command has begun, finished or called off a rollback."""
    journal = planner.journal
    for entry in journal.get_reversals():
        if _supersedes(planner, entry):
            journal.delete_entry(entry)
    if _needs_second_stage(planner) and journal.exists():
        [(app_label, name)] = planner.selection.targets
        entry = Entry(
            key=EntryKey(Kind.REVERSAL, "", app_label),
            owner=(app_label, name or "zero"),
            definition={"fake": planner.request.is_fake},
            status=EntryStatus.DONE,
        )
        journal.add_entry(entry)


def _supersedes(planner: Planner, reversal: Entry) -> bool:
    """Return whether a command finishes a rollback, or gives it another target."""
    app_label, _ = reversal.owner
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
