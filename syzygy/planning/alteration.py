"""The steps that run one migration, or one operation of a temporary change, on tables in use."""

from collections.abc import Callable
from contextlib import nullcontext
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy import conf, internals
from syzygy.backends import timeouts
from syzygy.backends.editor import EditorOptions
from syzygy.backends.statements import Statement
from syzygy.journal import ChangeStatus, Kind, MigrationKey, TemporaryChange
from syzygy.planning.collecting import CollectedSQL, Collector
from syzygy.planning.online import Preparation, forget_adopted_columns
from syzygy.planning.resume import resumed, skip_done
from syzygy.planning.steps import Database, MigrationRun, Source, Step, StepKind, Steps
from syzygy.stages.fields import get_field, get_table
from syzygy.stages.ordering import flatten, is_schema_only
from syzygy.stages.rules import model_key
from syzygy.transitional.defaults import get_purpose
from syzygy.transitional.differences import Differences, locate
from syzygy.transitional.recording import recorded


@dataclass
class Alteration:
    """Runs the operations of ``migration``, which are adapted to the database already.

    ``state`` is the state of the database without the migration. ``before`` and
    ``after`` are the temporary changes that it finds, and those that it leaves.
    ``owner`` is the migration that it is for, and which owns any new temporary change
    unless ``only_ends_changes``.

    ``migration_run`` is set for a project's migration. Then ``claim`` makes sure that
    no other process has run it, and ``run_and_record`` is the method of Django's
    executor that does.
    """

    database: Database
    description: str
    migration: Migration
    state: ProjectState
    owner: MigrationKey | None
    before: Differences = field(default_factory=dict)
    after: Differences = field(default_factory=dict)
    only_ends_changes: bool = False
    is_destructive: bool = False
    migration_run: MigrationRun | None = None
    claim: Callable[[], None] | None = None
    run_and_record: Callable[[ProjectState, Migration], ProjectState] | None = None
    _result: ProjectState | None = None

    @property
    def is_backward(self) -> bool:
        """Whether the migration is reverted."""
        return self.migration_run is not None and self.migration_run.is_backward

    def get_resulting_state(self) -> ProjectState:
        """Return the state of the database afterwards."""
        if self.is_backward:
            return self.state
        if self._result is None:
            self._result = self.migration.mutate_state(self.state)
        return self._result

    def steps(self) -> Steps:
        """Yield the steps that do the slow work ahead, and then the one that runs the migration."""
        database = self.database
        # Alike in a preview and a run: the order of rendering decides that of SQLite's
        # columns.
        self.state.apps  # noqa: B018
        yield from forget_adopted_columns(
            database, lambda row: locate(self.state, row.key)
        )
        obstacle = self._find_obstacle()
        is_possible = database.backend.backfills_online and obstacle is None
        has_large_table = database.is_in_use and database.backend.has_large_table()
        is_online = is_possible and has_large_table
        options = EditorOptions(
            # The history of a new database may drop what its own views use.
            find_views=database.backend.find_views if database.is_in_use else None,
            is_temporary=self.migration_run is None,
            separates_constraints=is_online and database.backend.builds_online,
            is_guarded=partial(
                database.is_guarded, allows_long_locks=self._allows_long_locks
            ),
        )
        preparation = Preparation(database, self.owner)
        collected = CollectedSQL()
        # Writing the SQL takes as long as running it on small tables.
        if database.is_preview or has_large_table or preparation.has_leftovers():
            collector = Collector(database, options)
            remaining = skip_done(database.journal, self.migration_run, self.migration)
            collected = collector.collect(
                remaining, self.state, is_backward=self.is_backward
            )
        try:
            if is_online:
                yield from preparation.steps(collected, self.get_resulting_state())
            yield from preparation.drop_conflicting_leftovers(
                collected.statements, self._is_obsolete
            )
            yield self._make_step(collected, preparation, options, obstacle)
        except (Exception, KeyboardInterrupt) as error:
            yield from preparation.abort(error)
            raise
        if database.is_preview:
            self._draft_journal(collected.statements)
            preparation.forget_all()
        self._remember_defaults()
        yield from preparation.drop_unused()
        if database.is_in_use and not self.is_backward:
            yield from self._analyze_expressions()

    def _analyze_expressions(self) -> Steps:
        """Collect statistics for new indexes on expressions. Autovacuum waits for changed rows."""
        database, tables = self.database, set()
        for operation in flatten(self.migration.operations):
            added = getattr(operation, "index", None) or getattr(
                operation, "constraint", None
            )
            key = model_key(operation, self.migration.app_label)
            if key and getattr(added, "contains_expressions", False):
                state = self.get_resulting_state()
                model = state.apps.get_model(*key) if key in state.models else None
                if model and operation.allow_migrate_model(
                    database.connection.alias, model
                ):
                    tables.add(model._meta.db_table)
        for table in sorted(tables):
            if statements := database.backend.get_analyze_sql(table):
                yield database.make_sql_step(
                    f"Analyze {table}", statements, self.owner, table
                )

    @property
    def _allows_long_locks(self) -> bool:
        return self.owner in self.database.accepting_migrations

    @property
    def _owner_of_changes(self) -> MigrationKey | None:
        return None if self.only_ends_changes else self.owner

    def _is_obsolete(self, leftover: TemporaryChange) -> bool:
        """Return whether an object that the preparation hasn't used was built for this migration.

        Then its file has been edited since. A column that the models get may be in use.
        """
        if self.is_backward or leftover.owner != (
            self.migration.app_label,
            self.migration.name,
        ):
            return False
        is_column = leftover.key.kind is Kind.PREBUILT_COLUMN
        return not (is_column and locate(self.get_resulting_state(), leftover.key))

    def _find_obstacle(self) -> str | None:
        """Return why nothing of the migration can be done ahead, if that is so."""
        if not conf.get("MIGRATION_ONLINE_DDL"):
            return "MIGRATION_ONLINE_DDL is off"
        if self.database.connection.in_atomic_block:
            return "the command runs inside a transaction"
        if not self.migration.atomic:
            return "its migration has atomic = False"
        if not is_schema_only(self.migration):
            return "its migration also runs Python code or SQL"
        return None

    def _make_step(
        self,
        collected: CollectedSQL,
        preparation: Preparation,
        options: EditorOptions,
        obstacle: str | None,
    ) -> Step:
        is_atomic = (
            self.migration.atomic and self.database.backend.can_enclose_migrations()
        )
        prologue = [
            *preparation.get_lock_sql(collected.statements),
            *self._get_refresh_sql(),
        ]
        prologue = prologue if is_atomic else []
        options = replace(options, replacements=preparation.get_replacements())
        statements = [Statement(sql, is_prepared=True) for sql in prologue]
        statements += preparation.replace(collected.statements)
        source = None
        if self.database.is_preview:
            source = Source(collected.statements, self.get_resulting_state())
        return Step(
            StepKind.MIGRATION if self.migration_run else StepKind.SCHEMA,
            self.description,
            partial(self._run, options, prologue, preparation, is_atomic=is_atomic),
            self.owner,
            self._find_table(),
            statements,
            collected.accesses,
            is_atomic=is_atomic,
            is_destructive=self.is_destructive and bool(collected.statements),
            runs_python=collected.runs_python,
            allows_long_locks=self._allows_long_locks,
            caveats=[*collected.caveats, *preparation.caveats],
            obstacle=obstacle or preparation.obstacle,
            migration_run=self.migration_run,
            source=source,
        )

    def _find_table(self) -> str:
        """Return the table of the first operation that affects an existing model."""
        for operation in flatten(self.migration.operations):
            model = model_key(operation, self.migration.app_label)
            if model and model in self.state.models:
                return get_table(model, self.state.models)
        return ""

    def _get_refresh_sql(self) -> list[str]:
        statements = self.database.backend.get_refresh_triggers_sql()
        if not (statements and self.database.is_in_use):
            return []
        kinds = {change.key.kind for change in self.database.journal.get_changes()}
        return statements if Kind.SYNC_TRIGGER in kinds else []

    def _draft_journal(self, statements: list[Statement]) -> None:
        """Make the entries in a preview's journal that running the statements would make."""
        journal = self.database.journal
        with recorded(journal, self.before, self.after, self._owner_of_changes):
            pass
        new_keys = self.after.keys() - self.before.keys() if self.is_backward else ()
        for key in new_keys:
            # Reverting relaxes only what it touches. The catalog tells about the rest.
            column = self.database.backend.quote(key.column)
            join_table = f"{key.table}_{key.column}"
            is_touched = any(
                statement.table.endswith(join_table)
                or (key.table in statement.table and column in statement.sql)
                for statement in statements
            )
            if not is_touched and (row := journal.find_change(key)):
                journal.save_change(replace(row, status=ChangeStatus.INTENDED))

    def _remember_defaults(self) -> None:
        """Note the temporary defaults that are set now. A preview can't read them later."""
        defaults = self.database.forecast.defaults
        for key in self.before.keys() | self.after.keys():
            if key.kind is not Kind.TEMPORARY_DEFAULT:
                continue
            defaults.pop((key.table, key.column), None)
            state = self.get_resulting_state()
            if key in self.after and (part := locate(state, key)):
                model_field = get_field(state, *part)
                if get_purpose(model_field):
                    defaults[key.table, key.column] = model_field.db_default

    # The rest runs in the executor.

    def _run(
        self,
        options: EditorOptions,
        prologue: list[str],
        preparation: Preparation,
        *,
        is_atomic: bool,
    ) -> None:
        backend, connection = self.database.backend, self.database.connection

        def attempt() -> None:
            with (
                internals.closing_abandoned_transaction(connection),
                backend.migration_transaction() if is_atomic else nullcontext(),
            ):
                self._check_builds(preparation)
                for statement in prologue:
                    backend.execute_ddl(statement)
                self._result = self._run_operations()
                preparation.forget_adopted()

        if self.after.keys() - self.before.keys():
            self.database.journal.ensure_tables()
        with backend.editing(options):
            if is_atomic:
                timeouts.retry(connection, attempt)
            else:  # Each statement is retried by itself.
                attempt()

    def _check_builds(self, preparation: Preparation) -> None:
        """Raise ``CommandError`` if a prebuilt index or constraint is missing.

        Django's statement would build the object again, under a long lock that the
        plan doesn't have.
        """
        build = preparation.find_lost_build()
        if build is None:
            return
        kind = "index" if build.is_index else "constraint"
        outcome = "reverted" if self.is_backward else "applied"
        raise CommandError(
            f"The {kind} {build.name} on {build.table} was built ahead as "
            f"{build.temporary_name}, but is now missing or invalid. Another client "
            f"may have dropped it. The migration wasn't {outcome}.\n"
            f"Run migrate again to rebuild the {kind} online."
        )

    def _run_operations(self) -> ProjectState:
        journal = self.database.journal
        if self.claim:
            self.claim()
        # Reverse SQL and custom operations don't follow the state, so the catalog has
        # to confirm.
        outcome = ChangeStatus.INTENDED if self.is_backward else ChangeStatus.DONE
        migration = copy(self.migration)
        with (
            recorded(journal, self.before, self.after, self._owner_of_changes, outcome),
            resumed(
                journal, self.migration_run, self.owner, migration.operations
            ) as operations,
        ):
            migration.operations = list(operations)
            if self.run_and_record:
                return self.run_and_record(self.state.clone(), migration)
            with self.database.connection.schema_editor() as editor:
                return migration.apply(self.state.clone(), editor)
