"""Notices that the journal, ``django_migrations`` and the tables are of different ages.

That happens if only some of them are restored from a backup, or are changed by hand.
The catalog decides. It is asked about each temporary change, and about the columns and
tables that the migrations of the latest rollouts add. The error has the SQL that makes
both records match the catalog.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from django.db.migrations import AddField, CreateModel, Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.backends import get_backend
from syzygy.changes.schema import TransitionalSchema
from syzygy.constants import Stage
from syzygy.journal.loader import Loader
from syzygy.journal.records import Entry, Kind, Rollout, Status
from syzygy.journal.tables import ROLLOUTS_TABLE
from syzygy.planning.columns import Name, Names, find_declared, format_names, get_name
from syzygy.stages.graph import MigrationKey
from syzygy.stages.schedule import Schedule
from syzygy.stages.split import get_key, get_whole_key
from syzygy.steps import resume
from syzygy.steps.project_code import has_project_code
from syzygy.utils.output import format_database_options, format_migration
from syzygy.utils.sql.text import unquote
from syzygy.utils.states import has_own_apply

_SAFEST_FIX = (
    "Nothing was changed. If you have restored a backup, restore the apps' tables, "
    "django_migrations and the journal from the same one. If you have changed a table "
    "by hand, revert that change."
)


def _find_added(
    app_label: str, operations: Iterable[Operation], state: ProjectState
) -> Names:
    """Return the columns of ``state`` that operations add: one for each new table."""
    names = set()
    for operation in operations:
        if has_project_code(operation):
            continue  # A subclass may skip its work, for example on some databases.
        if isinstance(operation, AddField):
            model_name, field_name = operation.model_name_lower, operation.name
        elif isinstance(operation, CreateModel) and operation.fields:
            model_name, (field_name, _) = operation.name_lower, operation.fields[0]
        else:
            continue
        name = get_name(state, (app_label, model_name), field_name)
        # Not every backend can look up a table in another schema.
        if name and "." not in name.table:
            names.add(name)
    return names


@dataclass(frozen=True)
class _Observation:
    """Which of the columns that a migration adds agree with its record.

    A column agrees if it exists exactly if the migration, or its first part, is
    recorded as applied.
    """

    key: MigrationKey
    is_applied: bool
    agreeing: Names
    disagreeing: Names
    # The tables that the migration creates. One column stands for each of them.
    new_tables: set[str]

    def describe(self) -> str:
        migration = format_migration(self.key)
        names = _format(self.disagreeing, self.new_tables)
        if self.is_applied:
            return f"{migration} is recorded as applied, but {names} is missing"
        return f"{migration} isn't recorded as applied, but {names} exists"


def _format(names: Names, new_tables: Container[str]) -> str:
    """Name columns, but instead of the columns of a new table, name the table."""
    return format_names(
        {Name(name.table) if name.table in new_tables else name for name in names}
    )


class _Catalog:
    """Looks up the columns of this release's models in the database."""

    def __init__(self, loader: Loader) -> None:
        self.loader = loader
        self.connection = loader.journal.connection

    @cached_property
    def models(self) -> ProjectState:
        return self.loader.project_state()

    def has(self, name: Name, *, is_expected: bool = True) -> bool:
        backend = get_backend(self.connection)
        # db_table and db_column may be in quotes.
        table = unquote(backend.quote(name.table))
        column = unquote(backend.quote(name.column))
        if backend.read_column(table, column) is None:
            return False
        # A tenant's search path also leads to the tables of the public schema. The
        # second query is slower, so it only confirms a surprise.
        return is_expected or backend.has_table(table)

    def select_migrated(self, names: Names) -> Names:
        """Return the columns that Django creates in this database.

        This renders the models, so it is only for columns that look wrong.
        """
        return {name for name in names if name in self._migrated}

    @cached_property
    def _migrated(self) -> Names:
        names = set()
        for model in self.models.apps.get_models(include_auto_created=True):
            # A join table is created with the model that has the field. The stubs don't
            # know that auto_created is that model.
            creator: Any = model._meta.auto_created or model
            if not Operation().allow_migrate_model(self.connection.alias, creator):
                continue
            for field in model._meta.local_concrete_fields:
                if field.db_type(self.connection):
                    names.add(Name(model._meta.db_table, str(field.column)))
        return names


