"""Holds back the migrations that drop columns and tables (``MIGRATION_DROP_DELAY``).

A held migration is a postponed migration that ``migrate`` also postpones. So its
columns keep their temporary defaults, and later migrations overtake it. The journal has
an entry for each column and table that the migration is going to drop. The age of that
entry is the time since the rollout ended.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from django.db.migrations import (
    Migration,
)
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import Field
from django.utils import timezone

from syzygy import conf
from syzygy.backends import get_backend
from syzygy.journal.loader import History, Loader
from syzygy.journal.records import Entry, EntryKey, EntryStatus, Kind
from syzygy.journal.tables import Journal
from syzygy.planning import waiting
from syzygy.planning.columns import Name, Names, find_sql_drops, format_names
from syzygy.stages.description import (
    Description,
    FieldOrModel,
    describe,
    describe_parts,
)
from syzygy.stages.graph import MigrationKey
from syzygy.stages.ordering import find_blockers
from syzygy.stages.split import get_key
from syzygy.steps.database import Database, DatabaseUse
from syzygy.steps.step import Step, StepKind, Steps
from syzygy.utils.output import format_database_options, format_migration, format_time
from syzygy.utils.states import copy_models, get_model


@dataclass(frozen=True)
class Hold:
    """A migration that ``migrate`` leaves pending.

    Either it would drop ``names``, which are kept ``until`` a time, or it ``follows``
    another held migration. ``is_new`` is true if the delay begins with this command.
    """

    migration: Migration
    names: Collection[Name] = ()
    until: datetime | None = None
    follows: MigrationKey | None = None
    is_new: bool = False

    @property
    def cause(self) -> MigrationKey:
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


def select_holds(
    database: Database, history: History, migrations: Sequence[Migration]
) -> list[Hold]:
    """Return the holds for pending migrations, given in the order of applying them."""
    if not _is_delaying(database) or not _may_drop(migrations):
        return []
    drops = find_drops(database, history, migrations)
    held_drops = database.journal.get_held_drops()
    held_since = {entry.owner: entry.since for entry in held_drops}
    holds: dict[MigrationKey, Hold] = {}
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
        blockers = find_blockers(history.loader.graph, key, holds)
        if blockers:
            last_blocker = holds[blockers[-1]]
            holds[key] = Hold(migration, follows=last_blocker.cause)
    return list(holds.values())


def find_drops(
    database: Database, history: History, migrations: Sequence[Migration]
) -> dict[MigrationKey, Names]:
    """Return the columns and tables with data that each pending migration drops."""
    collector = _DropCollector(database)
    state = history.get_state()
    for migration in migrations:
        descriptions = describe(migration.operations, migration.app_label)
        collector.visit(get_key(migration), descriptions, state)
    return collector.drops


def describe_unheld_drops(
    database: Database, history: History, migrations: Sequence[Migration]
) -> str | None:
    """Return a warning if the SQL of migrations drops data in spite of the delay."""
    if not _is_delaying(database):
        return None
    dropping = [migration for migration in migrations if find_sql_drops(migration)]
    if not dropping:
        return None
    held_drops = find_drops(database, history, migrations)
    lines = [
        f"  {migration} drops {format_names(find_sql_drops(migration))}"
        for migration in dropping
        # The SQL is delayed with its migration, if another operation is.
        if not held_drops[get_key(migration)]
    ]
    if not lines:
        return None
    heading = (
        "MIGRATION_DROP_DELAY holds back only RemoveField and DeleteModel. These "
        "migrations drop data by SQL, without a delay:"
    )
    return "\n".join([heading, *lines])


def _is_delaying(database: Database) -> bool:
    has_delay = bool(conf.get("MIGRATION_DROP_DELAY"))
    return has_delay and database.use is DatabaseUse.LIVE


def find_staying(
    journal: Journal,
    history: History,
    holds: Iterable[Hold],
    ends: Callable[[MigrationKey], bool],
) -> list[Migration]:
    """Return the migrations that stay held, even if a command's targets leave them out.

    ``holds`` are those of the command. ``ends`` returns whether the command ends the
    temporary changes of a migration.
    """
    held = journal.get_held_migrations()
    held.update(get_key(hold.migration) for hold in holds)
    staying = {key for key in held if not ends(key)}
    pending = history.loader.get_unapplied()
    migrations = [migration for migration in pending if get_key(migration) in staying]
    return history.sort(migrations)


def advise_drop_now(loader: Loader, held: MigrationKey) -> str:
    """Return the instructions for applying a held migration before it is due."""
    name = format_migration(held)
    # The last migration of this list is the held one.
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


class _DropCollector:
    """Collects the columns and tables that pending migrations drop.

    It ignores those that the same migrations create, because they have no data to keep.
    """

    def __init__(self, database: Database) -> None:
        self.alias = database.connection.alias
        self.drops: dict[MigrationKey, Names] = defaultdict(set)
        # The models and fields that the migrations add, and the old fields of
        # conversions, whose data reverting the conversion restores.
        self.exempt: set[FieldOrModel] = set()

    def visit(
        self,
        key: MigrationKey,
        descriptions: Iterable[Description],
        state: ProjectState,
    ) -> None:
        """Add what a migration's operations drop to ``drops``, and update ``state``."""
        drops = self.drops[key]
        for description in descriptions:
            operation = description.operation
            if description.is_separate:
                self.visit(key, description.database_operations, copy_models(state))
            elif description.dropped:
                drops.update(self._find_names(operation, description.dropped, state))
            elif description.added:
                self.exempt.add(description.added)
            elif description.conversion:
                conversion = description.conversion
                model = description.app_label, conversion.model_name_lower
                # The new fields now have the data of the old fields.
                self.exempt.difference_update(description.converted_fields)
                for name in conversion.backwards:
                    self.exempt.add(FieldOrModel(model, name))
            elif description.renamed:
                self._rename(*description.renamed)
            operation.state_forwards(description.app_label, state)

    def _rename(self, old: FieldOrModel, new: FieldOrModel) -> None:
        # The new name may have been that of an exempt field or model, or of a model
        # with exempt fields.
        self.exempt = {
            exempt
            for exempt in self.exempt
            if new not in {exempt, FieldOrModel(exempt.model)}
        }
        if old in self.exempt and not old.name:
            self.exempt.add(new)

    def _find_names(
        self, operation: Operation, dropped: FieldOrModel, state: ProjectState
    ) -> Iterator[Name]:
        """Yield the columns and tables of a field or a model, unless it is exempt."""
        if dropped in self.exempt or FieldOrModel(dropped.model) in self.exempt:
            return
        model = get_model(state, dropped.model)
        if not operation.allow_migrate_model(self.alias, model):
            return
        table = model._meta.db_table
        if not dropped.name:
            yield Name(table)
            for relation in model._meta.local_many_to_many:
                yield from _find_join_table(relation)
            return
        field = model._meta.get_field(dropped.name)
        if field.many_to_many:
            yield from _find_join_table(field)
        elif isinstance(field, Field) and field.column:
            yield Name(table, field.column)


def _find_join_table(field: Any) -> Iterator[Name]:
    """Yield the join table of a many-to-many field, if Django has created it."""
    # Third-party fields, such as taggit's, don't inherit from ManyToManyField.
    if field.remote_field.through._meta.auto_created:
        yield Name(field.m2m_db_table())


def _may_drop(migrations: Iterable[Migration]) -> bool:
    """Return whether any operation removes a field or a model. This needs no state."""
    for migration in migrations:
        if any(part.dropped for part in describe_parts(migration)):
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
    backend = get_backend(journal.connection)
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
