"""The report of ``migrate --status``: where a rollout stands, and which command comes next.

It reads the journal and ``django_migrations``, but no migration files. So the code of
either release gives the same answer, and it takes no lock.
"""

from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone

from syzygy.backends import get_backend
from syzygy.constants import Stage
from syzygy.journal import Journal, Kind, MigrationKey, Rollout, Status, TemporaryChange
from syzygy.output import format_time, name_database
from syzygy.planning import holds
from syzygy.planning.usage import format_name
from syzygy.rows.ranges import EnqueuedBackfill, find_enqueued

_DESCRIPTIONS = {
    Status.EXPANDING: '"migrate --pre-deploy" has begun, and has not succeeded yet',
    Status.EXPANDED: 'pre-deployed, waiting for "migrate"',
    Status.APPLYING: '"migrate" has begun, and has not succeeded yet',
    Status.HOLDING: "ended, and its drops are held back",
    Status.COMPLETE: "complete",
    Status.UNDOING: "being undone",
    Status.UNDONE: "undone",
}


@dataclass(frozen=True)
class Report:
    """The state of a database.

    ``rollouts`` has the open ones and the last one, the oldest first. ``lock_holder``
    describes the process that is migrating, and is ``None`` if there is none. ``held``
    has the columns and tables that wait for their drop, and ``warnings`` the queries
    that have used them meanwhile.
    """

    alias: str
    rollouts: list[Rollout]
    postponed: list[MigrationKey]
    temporary: list[TemporaryChange]
    enqueued: list[EnqueuedBackfill]
    lock_holder: str | None
    held: list[TemporaryChange]
    warnings: list[str]

    @property
    def next_step(self) -> str:
        """What to do next, as a sentence with the command."""
        option = name_database(self.alias)
        if self.lock_holder:
            return "Wait for the process that is migrating."
        unfinished = [
            rollout
            for rollout in self.rollouts
            if not rollout.status.is_closed and rollout.status is not Status.HOLDING
        ]
        # "--undo ID" also reverts all later rollouts, so suggest it only if none has
        # begun since.
        newest_first = reversed(self.rollouts)
        undoing = list(
            takewhile(lambda rollout: rollout.status is Status.UNDOING, newest_first)
        )
        if undoing:
            return f"When only the old release is running: migrate --undo {undoing[-1].id}{option}"
        if unfinished and unfinished[-1].status is Status.EXPANDING:
            return f"Before the rollout, with the new release: migrate --pre-deploy{option}"
        if unfinished:
            return f"When only the new release is running: migrate{option}"
        return self._get_cleanup_step(option)

    def _get_cleanup_step(self, option: str) -> str:
        if self.held:
            due = min(holds.get_due_time(row.since) for row in self.held)
            return f"After {format_time(due)}, to drop what is held: migrate{option}"
        ahead = {row.owner for row in self.temporary if row.ahead}
        if any(row.owner not in ahead for row in self.temporary):
            return (
                "Temporary changes are left over. If rows violate the models, correct them. Then "
                f"name the last migration of the app: migrate APP NAME{option}"
            )
        return "Nothing."


def read_status(connection: BaseDatabaseWrapper) -> Report:
    """Return the state of a database. Changes nothing."""
    journal = Journal(connection)
    rollouts = journal.get_open()
    applied = MigrationRecorder(connection).applied_migrations()
    postponed = [
        key
        for rollout in rollouts
        for key, entry in rollout.migrations.items()
        if entry.stage is Stage.POST_DEPLOY
        and key not in applied
        and rollout.status is not Status.UNDOING
    ]
    last = journal.get_last()
    if last and last not in rollouts:
        rollouts.append(last)
    holder = get_backend(connection).describe_migration_lock_holder()
    listed_apart = {Kind.HELD_DROP, Kind.ENQUEUED_BACKFILL}
    temporary = [
        row for row in journal.get_changes() if row.key.kind not in listed_apart
    ]
    held = journal.get_held_drops()
    warnings = list(holds.find_recent_uses(journal))
    enqueued = find_enqueued(journal)
    return Report(
        connection.alias,
        rollouts,
        postponed,
        temporary,
        enqueued,
        holder,
        held,
        warnings,
    )


