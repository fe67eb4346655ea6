"""Holds back the migrations that drop columns and tables, for ``MIGRATION_DROP_DELAY``.

A held migration is a postponed migration that ``migrate`` also postpones. So its
columns keep their temporary defaults, and later migrations overtake it. The journal has
an entry for each column and table that it is going to drop, whose age is the time since
the rollout ended.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial

from django.core.management import CommandError
from django.db.migrations import (
    AddField,
    CreateModel,
    DeleteModel,
    Migration,
    RemoveField,
    RenameField,
    RenameModel,
    SeparateDatabaseAndState,
)
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.utils import timezone

from syzygy import conf
from syzygy.constants import Stage
from syzygy.journal import ChangeKey, ChangeStatus, Journal, Kind, TemporaryChange
from syzygy.loader import Loader
from syzygy.operations import find_conversions
from syzygy.output import format_time, name_database
from syzygy.planning import usage
from syzygy.planning.steps import Database, Step, StepKind, Steps
from syzygy.planning.usage import Name, Names, format_name
from syzygy.stages.decision import judge_migrations
from syzygy.stages.ordering import Key, find_blockers, flatten
from syzygy.stages.split import get_key
from syzygy.transitional.parts import copy_models


@dataclass(frozen=True)
class Hold:
    """A migration that ``migrate`` leaves pending.

    Either it would drop ``names``, which are kept ``until`` a time, or it ``follows``
    another held migration. ``is_new`` tells that the delay begins with this command.
    """

    migration: Migration
    names: Collection[Name] = ()
    until: datetime | None = None
    follows: Key | None = None
    is_new: bool = False

    def describe(self) -> str:
        """Say what is held, and until when."""
        if self.until is None:
            return f"{self.migration} follows {'.'.join(self.follows or ())}"
        names = ", ".join(sorted(map(format_name, self.names)))
        return f"{self.migration} drops {names} after {format_time(self.until)}"


def get_due_time(since: datetime) -> datetime:
    """Return when a drop is due that has been held since a time, by the current setting."""
    delay = conf.get("MIGRATION_DROP_DELAY")
    return since + delay if delay else since


class HoldPolicy:
    """Decides which pending migrations are held. ``state`` reflects the applied migrations."""

    def __init__(self, database: Database, loader: Loader, state: ProjectState) -> None:
        self.database = database
        self.loader = loader
        self.state = state

    def select(self, migrations: Sequence[Migration]) -> list[Hold]:
        """Return the holds for the migrations of a plan, which are in the order of applying them.

        Raises ``CommandError`` if the release needs a migration that would have to be
        held.
        """
        drops = self._find_drops(migrations)
        since = {row.owner: row.since for row in self.database.journal.get_held_drops()}
        holds: dict[Key, Hold] = {}
        for migration in migrations:
            key = get_key(migration)
            current_time = timezone.now()
            until = get_due_time(since.get(key, current_time))
            if drops[key] and until > current_time:
                holds[key] = Hold(migration, drops[key], until, is_new=key not in since)
            elif blockers := find_blockers(self.loader.graph, key, holds):
                blocker = blockers[-1]
                holds[key] = Hold(migration, follows=holds[blocker].follows or blocker)
        held_names: dict[Key, Collection[Name]] = {
            key: hold.names for key, hold in holds.items()
        }
        self._refuse_reused_names(migrations, held_names)
        self._refuse_needed(migrations, holds)
        return list(holds.values())

    def check_pre_deploy(
        self, migrations: Sequence[Migration], held: Collection[Key]
    ) -> None:
        """Raise ``CommandError`` if one of these migrations needs the name of a held drop."""
        drops = self._find_drops(migrations)
        self._refuse_reused_names(migrations, {key: drops[key] for key in held})

    def _find_drops(self, migrations: Sequence[Migration]) -> dict[Key, Names]:
        """Return what each migration drops. What this plan itself creates has no data to keep."""
        finder = _DropFinder(self.database, migrations)
        state = copy_models(self.state)
        drops: dict[Key, Names] = defaultdict(set)
        for migration in migrations:
            names = finder.find(migration.operations, migration.app_label, state)
            drops[get_key(migration)].update(names)
        return drops

    def _refuse_reused_names(
        self, migrations: Sequence[Migration], held_names: dict[Key, Collection[Name]]
    ) -> None:
        are_all_held = all(get_key(migration) in held_names for migration in migrations)
        if are_all_held or not any(held_names.values()):
            return
        state = copy_models(self.state)
        for migration in migrations:
            migration.mutate_state(state, preserve=False)
        needed = usage.find_names(state)
        for key, names in held_names.items():
            for name in sorted(needed.intersection(names)):
                reason = f"This release needs the name {format_name(name)}."
                raise make_refusal(self.loader, key, reason)

    def _refuse_needed(
        self, migrations: Sequence[Migration], holds: dict[Key, Hold]
    ) -> None:
        """Refuse to hold a migration without which the release can't work."""
        for key, hold in holds.items():
            # The transitional schema doesn't have the new name.
            if _renames(hold.migration):
                reason = f"This release needs the rename in {hold.migration} now."
                raise make_refusal(self.loader, hold.follows or key, reason)
        unproven = holds.keys() - self.database.journal.get_postponed()
        for judged in (
            judge_migrations(migrations, copy_models(self.state)) if unproven else ()
        ):
            verdict = judged.verdict
            can_wait = (
                verdict.safe
                and not judged.first
                and verdict.needs is not Stage.PRE_DEPLOY
            )
            if judged.key in unproven and not can_wait:
                reason = f"This release needs {judged.migration} now."
                if judged.first:
                    reason += ' "migrate --pre-deploy" would apply only the part that it needs.'
                raise make_refusal(
                    self.loader, holds[judged.key].follows or judged.key, reason
                )


