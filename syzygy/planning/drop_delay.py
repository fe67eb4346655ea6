"""Holds back the migrations that drop columns and tables (``MIGRATION_DROP_DELAY``).

A held migration is a postponed migration that ``migrate`` also postpones. So its
columns keep their temporary defaults, and later migrations overtake it. The journal has
an entry for each column and table that the migration is going to drop. The age of that
entry is the time since the rollout ended.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any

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
from django.db.models import Field, Model
from django.utils import timezone

from syzygy import conf
from syzygy.constants import Stage
from syzygy.journal.loader import Loader
from syzygy.journal.tables import (
    Entry,
    EntryKey,
    EntryStatus,
    Journal,
    Kind,
)
from syzygy.operations import find_conversions
from syzygy.planning import waiting
from syzygy.planning.waiting import Name, Names, format_names
from syzygy.stages.decision import judge_migrations
from syzygy.stages.ordering import Key, find_blockers, flatten
from syzygy.stages.split import get_key
from syzygy.steps.step import Database, Step, StepKind, Steps
from syzygy.utils.output import format_database_options, format_migration, format_time
from syzygy.utils.states import ModelKey, copy_models, get_model


@dataclass(frozen=True)
class Hold:
    """A migration that ``migrate`` leaves pending.

    Either it would drop ``names``, which are kept ``until`` a time, or it ``follows``
    another held migration. ``is_new`` is true if the delay begins with this command.
    """

    migration: Migration
    names: Collection[Name] = ()
    until: datetime | None = None
    follows: Key | None = None
    is_new: bool = False

    @property
    def cause(self) -> Key:
        """The migration whose drops cause this hold."""
        return self.follows or get_key(self.migration)

    def describe(self) -> str:
        """Return a clause that says what is held, and until when."""
        if self.until is None:
            predecessor = format_migration(self.cause)
            return f"{self.migration} follows {predecessor}"
        names = format_names(self.names)
        due_time = format_time(self.until)
        return f"{self.migration} drops {names} after {due_time}"


def get_due_time(since: datetime) -> datetime:
    """Return when a drop is due that has been held ``since`` a time.

    The result follows the current value of ``MIGRATION_DROP_DELAY``.
    """
    delay: timedelta | None = conf.get("MIGRATION_DROP_DELAY")
    if not delay:
        return since
    return since + delay


class HoldPolicy:
    """Decides which pending migrations are held.

    ``state`` has the models of the applied migrations.
    """

    def __init__(self, database: Database, loader: Loader, state: ProjectState) -> None:
        self.database = database
        self.journal = database.journal
        self.loader = loader
        self.state = state

    def select(self, migrations: Sequence[Migration]) -> list[Hold]:
        """Return the holds for the migrations of a plan, given in the order they apply.

        Raises ``CommandError`` if the release needs a migration that would have to be
        held.
        """
        holds = self._find_holds(migrations)
        held_names = {key: hold.names for key, hold in holds.items()}
        self._refuse_reused_names(migrations, held_names)
        self._refuse_held_renames(holds.values())
        self._refuse_needed_migrations(migrations, holds)
        return list(holds.values())

    def check_pre_deploy(
        self, migrations: Sequence[Migration], held: Collection[Key]
    ) -> None:
        """Raise ``CommandError`` if the migrations reuse the name of a held drop.

        ``held`` has the keys of the migrations that are held already.
        """
        drops = self._find_drops(migrations)
        held_names = {key: drops[key] for key in held}
        self._refuse_reused_names(migrations, held_names)

    def _find_holds(self, migrations: Sequence[Migration]) -> dict[Key, Hold]:
        drops = self._find_drops(migrations)
        held_drops = self.journal.get_held_drops()
        held_since = {entry.owner: entry.since for entry in held_drops}
        holds: dict[Key, Hold] = {}
        for migration in migrations:
            key = get_key(migration)
            current_time = timezone.now()
            since = held_since.get(key, current_time)
            due_time = get_due_time(since)
            if drops[key] and due_time > current_time:
                holds[key] = Hold(
                    migration,
                    names=drops[key],
                    until=due_time,
                    is_new=key not in held_since,
                )
                continue
            blockers = find_blockers(self.loader.graph, key, holds)
            if blockers:
                last_blocker = holds[blockers[-1]]
                holds[key] = Hold(migration, follows=last_blocker.cause)
        return holds

    def _find_drops(self, migrations: Sequence[Migration]) -> dict[Key, Names]:
        """Return the columns and tables with data that each migration drops."""
        collector = _DropCollector(self.database, migrations)
        state = copy_models(self.state)
        for migration in migrations:
            collector.visit(migration, migration.operations, state)
        return collector.drops

    def _refuse_reused_names(
        self,
        migrations: Sequence[Migration],
        held_names: Mapping[Key, Collection[Name]],
    ) -> None:
        """Refuse to keep a column or a table whose name the release uses again."""
        keys = {get_key(migration) for migration in migrations}
        are_all_held = keys.issubset(held_names)
        keeps_names = any(held_names.values())
        if are_all_held or not keeps_names:
            return
        state = copy_models(self.state)
        for migration in migrations:
            migration.mutate_state(state, preserve=False)
        needed_names = waiting.find_names(state)
        for key, names in held_names.items():
            reused_names = needed_names.intersection(names)
            if reused_names:
                name = min(reused_names).describe()
                reason = f"This release needs the name {name}."
                raise make_refusal(self.loader, key, reason)

    def _refuse_held_renames(self, holds: Iterable[Hold]) -> None:
        """Refuse to hold a rename, because the release needs the new name."""
        for hold in holds:
            # The transitional schema doesn't have the new name.
            if _has_rename(hold.migration):
                reason = f"This release needs the rename in {hold.migration} now."
                raise make_refusal(self.loader, hold.cause, reason)

    def _refuse_needed_migrations(
        self, migrations: Sequence[Migration], holds: Mapping[Key, Hold]
    ) -> None:
        """Refuse to hold a migration without which the release can't work."""
        # If "migrate --pre-deploy" has postponed a migration, the release works without
        # that migration.
        never_postponed = holds.keys() - self.journal.get_postponed()
        if not never_postponed:
            return
        state = copy_models(self.state)
        for judged in judge_migrations(migrations, state):
            if judged.key not in never_postponed:
                continue
            verdict = judged.verdict
            is_needed_early = judged.first_part or verdict.needs is Stage.PRE_DEPLOY
            if verdict.safe and not is_needed_early:
                continue
            reason = f"This release needs {judged.migration} now."
            if judged.first_part:
                reason += (
                    ' "migrate --pre-deploy" would apply only the part that it needs.'
                )
            hold = holds[judged.key]
            raise make_refusal(self.loader, hold.cause, reason)