class _Comparison:
    """Compares the migrations of rollouts with the catalog.

    ``models`` is the state of the applied migrations. For ``fakes``, see
    :func:`describe_mismatch`.
    """

    def __init__(
        self,
        loader: Loader,
        schedule: Schedule,
        models: ProjectState,
        fakes: Callable[[Migration], bool],
    ) -> None:
        self.fakes = fakes
        self.loader = loader
        self.journal = loader.journal
        self.catalog = _Catalog(loader)
        self.schedule = schedule
        self.models = models
        # The newest rollout of each migration that was compared.
        self.rollouts: dict[MigrationKey, Rollout] = {}

    @cached_property
    def _declared(self) -> Names:
        return find_declared(self.models)

    @cached_property
    def _first_parts(self) -> dict[MigrationKey, list[int]]:
        migrations = self.journal.get_first_parts()
        return {key: migration.first_part for key, migration in migrations.items()}

    @cached_property
    def _interrupted(self) -> set[MigrationKey]:
        """The migrations that may have some of their columns, and not the others."""
        kinds = {Kind.PREBUILT_COLUMN, Kind.UNFINISHED_STATEMENT}
        entries = self.journal.get_entries()
        return {entry.owner for entry in entries if entry.key.kind in kinds}

    def find_wrong(self) -> list[_Observation]:
        """Return the migrations whose records the catalog contradicts.

        A backup has everything that is older than itself. So the search goes back only
        to the first completed rollout that the catalog confirms.
        """
        if self.schedule.migration_plan:
            rollouts = self.journal.get_since(0)
        else:
            rollouts = self.journal.get_open()
        wrong = []
        is_confirmed = False
        for rollout in reversed(rollouts):
            has_ended = rollout.status.is_closed or rollout.status is Status.HOLDING
            if has_ended and (is_confirmed or not self.schedule.migration_plan):
                continue
            keys = [key for key in rollout.migrations if key not in self.rollouts]
            self.rollouts.update(dict.fromkeys(keys, rollout))
            observations = [self._look_up(key) for key in keys if self._has_run(key)]
            contradicted = [
                observation for observation in observations if observation.disagreeing
            ]
            wrong += contradicted
            if not contradicted and any(
                observation.is_applied and observation.agreeing
                for observation in observations
            ):
                is_confirmed = True
        return wrong

    def _is_applied(self, key: MigrationKey) -> bool:
        return key in self.loader.applied_migrations or key in self._first_parts

    def _has_run(self, key: MigrationKey) -> bool:
        """Return whether a rollout has run a migration that matters to the command."""
        rollout = self.rollouts[key]
        recorded = rollout.migrations[key]
        if recorded.is_faked or key not in self.loader.graph.nodes:
            return False
        if key in self._interrupted or has_own_apply(self.loader.disk_migrations[key]):
            return False
        if self._is_applied(key):
            return True
        # Its record is missing, which matters if the command would apply it again.
        is_selected = key in map(get_key, self.schedule.selected)
        if not is_selected or self.fakes(self.loader.disk_migrations[key]):
            return False
        if rollout.status in {Status.EXPANDED, Status.HOLDING}:
            return recorded.stage is not Stage.POST_DEPLOY
        return rollout.status is Status.COMPLETE

    def _look_up(
        self, key: MigrationKey, *, only_this_database: bool = False
    ) -> _Observation:
        """Compare a migration with the catalog.

        Without ``only_this_database``, the columns of other databases may count as
        agreeing.
        """
        app_label, _ = key
        operations = self.loader.disk_migrations[key].operations
        if key in self._first_parts and key not in self.loader.applied_migrations:
            operations = [operations[position] for position in self._first_parts[key]]
        names = _find_added(app_label, operations, self.catalog.models)
        is_applied = self._is_applied(key)
        # Leave out the columns that other migrations rename, or create as well.
        names = {name for name in names if (name in self._declared) == is_applied}
        if only_this_database:
            names = self.catalog.select_migrated(names)
        agreeing = {
            name
            for name in names
            if self.catalog.has(name, is_expected=is_applied) == is_applied
        }
        disagreeing = self.catalog.select_migrated(names - agreeing)
        creations = [
            operation for operation in operations if isinstance(operation, CreateModel)
        ]
        first_columns = _find_added(app_label, creations, self.catalog.models)
        new_tables = {name.table for name in first_columns}
        return _Observation(key, is_applied, agreeing, disagreeing, new_tables)

    def find_affected(self, wrong: Collection[_Observation]) -> list[_Observation]:
        """Return all migrations whose records have to change with the wrong ones.

        Many migrations add no column. They share the fate of the migrations of their
        app and rollout, and the history has to stay consistent.
        """
        keys = set()
        for observation in wrong:
            keys.add(observation.key)
            siblings = self._find_siblings(observation)
            if not any(
                self._look_up(key, only_this_database=True).agreeing for key in siblings
            ):
                keys.update(siblings)
        for key in list(keys):
            keys.update(self._find_relatives(key))
        return [self._look_up(key, only_this_database=True) for key in sorted(keys)]

    def _find_siblings(self, observation: _Observation) -> list[MigrationKey]:
        rollout = self.rollouts[observation.key]
        app_label, _ = observation.key
        return [
            key
            for key in rollout.migrations
            if key[0] == app_label
            and self._has_run(key)
            and self._is_applied(key) == observation.is_applied
        ]

    def _find_relatives(self, key: MigrationKey) -> set[MigrationKey]:
        """Return the applied descendants, or else the pending ancestors."""
        graph = self.loader.graph
        if self._is_applied(key):
            descendants = map(get_whole_key, graph.backwards_plan(key))
            return {other for other in descendants if self._is_applied(other)}
        ancestors = set(map(get_whole_key, graph.forwards_plan(key)))
        # A migration may have overtaken the postponed ones.
        ancestors -= self.journal.get_postponed()
        return ancestors.difference(self.loader.applied_migrations)

    def get_sql(self, affected: Collection[_Observation]) -> Iterator[str]:
        """Yield the statements that invert the records of these migrations."""
        history = self.journal.qualify("django_migrations")
        rollouts = self.journal.qualify(ROLLOUTS_TABLE)
        for observation in affected:
            app_label, name = observation.key
            if observation.key in self.loader.applied_migrations:
                where = f"app = '{app_label}' AND name = '{name}'"
                yield f"DELETE FROM {history} WHERE {where}"
            elif not observation.is_applied:
                # The record gets the time of its rollout, so that --undo accepts it.
                rollout = self.rollouts.get(observation.key)
                where = f" WHERE id = {rollout.id}" if rollout else ""
                yield (
                    f"INSERT INTO {history} (app, name, applied) "
                    f"SELECT '{app_label}', '{name}', min(began) FROM {rollouts}{where}"
                )
        lost = {observation.key for observation in affected if observation.is_applied}
        for rollout in self.journal.get_open():
            corrected = _without_first_parts(rollout, lost)
            if corrected != rollout:
                yield self.journal.get_update_sql(corrected)


