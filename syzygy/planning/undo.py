"""Selects the migrations that ``migrate --undo`` reverts, and detects a rollback without it."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.conf import settings
from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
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
        """The migrations of these rollouts. Those of an undone rollout may have been redeployed."""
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
        statuses = {
            rollout.status for rollout in self.rollouts if key in rollout.migrations
        }
        return statuses <= {
            Status.EXPANDING,
            Status.EXPANDED,
            Status.UNDOING,
            Status.UNDONE,
        }

    def describe(self) -> str:
        """Name the rollouts, such as "rollout 7" or "rollouts 7, 8"."""
        ids = ", ".join(str(rollout.id) for rollout in self.rollouts)
        if len(self.rollouts) > 1:
            return f"rollouts {ids}"
        return f"rollout {ids}" if ids else "no rollout"


def select_rollouts(journal: Journal, argument: str) -> Undo:
    """Return the rollouts that an argument of ``--undo`` names.

    That is the last rollout, even if it is undone already, or all from an id or a time
    on. Raises ``CommandError`` for an unknown id, and for a time that is malformed or
    in the future.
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
        raise CommandError(
            f"This database has no rollout {argument}. {known}", returncode=2
        )
    return Undo(argument, rollouts)


def _read_time(text: str) -> datetime:
    try:
        # Django sets the zone of the process.
        time = datetime.fromisoformat(text).astimezone()
    except ValueError as error:
        raise CommandError(
            f'--undo "{text}" isn\'t a time such as "2026-12-23 18:00", or the id of a rollout.',
            returncode=2,
        ) from error
    if not settings.USE_TZ:
        time = time.replace(tzinfo=None)
    if time > timezone.now():
        current_time = format_time(timezone.now())
        raise CommandError(
            f'--undo "{text}" is in the future: it is {current_time}.', returncode=2
        )
    return time


def plan_undo(undo: Undo, loader: MigrationLoader, full_plan: Plan) -> Plan:
    """Return the plan that reverts these rollouts. ``full_plan`` lists all migrations.

    Raises ``CommandError`` if that would also revert a migration of an earlier rollout,
    or if this release is missing a migration of a rollout that is complete, and whose
    undo hasn't begun.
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
        migration = nodes[key]
        dependents = applied.intersection(loader.graph.backwards_plan(key))
        for dependent_key in dependents - reverted:
            dependent = nodes[dependent_key]
            if not may_overtake(dependent, migration):
                raise CommandError(
                    f"{dependent} depends on {migration}, but isn't part of {undo.describe()}. "
                    "Nothing was undone."
                )
    return [
        (migration, True)
        for migration, _ in reversed(full_plan)
        if (migration.app_label, migration.name) in reverted
    ]


def _find_replacement(
    key: Key, entries: dict[Key, Entry], loader: MigrationLoader
) -> Key | None:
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
    newer_migrations = _find_newer_migrations(loader, connection)
    if not newer_migrations:
        return
    tables_with_shadow_columns = {
        change.key.table
        for change in Journal(connection).get_changes()
        if change.key.kind is Kind.SHADOW_COLUMN
    }
    for model in models.apps.get_models():
        app_label = model._meta.app_label
        table = model._meta.db_table
        if app_label not in newer_migrations:
            continue
        if not Operation().allow_migrate_model(connection.alias, model):
            continue
        problem = _find_column_problem(
            connection, model, has_shadow_columns=table in tables_with_shadow_columns
        )
        if problem:
            raise CommandError(
                f"This release can't write to {table}, because {problem}. The database has "
                f"applied {newer_migrations[app_label]}, which this release doesn't have.\n"
                "To roll back, first run this with the newer release: migrate --pre-deploy --undo\n"
                f"If other migrations have replaced that migration: migrate {app_label} --prune"
            )


def _find_newer_migrations(
    loader: MigrationLoader, connection: BaseDatabaseWrapper
) -> dict[str, str]:
    """Return the last applied migration of each app, if this release doesn't have its file."""
    records: dict[Key, Any] = MigrationRecorder(connection).applied_migrations()
    known = loader.graph.nodes.keys() | loader.disk_migrations.keys()
    in_applied_order = sorted(records, key=lambda key: records[key].pk)
    # A later migration of an app replaces an earlier one.
    last_names = dict(in_applied_order)
    return {
        app_label: f"{app_label}.{name}"
        for app_label, name in last_names.items()
        if (app_label, name) not in known
    }


def _find_column_problem(
    connection: BaseDatabaseWrapper, model: Any, *, has_shadow_columns: bool
) -> str | None:
    """Return why an INSERT with the columns of a model would fail, or ``None``."""
    columns = get_backend(connection).read_table(model._meta.db_table).columns
    if not columns:  # The table doesn't exist.
        return None
    declared = {field.column for field in model._meta.local_concrete_fields}
    if dropped := declared - columns.keys():
        return f"the column {min(dropped)} was dropped"
    # Sync triggers compute a renamed column from its shadow column.
    if has_shadow_columns:
        return None
    required = {
        name
        for name, column in columns.items()
        if not column.null_ok and column.default is None
    }
    if omitted := required - declared:
        return f"the column {min(omitted)} is required"
    return None