def make_refusal(loader: Loader, held: Key, reason: str) -> CommandError:
    """Return the error for a command that can't run while a migration is held."""
    advice = advise_drop_now(loader, held)
    return CommandError(f"{reason} Nothing was applied.\n{advice}")


def advise_drop_now(loader: Loader, held: Key) -> str:
    """Return the instructions for applying a held migration before it is due."""
    name = format_migration(held)
    # The last migration of the plan is the held one.
    ancestors = loader.graph.forwards_plan(held)[:-1]
    pending = [key for key in ancestors if key not in loader.applied_migrations]
    goal = "drop its data for good"
    if pending:
        pending_names = ", ".join(format_migration(key) for key in pending)
        goal += f", and to apply {pending_names} before it"
    command = f"migrate --drop-now {name}"
    if loader.connection:
        command += format_database_options(loader.connection.alias)
    advice = f"MIGRATION_DROP_DELAY holds back {name}. To {goal}, run this first:"
    return f"{advice}\n{command}"


def _has_rename(migration: Migration) -> bool:
    return any(
        isinstance(operation, RenameField | RenameModel)
        for operation in flatten(migration.operations)
    )


class _DropCollector:
    """Collects the columns and tables that the migrations of a plan drop.

    It ignores those that the same plan creates, because they have no data to keep.
    """

    def __init__(self, database: Database, migrations: Sequence[Migration]) -> None:
        self.alias = database.connection.alias
        self.drops: dict[Key, Names] = defaultdict(set)
        # The models that the plan creates.
        self.new_models: set[ModelKey] = set()
        # The fields that the plan adds, and the old fields of conversions.
        self.exempt_fields: set[tuple[ModelKey, str]] = set()
        # Reverting a conversion restores the data of its old fields.
        for app_label, conversion in find_conversions(migrations):
            model_key = app_label, conversion.model_name_lower
            for name in conversion.backwards:
                self.exempt_fields.add((model_key, name.lower()))

    def visit(
        self, migration: Migration, operations: Iterable[Operation], state: ProjectState
    ) -> None:
        """Add what a migration's operations drop to ``drops``, and update ``state``."""
        app_label = migration.app_label
        drops = self.drops[get_key(migration)]
        for operation in operations:
            if isinstance(operation, SeparateDatabaseAndState):
                database_state = copy_models(state)
                self.visit(migration, operation.database_operations, database_state)
            elif isinstance(operation, RemoveField):
                names = self._find_field_drops(operation, app_label, state)
                drops.update(names)
            elif isinstance(operation, DeleteModel):
                names = self._find_model_drops(operation, app_label, state)
                drops.update(names)
            else:
                self._note_addition(operation, app_label)
            operation.state_forwards(app_label, state)

    def _note_addition(self, operation: Operation, app_label: str) -> None:
        """Remember the model or the field that an operation adds, if any."""
        if isinstance(operation, CreateModel):
            model_key = app_label, operation.name_lower
            self.new_models.add(model_key)
        elif isinstance(operation, RenameModel):
            old_key = app_label, operation.old_name_lower
            new_key = app_label, operation.new_name_lower
            if old_key in self.new_models:
                self.new_models.add(new_key)
        elif isinstance(operation, AddField):
            model_key = app_label, operation.model_name_lower
            self.exempt_fields.add((model_key, operation.name_lower))

    def _find_field_drops(
        self, operation: RemoveField, app_label: str, state: ProjectState
    ) -> Iterator[Name]:
        """Yield the column or the join table of a removed field."""
        model_key = app_label, operation.model_name_lower
        if (model_key, operation.name_lower) in self.exempt_fields:
            return
        model = self._find_existing_model(operation, model_key, state)
        if model is None:
            return
        field = model._meta.get_field(operation.name)
        if field.many_to_many:
            yield from _find_join_table(field)
        elif isinstance(field, Field) and field.column:
            yield Name(model._meta.db_table, field.column)

    def _find_model_drops(
        self, operation: DeleteModel, app_label: str, state: ProjectState
    ) -> Iterator[Name]:
        """Yield the table and the join tables of a deleted model."""
        model_key = app_label, operation.name_lower
        model = self._find_existing_model(operation, model_key, state)
        if model is None:
            return
        yield Name(model._meta.db_table)
        for field in model._meta.local_many_to_many:
            yield from _find_join_table(field)

    def _find_existing_model(
        self, operation: Operation, model_key: ModelKey, state: ProjectState
    ) -> type[Model] | None:
        """Return a model, unless this plan creates it, or its table isn't migrated."""
        if model_key in self.new_models:
            return None
        model = get_model(state, model_key)
        if not operation.allow_migrate_model(self.alias, model):
            return None
        return model


