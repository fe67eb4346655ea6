"""Finds what ``migrate --undo`` reverts, and refuses code that came back without that."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.conf import settings
from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from django.utils import timezone

from syzygy.backends import get_backend
from syzygy.journal import Entry, Journal, Kind, Rollout, Status
from syzygy.output import format_time, name_database
from syzygy.stages.ordering import Key, may_overtake
from syzygy.stages.schedule import Plan
from syzygy.stages.split import get_key, get_whole_key

# The value of "--undo" without an argument.
LAST = "last"


@dataclass(frozen=True)
class Undo:
    """The rollouts that ``--undo`` reverts, the oldest first, and the option's ``argument``."""

    argument: str
    rollouts: list[Rollout]

    @property
    def entries(self) -> dict[Key, Entry]:
        """The migrations of these rollouts. Those of an undone one may have gone out again."""
        return {
            key: entry
            for rollout in self.rollouts
            if rollout.status is not Status.UNDONE
            for key, entry in rollout.migrations.items()
        }

    def is_faked(self, migration: Migration) -> bool:
        """Return whether a migration, or one that it replaces, was recorded without running."""
        entries = self.entries
        keys = [get_key(migration), *migration.replaces]
        return any(entries[key].is_faked for key in keys if key in entries)

    def is_withdrawn(self, key: Key) -> bool:
        """Return whether the rollouts of a migration are only pre-deployed, or being undone."""
        statuses = {rollout.status for rollout in self.rollouts if key in rollout.migrations}
        return statuses <= {Status.EXPANDING, Status.EXPANDED, Status.UNDOING, Status.UNDONE}

    def describe(self) -> str:
        """Name the rollouts, such as "rollout 7" or "rollouts 7, 8"."""
        ids = ", ".join(str(rollout.id) for rollout in self.rollouts)
        if len(self.rollouts) > 1:
            return f"rollouts {ids}"
        return f"rollout {ids}" if ids else "no rollout"


def select_rollouts(journal: Journal, argument: str) -> Undo:
    """Return the rollouts that an argument of ``--undo`` names.

    That is the last rollout, even if it is undone already, or all from an id or a time on. Raises
    ``CommandError`` for an unknown id, and for a time that is malformed or in the future.
    """
    if argument == LAST:
        last = journal.get_last()
        return Undo(argument, [last] if last else [])
    if not argument.isdecimal():
        return Undo(argument, journal.get_since(_read_time(argument)))
    rollouts = journal.get_since(int(argument))
    if not rollouts or rollouts[0].id != int(argument):
        last = journal.get_last()
        known = f"The last one is {last.id}." if last else "None is on record."
        raise CommandError(f"This database has no rollout {argument}. {known}", returncode=2)
    return Undo(argument, rollouts)


def _read_time(text: str) -> datetime:
    try:
        time = datetime.fromisoformat(text).astimezone()  # Django sets the zone of the process.
    except ValueError as error:
        raise CommandError(
            f'--undo "{text}" isn\'t a time such as "2026-12-23 18:00", or the id of a rollout.',
            returncode=2,
        ) from error
    if not settings.USE_TZ:
        time = time.replace(tzinfo=None)
    if time > timezone.now():
        now = format_time(timezone.now())
        raise CommandError(f'--undo "{text}" is in the future: it is {now}.', returncode=2)
    return time


def plan_undo(undo: Undo, loader: MigrationLoader, full_plan: Plan) -> Plan:
    """Return the plan that reverts these rollouts. ``full_plan`` is that of all migrations.

    Raises ``CommandError`` if that would also revert a migration of an earlier rollout, or if this
    release lacks a file of a rollout that is complete, and whose undo hasn't begun.
    """
    nodes: dict[Any, Any] = loader.graph.nodes
    entries = undo.entries
    connection: Any = loader.connection
    recorded = MigrationRecorder(connection).applied_migrations()
    applied = {key for key in nodes if key in loader.applied_migrations}
    reverted = {key for key in applied if get_whole_key(key) in entries}
    for key, entry in entries.items():
        if key not in nodes and (key in recorded or entry.first_part):
            if replacement := _find_replacement(key, entries, loader):
                reverted.add(replacement)
            elif not undo.is_withdrawn(key):
                name = ".".join(key)
                raise CommandError(
                    f"This release doesn't have the migration {name}. Nothing was undone. "
                    "Run the command with the release that applied the migration."
                )
    for key in reverted:
        for other in applied.intersection(loader.graph.backwards_plan(key)) - reverted:
            if not may_overtake(nodes[other], nodes[key]):
                raise CommandError(
                    f"{nodes[other]} depends on {nodes[key]}, but isn't part of {undo.describe()}. "
                    "Nothing was undone."
                )
    return [
        (each, True) for each, _ in reversed(full_plan) if (each.app_label, each.name) in reverted
    ]


def _find_replacement(key: Key, entries: dict[Key, Entry], loader: MigrationLoader) -> Key | None:
    """Return the squashed migration that has replaced one since its rollout, if there is one."""
    for squashed_key, squashed in loader.replacements.items():
        if key not in squashed.replaces:
            continue
        if not entries.keys() >= set(squashed.replaces):
            command = f"migrate APP NAME{name_database(loader.connection.alias)}"  # type: ignore[union-attr]
            raise CommandError(
                f"{squashed} is a squashed migration. Reverting it would also revert migrations "
                f'of earlier rollouts. Nothing was undone. Revert each app separately: "{command}".'
            )
        if squashed_key in loader.graph.nodes:
            return squashed_key
    return None


def check_columns(loader: MigrationLoader, models: ProjectState) -> None:
    """Raise ``CommandError`` if a newer release has left tables that these models can't use."""
    connection: Any = loader.connection
    applied: dict[Key, Any] = MigrationRecorder(connection).applied_migrations()
    known = loader.graph.nodes.keys() | loader.disk_migrations.keys()
    # The last one of each app.
    newest = {key[0]: key for key in sorted(applied, key=lambda key: applied[key].pk)}
    newer = {key[0]: ".".join(key) for key in newest.values() if key not in known}
    changes = Journal(connection).get_changes() if newer else []
    with_copies = {each.key.table for each in changes if each.key.kind is Kind.SHADOW_COLUMN}
    for model in models.apps.get_models() if newer else ():
        options: Any = model._meta
        if options.app_label in newer and Operation().allow_migrate_model(connection.alias, model):
            columns, _ = get_backend(connection).read_table(options.db_table)
            own = {field.column for field in options.local_concrete_fields}
            gone = own - columns.keys() if columns else set()
            strict = {n for n, each in columns.items() if not each.null_ok and each.default is None}
            # Triggers fill a column that has its old name, too.
            if wrong := gone or (options.db_table not in with_copies and strict - own):
                raise CommandError(
                    f"This release can't write to {options.db_table}, because the column "
                    f"{min(wrong)} {'was dropped' if gone else 'is required'}. The database has "
                    f"applied {newer[options.app_label]}, which this release doesn't have.\n"
                    "To roll back, first run this with the newer release: "
                    "migrate --pre-deploy --undo\n"
                    "If other migrations have replaced that migration: "
                    f"migrate {options.app_label} --prune"
                )