def _without_first_parts(rollout: Rollout, keys: Container[MigrationKey]) -> Rollout:
    corrected = deepcopy(rollout)
    for key, migration in corrected.migrations.items():
        if key in keys:
            migration.first_part = []
            migration.operations = []
    return corrected


def describe_mismatch(
    loader: Loader,
    schedule: Schedule,
    schema: TransitionalSchema,
    fakes: Callable[[Migration], bool],
) -> str | None:
    """Return a message with the fix if the catalog contradicts the journal.

    ``fakes`` returns whether the command is only going to record a pending migration.
    """
    journal = loader.journal
    if not journal.exists():
        return None
    pending = {get_key(migration) for migration in loader.get_unapplied()}
    stale = schema.find_discrepancies(pending)
    comparison = _Comparison(loader, schedule, schema.models, fakes)
    wrong = comparison.find_wrong()
    if not stale and not wrong:
        return None
    problems = [observation.describe() for observation in wrong]
    problems += [_describe_entry(entry, reason) for entry, reason in stale]
    affected = comparison.find_affected(wrong)
    if any(observation.agreeing for observation in affected):
        return _format_message(problems, _advise_on_partial(affected))
    statements = list(comparison.get_sql(affected))
    if stale:
        statements.append(journal.get_delete_sql([entry for entry, _ in stale]))
    return _format_message(problems, _advise(loader, affected, statements))