def make_refusal(loader: Loader, held: Key, reason: str) -> CommandError:
    """Return the error for a command that can't run while a migration is held."""
    return CommandError(
        f"{reason} Nothing was applied.\n{advise_drop_now(loader, held)}"
    )


def advise_drop_now(loader: Loader, held: Key) -> str:
    """Return how to apply a held migration before it is due."""
    name = ".".join(held)
    ancestors = loader.graph.forwards_plan(held)[:-1]
    earlier = [
        ".".join(key) for key in ancestors if key not in loader.applied_migrations
    ]
    others = f", and to apply {', '.join(earlier)} before it" if earlier else ""
    option = name_database(loader.connection.alias) if loader.connection else ""
    return (
        f"MIGRATION_DROP_DELAY holds back {name}. To drop its data for good{others}, run this "
        f"first:\nmigrate --drop-now {name}{option}"
    )


def _renames(migration: Migration) -> bool:
    operations = flatten(migration.operations)
    return any(
        isinstance(operation, RenameField | RenameModel) for operation in operations
    )


class _DropFinder:
    """Finds the columns and tables that the operations of a plan drop, one after the other."""

    def __init__(self, database: Database, migrations: Sequence[Migration]) -> None:
        self.alias = database.connection.alias
        self.new_models: set[tuple[str, str]] = set()
        # Reverting a conversion restores the data of its old fields.
        self.exempt_fields = {
            (app_label, conversion.model_name_lower, name.lower())
            for app_label, conversion in find_conversions(migrations)
            for name in conversion.backwards
        }

    def find(
        self, operations: Iterable[Operation], app_label: str, state: ProjectState
    ) -> Iterator[Name]:
        """Yield what these operations drop, and move ``state`` past them."""
        for operation in operations:
            if isinstance(operation, SeparateDatabaseAndState):
                yield from self.find(
                    operation.database_operations, app_label, copy_models(state)
                )
            elif isinstance(operation, CreateModel):
                self.new_models.add((app_label, operation.name_lower))
            elif isinstance(operation, RenameModel):
                if (app_label, operation.old_name_lower) in self.new_models:
                    self.new_models.add((app_label, operation.new_name_lower))
            elif isinstance(operation, AddField):
                key = app_label, operation.model_name_lower, operation.name_lower
                self.exempt_fields.add(key)
            elif isinstance(operation, DeleteModel | RemoveField):
                yield from self._find_in(operation, app_label, state)
            operation.state_forwards(app_label, state)

    def _find_in(
        self, operation: DeleteModel | RemoveField, app_label: str, state: ProjectState
    ) -> Iterator[Name]:
        is_field = isinstance(operation, RemoveField)
        model_key = (
            app_label,
            getattr(operation, "model_name_lower", operation.name_lower),
        )
        is_exempt = (
            is_field and (*model_key, operation.name_lower) in self.exempt_fields
        )
        if is_exempt or model_key in self.new_models:
            return
        model = state.apps.get_model(*model_key)
        if not operation.allow_migrate_model(self.alias, model):
            return
        options = model._meta
        fields = (
            [options.get_field(operation.name)]
            if is_field
            else options.local_many_to_many
        )
        if not is_field:
            yield options.db_table, ""
        for field in fields:
            if field.many_to_many and field.remote_field.through._meta.auto_created:
                yield field.m2m_db_table(), ""
            elif field.column and not field.many_to_many:
                yield options.db_table, field.column


def may_drop(migrations: Iterable[Migration]) -> bool:
    """Return whether any operation removes a field or a model. That is quick to tell."""
    operations = flatten(
        operation for migration in migrations for operation in migration.operations
    )
    return any(
        isinstance(operation, DeleteModel | RemoveField) for operation in operations
    )


def begin(database: Database, holds: Iterable[Hold]) -> Steps:
    """Yield the steps that begin the delay of the drops which aren't held yet."""
    for hold in holds:
        if hold.is_new:
            names = ", ".join(sorted(map(format_name, hold.names)))
            description = f"Keep {names} for {conf.get('MIGRATION_DROP_DELAY')}"
            run = partial(_record, database, hold)
            yield Step(StepKind.HOLD, description, run, get_key(hold.migration))


def _record(database: Database, hold: Hold) -> None:
    journal, owner = database.journal, get_key(hold.migration)
    for name in sorted(hold.names):
        key = ChangeKey(Kind.HELD_DROP, *name)
        # Of a hold that was interrupted or undone.
        if stale := journal.find_change(key):
            journal.delete_change(stale)
        calls = {use.id: use.calls for use in usage.read_uses(database.backend, name)}
        journal.add_change(
            TemporaryChange(key, owner, {"calls": calls}, ChangeStatus.DONE)
        )


def find_recent_uses(journal: Journal) -> Iterator[str]:
    """Yield a warning for each query that has used a held column or table since the rollout."""
    backend = Database(journal).backend
    for row in journal.get_held_drops():
        name = row.key.table, row.key.column
        for use in usage.read_uses(backend, name):
            before = row.definition["calls"].get(use.id, 0)
            # They were reset.
            calls = use.calls - before if use.calls >= before else use.calls
            if calls:
                times = "once" if calls == 1 else f"{calls:,} times"
                yield f"{format_name(name)} was used {times} since its rollout ended: {use.excerpt}"