def _find_join_table(field: Any) -> Iterator[Name]:
    """Yield the join table of a many-to-many field, if Django has created it."""
    # Third-party fields, such as taggit's, don't inherit from ManyToManyField.
    if field.remote_field.through._meta.auto_created:
        yield Name(field.m2m_db_table())


def may_drop(migrations: Iterable[Migration]) -> bool:
    """Return whether any operation removes a field or a model. This needs no state."""
    for migration in migrations:
        for operation in flatten(migration.operations):
            if isinstance(operation, DeleteModel | RemoveField):
                return True
    return False


def begin(database: Database, holds: Iterable[Hold]) -> Steps:
    """Yield the steps that begin the delay of the drops which aren't held yet."""
    for hold in holds:
        if not hold.is_new:
            continue
        names = format_names(hold.names)
        delay = conf.get("MIGRATION_DROP_DELAY")
        yield Step(
            kind=StepKind.HOLD,
            description=f"Keep {names} for {delay}",
            run=partial(_record_hold, database, hold),
            owner=get_key(hold.migration),
        )


def _record_hold(database: Database, hold: Hold) -> None:
    """Add the held drops to the journal, with the call counts of their queries."""
    journal = database.journal
    for name in sorted(hold.names):
        key = EntryKey(Kind.HELD_DROP, name.table, name.column)
        # A hold that was interrupted or undone may have left its entry.
        stale_entry = journal.find_entry(key)
        if stale_entry:
            journal.delete_entry(stale_entry)
        uses = waiting.read_uses(database.backend, name)
        calls = {use.id: use.calls for use in uses}
        entry = Entry(
            key=key,
            owner=get_key(hold.migration),
            definition={"calls": calls},
            status=EntryStatus.DONE,
        )
        journal.add_entry(entry)


def find_recent_uses(journal: Journal) -> Iterator[str]:
    """Yield a warning for each query that has used a held column or table.

    Only the calls since the end of the rollout count.
    """
    backend = Database(journal).backend
    for entry in journal.get_held_drops():
        name = Name(entry.key.table, entry.key.column)
        subject = name.describe()
        for use in waiting.read_uses(backend, name):
            calls = _count_calls_since(entry, use)
            if not calls:
                continue
            times = "once" if calls == 1 else f"{calls:,} times"
            yield f"{subject} was used {times} since its rollout ended: {use.excerpt}"


def _count_calls_since(held_drop: Entry, use: waiting.Use) -> int:
    """Return how often a query has run since a drop was held."""
    calls_by_query: dict[str, int] = held_drop.definition["calls"]
    earlier_calls = calls_by_query.get(use.id, 0)
    if use.calls < earlier_calls:
        # The statistics were reset.
        return use.calls
    return use.calls - earlier_calls
