"""Selects the migrations that ``migrate --undo`` reverts.

This module also detects a release that was rolled back without ``--undo``.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import cast

from django.conf import settings
from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from django.db.models import Model
from django.utils import timezone

from syzygy.backends import get_backend
from syzygy.journal.loader import Loader
from syzygy.journal.tables import Journal, Rollout, RolloutMigration, Status
from syzygy.stages.ordering import Key, may_overtake
from syzygy.stages.schedule import MigrationPlan
from syzygy.stages.split import get_key, get_whole_key
from syzygy.utils.output import format_database_options, format_migration, format_time

# The value of "--undo" without an argument.
LAST = "last"

# The statuses of a rollout that is only pre-deployed, or whose undo has begun.
_WITHDRAWN_STATUSES = {Status.EXPANDING, Status.EXPANDED, Status.UNDOING, Status.UNDONE}


@dataclass(frozen=True)
class Undo:
    """The ``argument`` of ``--undo``, and the rollouts that it names, oldest first."""

    argument: str
    rollouts: list[Rollout]

    @property
    def entries(self) -> dict[Key, RolloutMigration]:
        """The migrations of those rollouts that aren't undone yet.

        The migrations of an undone rollout may have been deployed again.
        """
        entries = {}
        for rollout in self.rollouts:
            if rollout.status is not Status.UNDONE:
                entries.update(rollout.migrations)
        return entries

    def is_faked(self, migration: Migration) -> bool:
        """Return whether a migration, or one that it replaces, was only recorded."""
        entries = self.entries
        for key in [get_key(migration), *migration.replaces]:
            if key in entries and entries[key].is_faked:
                return True
        return False

    def is_withdrawn(self, key: Key) -> bool:
        """Return whether the rollouts of a migration are all withdrawn.

        A rollout counts as withdrawn if it is only pre-deployed, or if its undo has
        begun.
        """
        return all(
            rollout.status in _WITHDRAWN_STATUSES
            for rollout in self.rollouts
            if key in rollout.migrations
        )

    def describe(self) -> str:
        """Name the rollouts, such as "rollout 7" or "rollouts 7, 8"."""
        if not self.rollouts:
            return "no rollout"
        ids = ", ".join(str(rollout.id) for rollout in self.rollouts)
        if len(self.rollouts) == 1:
            return f"rollout {ids}"
        return f"rollouts {ids}"


def select_rollouts(journal: Journal, argument: str) -> Undo:
    """Return the rollouts that an argument of ``--undo`` names.

    ``LAST`` names the last rollout, even if it is undone already. An ID or a time names
    all rollouts from that one on. Raises ``CommandError`` for an unknown ID, and for a
    time that is malformed or in the future.
    """
    if argument == LAST:
        last = journal.get_last()
        rollouts = [last] if last else []
    elif argument.isdecimal():
        rollouts = _find_rollouts_since_id(journal, argument)
    else:
        rollouts = journal.get_since(_parse_time(argument))
    return Undo(argument, rollouts)


def _find_rollouts_since_id(journal: Journal, argument: str) -> list[Rollout]:
    first_id = int(argument)
    rollouts = journal.get_since(first_id)
    if rollouts and rollouts[0].id == first_id:
        return rollouts
    last = journal.get_last()
    hint = f"The last one is {last.id}." if last else "None is on record."
    raise CommandError(f"This database has no rollout {argument}. {hint}", returncode=2)


def _parse_time(text: str) -> datetime:
    try:
        # The default is the time zone of the process, which Django sets to TIME_ZONE.
        time = datetime.fromisoformat(text).astimezone()
    except ValueError as error:
        raise CommandError(
            f'--undo "{text}" isn\'t a time such as "2026-12-23 18:00", or the id of a '
            "rollout.",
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


def plan_undo(undo: Undo, loader: Loader, full_plan: MigrationPlan) -> MigrationPlan:
    """Return the plan that reverts these rollouts. ``full_plan`` lists all migrations.

    Raises ``CommandError`` if the plan would also revert a migration of an earlier
    rollout. It also does if this release is missing a migration of a rollout that is
    complete, and whose undo hasn't begun.
    """
    entries = undo.entries
    applied = {key for key in loader.graph.nodes if key in loader.applied_migrations}
    reverted = {key for key in applied if get_whole_key(key) in entries}
    reverted.update(_find_replacements(undo, loader))
    _refuse_remaining_dependents(undo, loader, applied, reverted)
    return [
        (migration, True)
        for migration, _ in reversed(full_plan)
        if (migration.app_label, migration.name) in reverted
    ]


def _find_replacements(undo: Undo, loader: Loader) -> list[Key]:
    """Return the squashed migrations that replace migrations of these rollouts."""
    entries = undo.entries
    recorded = MigrationRecorder(_get_connection(loader)).applied_migrations()
    replacements = []
    for key, entry in entries.items():
        has_run = key in recorded or entry.first_part
        if key in loader.graph.nodes or not has_run:
            continue
        replacement = _find_replacement(key, entries, loader)
        if replacement:
            replacements.append(replacement)
        elif not undo.is_withdrawn(key):
            name = format_migration(key)
            raise CommandError(
                f"This release doesn't have the migration {name}. Nothing was undone. "
                "Run the command with the release that applied the migration."
            )
    return replacements


def _find_replacement(
    key: Key, entries: Mapping[Key, RolloutMigration], loader: Loader
) -> Key | None:
    """Return the squashed migration that has replaced a migration since its rollout."""
    for squashed_key, squashed in loader.replacements.items():
        if key not in squashed.replaces:
            continue
        if any(replaced not in entries for replaced in squashed.replaces):
            connection = _get_connection(loader)
            database_option = format_database_options(connection.alias)
            raise CommandError(
                f"{squashed} is a squashed migration. Reverting it would also revert "
                "migrations of earlier rollouts. Nothing was undone. Revert each app "
                f'separately: "migrate APP NAME{database_option}".'
            )
        if squashed_key in loader.graph.nodes:
            return squashed_key
    return None


def _refuse_remaining_dependents(
    undo: Undo, loader: Loader, applied: set[Key], reverted: set[Key]
) -> None:
    """Raise ``CommandError`` if a migration that stays applied needs a reverted one."""
    for key in reverted:
        migration = loader.get_node(key)
        descendants = loader.graph.backwards_plan(key)
        dependents = applied.intersection(descendants)
        for dependent_key in dependents - reverted:
            dependent = loader.get_node(dependent_key)
            if not may_overtake(dependent, migration):
                raise CommandError(
                    f"{dependent} depends on {migration}, but isn't part of "
                    f"{undo.describe()}. Nothing was undone."
                )


def check_columns(loader: Loader, models: ProjectState) -> None:
    """Raise ``CommandError`` if a newer release has made a table unusable for a model.

    This happens if the code is rolled back without ``--undo``.
    """
    connection = _get_connection(loader)
    newer_migrations = _find_newer_migrations(loader)
    if not newer_migrations:
        return
    for model in models.apps.get_models():
        app_label = model._meta.app_label
        table = model._meta.db_table
        if app_label not in newer_migrations:
            continue
        if not Operation().allow_migrate_model(connection.alias, model):
            continue
        problem = _find_column_problem(connection, model)
        if problem:
            newer_migration = newer_migrations[app_label]
            raise CommandError(
                f"This release can't write to {table}, because {problem}. The database "
                f"has applied {newer_migration}, which this release doesn't have.\n"
                "To roll back, first run this with the newer release: "
                "migrate --pre-deploy --undo\n"
                "To revert a rename, then also run: migrate --undo\n"
                "If other migrations have replaced that migration: "
                f"migrate {app_label} --prune"
            )


def _find_newer_migrations(loader: Loader) -> dict[str, str]:
    """Return the last applied migration of each app, if its file is missing."""
    known = loader.graph.nodes.keys() | loader.disk_migrations.keys()
    if known.issuperset(loader.applied_migrations):
        return {}
    records = MigrationRecorder(_get_connection(loader)).applied_migrations()
    in_applied_order = sorted(records.values(), key=lambda record: record.pk)
    # The last name of each app wins.
    last_names = {record.app: record.name for record in in_applied_order}
    return {
        app_label: f"{app_label}.{name}"
        for app_label, name in last_names.items()
        if (app_label, name) not in known
    }


def _find_column_problem(
    connection: BaseDatabaseWrapper, model: type[Model]
) -> str | None:
    """Return why an INSERT with the columns of a model would fail, or ``None``."""
    backend = get_backend(connection)
    columns = backend.read_table(model._meta.db_table).columns
    if not columns:  # The table doesn't exist.
        return None
    declared = {str(field.column) for field in model._meta.local_concrete_fields}
    dropped = declared - columns.keys()
    if dropped:
        return f"the column {min(dropped)} was dropped or renamed"
    required = {
        name
        for name, column in columns.items()
        if not column.null_ok and column.default is None
    }
    omitted = required - declared
    if omitted:
        return f"the column {min(omitted)} is required"
    return None


def _get_connection(loader: Loader) -> BaseDatabaseWrapper:
    # Django allows a loader without a connection, but that of "migrate" has one.
    return cast("BaseDatabaseWrapper", loader.connection)