def as_text(report: Report) -> str:
    """Return a report for people."""
    lines = [
        f"Rollout {rollout.id} began {_format_age(rollout.began)} ago: "
        f"{_DESCRIPTIONS[rollout.status]}."
        for rollout in report.rollouts
    ]
    if not lines:
        lines.append("No rollout is on record.")
    if report.postponed:
        lines.append("Postponed migrations:")
        lines += [f"  {'.'.join(key)}" for key in report.postponed]
    if report.temporary:
        lines.append("Temporary changes:")
        lines += [
            f"  {_describe_temporary_change(change)}" for change in report.temporary
        ]
    if report.enqueued:
        lines.append("Enqueued backfills:")
        lines += [
            f"  {_describe_enqueued_backfill(backfill)}" for backfill in report.enqueued
        ]
    if report.held:
        lines.append("Held back by MIGRATION_DROP_DELAY:")
        lines += [f"  {_describe_held_drop(change)}" for change in report.held]
    lines += [f"WARNING: {warning}" for warning in report.warnings]
    lines.append(f"Migration lock: {report.lock_holder or 'free'}")
    lines.append(f"Next: {report.next_step}")
    return "\n".join(lines)


def _describe_temporary_change(change: TemporaryChange) -> str:
    migration = ".".join(change.owner)
    return f"{change.describe()}, for {migration}, {_format_age(change.since)} old"


def _describe_enqueued_backfill(backfill: EnqueuedBackfill) -> str:
    _, table, column = backfill.row.key
    migration = ".".join(backfill.row.owner)
    return f"{table}.{column}, for {migration}: {backfill.describe()}"


def _describe_held_drop(change: TemporaryChange) -> str:
    name = format_name((change.key.table, change.key.column))
    migration = ".".join(change.owner)
    until = format_time(holds.get_due_time(change.since))
    return f"{name}, for {migration}, until {until}"


def as_json(report: Report) -> dict[str, Any]:
    """Return a report for programs. Times are in ISO 8601."""
    rollouts = [
        {
            "id": rollout.id,
            "status": rollout.status.value,
            "began": rollout.began.isoformat(),
            "ended": rollout.ended.isoformat() if rollout.ended else None,
            "migrations": [".".join(key) for key in rollout.migrations],
        }
        for rollout in report.rollouts
    ]
    temporary = [
        {
            "kind": change.key.kind.value,
            "table": change.key.table,
            "column": change.key.column,
            "migration": ".".join(change.owner),
            "since": change.since.isoformat(),
        }
        for change in report.temporary
    ]
    held = [
        {
            "table": row.key.table,
            "column": row.key.column or None,
            "migration": ".".join(row.owner),
            "since": row.since.isoformat(),
            "until": holds.get_due_time(row.since).isoformat(),
        }
        for row in report.held
    ]
    enqueued = [
        {
            "table": entry.row.key.table,
            "column": entry.row.key.column,
            "migration": ".".join(entry.row.owner),
            "ranges": entry.count(),
        }
        for entry in report.enqueued
    ]
    return {
        "rollouts": rollouts,
        "postponed": [".".join(key) for key in report.postponed],
        "temporary": temporary,
        "held": held,
        "warnings": report.warnings,
        "enqueued": enqueued,
        "lock": report.lock_holder,
        "next": report.next_step,
    }


def _format_age(time: datetime) -> str:
    """Return the time that has passed in its largest unit, such as "3 hours"."""
    seconds = max(0, int((timezone.now() - time).total_seconds()))
    for unit, length in (("day", 86_400), ("hour", 3_600), ("minute", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}s"
    return "1 second" if seconds == 1 else f"{seconds} seconds"