def describe_lost_column(loader: Loader) -> str | None:
    """Return a message with the fix if an interrupted migration has lost a column.

    On MySQL, the next run would skip the operation that has added the column.
    """
    catalog = _Catalog(loader)
    for entry in resume.find_unfinished(loader.journal):
        migration = loader.disk_migrations.get(entry.owner)
        if migration is None or entry.owner in loader.applied_migrations:
            continue
        finished = resume.select_finished(entry, migration.operations)
        names = _find_added(migration.app_label, finished, catalog.models)
        missing = {name for name in names if not catalog.has(name)}
        missing = catalog.select_migrated(missing)
        if missing:
            problem = (
                f"{migration} was interrupted after it had added "
                f"{format_names(missing)}, which is missing"
            )
            sql = loader.journal.get_delete_sql([entry])
            return _format_message([problem], _advise(loader, [], [sql]))
    return None


def _describe_entry(entry: Entry, reason: str) -> str:
    return f"{entry.describe()}, for {format_migration(entry.owner)}, but {reason}"


def _format_message(problems: Iterable[str], advice: str) -> str:
    lines = ["The database differs from the journal:"]
    lines += [f"  {problem}" for problem in problems]
    lines += [_SAFEST_FIX, advice]
    return "\n".join(lines)


def _advise(
    loader: Loader, affected: Collection[_Observation], statements: list[str]
) -> str:
    conditions = ["the tables are right"]
    lost = [
        format_migration(observation.key)
        for observation in affected
        if observation.is_applied
    ]
    if lost:
        conditions.append(f"have none of the changes of {', '.join(lost)}")
    kept = [
        format_migration(observation.key)
        for observation in affected
        if not observation.is_applied
    ]
    if kept:
        conditions.append(f"have all changes of {', '.join(kept)}")
    condition = ", and ".join(conditions)
    return (
        f"If {condition}, correct the records in {name_shell(loader)}, and run the "
        f"command again:\n{loader.journal.format_sql(statements)}"
    )


def _advise_on_partial(affected: Iterable[_Observation]) -> str:
    """Advise on migrations that can count neither as applied nor as pending."""
    existing: Names = set()
    missing: Names = set()
    tables: set[str] = set()
    for observation in affected:
        tables |= observation.new_tables
        existing |= (
            observation.agreeing if observation.is_applied else observation.disagreeing
        )
        missing |= (
            observation.disagreeing if observation.is_applied else observation.agreeing
        )
    return (
        "Otherwise, the database has only some columns of these migrations. Either "
        f"create {_format(missing, tables)} by hand, or drop "
        f"{_format(existing, tables)} with the data. Then run the command again."
    )


def name_shell(loader: Loader) -> str:
    """Return the quoted ``dbshell`` command for the loader's database."""
    options = format_database_options(loader.journal.connection.alias)
    # "dbshell" has no option for a tenant. The SQL selects the schema.
    database_option, _, _ = options.partition(" --schema")
    return f'"dbshell{database_option}"'
