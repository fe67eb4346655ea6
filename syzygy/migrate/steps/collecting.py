"""Generate a migration's SQL without running it, much as ``sqlmigrate`` does."""

from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import unwrap

from django.core.exceptions import ObjectDoesNotExist
from django.core.management import CommandError
from django.db import DatabaseError
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration, RunPython, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.analysis import states
from syzygy.analysis.fields import get_table
from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.sql.locks import ROW_LOCKS, Work
from syzygy.analysis.states import ModelKey
from syzygy.analysis.table_changes import TableChange, find_table_changes
from syzygy.database.backends.editor import EditorOptions
from syzygy.database.backends.errors import get_reason, is_interruption
from syzygy.database.backends.forecast import UNKNOWN_VALUE
from syzygy.database.backends.statements import Access, Statement
from syzygy.migrate.steps.database import Database
from syzygy.operations import Backfill
from syzygy.utils import internals
from syzygy.utils.internals import Constraints
from syzygy.utils.provenance import has_own_apply, renames_content_type


@dataclass
class CollectedSQL:
    """The SQL that a migration would run.

    ``accesses`` lists the tables that its backfills scan and lock. ``caveats`` lists
    reasons why the statements may be incomplete or differ from what actually runs. If
    an operation's SQL couldn't be generated, ``failure`` is the error message.
    """

    statements: list[Statement] = field(default_factory=list)
    accesses: list[Access] = field(default_factory=list)
    caveats: list[str] = field(default_factory=list)
    failure: str | None = None
    runs_python: bool = False


class Collector:
    """Collects the SQL of one migration.

    It never calls Python code from the project or from third-party apps.
    """

    def __init__(self, database: Database, options: EditorOptions) -> None:
        self.database = database
        self.connection = database.connection
        self.backend = database.backend
        self.forecast = database.forecast.copy()
        self.result = CollectedSQL(caveats=self.forecast.caveats)
        self.options = replace(
            options,
            collected=self.result.statements,
            forecast=self.forecast,
            index_swaps=options.index_swaps.copy(),
        )

    def collect(
        self, migration: Migration, state: ProjectState, *, is_backward: bool
    ) -> CollectedSQL:
        """Return the SQL to apply a migration, or to unapply it if ``is_backward``.

        Either way, ``state`` is the state in which the migration isn't applied.
        """
        if has_own_apply(migration):
            self.forecast.add_caveat("its migration has a custom apply()")
            migration = _without_own_code(migration)
        bound = states.bind(
            migration,
            state,
            self.connection,
            self.database.renderer,
            is_backward=is_backward,
            renders_for_python=False,
        )
        guarded = self._guard_migration(bound.migration)
        with (
            self.backend.ddl.collecting(self.options) as editor,
            internals.filtering_constraints(self.connection, self._look_up_constraints),
        ):
            if is_backward:
                guarded.unapply(bound.state, editor)
            else:
                guarded.apply(bound.state, editor)
        if UNKNOWN_VALUE in self.result.caveats:
            self.result.failure = UNKNOWN_VALUE
        return self.result

    def _look_up_constraints(
        self, read: Callable[[], Constraints], table: str
    ) -> Constraints:
        """Return a table's constraints, allowing for planned steps that haven't run.

        If one of those steps has yet to create the table, it has no constraints.
        """
        if self.forecast.changes_constraints(table):
            self.forecast.add_caveat(f"the constraints of {table} are looked up later")
            if not self.backend.catalog.table_exists(table):
                return {}
        return read()

    def _guard_migration(self, migration: Migration) -> Migration:
        """Return a copy of a migration that collects its SQL instead of running it."""
        operations = []
        for operation in migration.operations:
            operations.append(self._guard(operation))
            if self.backend.features.resumes_operations:
                # Match the real run, where each operation's deferred SQL is executed
                # before the next operation starts.
                flush = RunPython(_flush_deferred_sql, reverse_code=_flush_deferred_sql)
                operations.append(flush)
        guarded = copy(migration)
        guarded.atomic = False  # type: ignore[misc]
        guarded.operations = operations
        return guarded

    def _guard(self, operation: Operation) -> Operation:
        """Return a copy of an operation that collects its SQL instead of running it."""
        guarded = copy(operation)
        if type(guarded) is SeparateDatabaseAndState:
            guarded.database_operations = [
                self._guard(inner) for inner in guarded.database_operations
            ]
            return guarded
        forwards = partial(self._collect, operation, is_backward=False)
        backwards = partial(self._collect, operation, is_backward=True)
        guarded.database_forwards = forwards  # type: ignore[method-assign]
        guarded.database_backwards = backwards  # type: ignore[method-assign]
        return guarded

    def _collect(  # noqa: PLR0913 - Django passes four of the arguments
        self,
        operation: Operation,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
        *,
        is_backward: bool,
    ) -> None:
        if renames_content_type(operation):
            return
        state = states.get_state_before(operation) or from_state
        if isinstance(operation, RunPython):
            self._note_python(operation, app_label, state, is_backward=is_backward)
            return
        info = OperationInfo(operation, app_label)
        if info.is_custom and not info.conversion:
            class_name = type(operation).__name__
            self.forecast.add_caveat(f"it runs Python code in {class_name}")
            self.result.runs_python = True
            return
        if info.conversion and not info.conversion.is_schema_only:
            model = app_label, info.conversion.model_name_lower
            self._note_backfill(model, state)
        # Work on a copy, since some of Django's operations mutate themselves.
        disposable = copy(operation)
        if is_backward:
            method = disposable.database_backwards
        else:
            method = disposable.database_forwards
        start = len(self.result.statements)
        try:
            with self.backend.savepoint(), self.connection.wrap_database_errors:
                method(app_label, schema_editor, from_state, to_state)
        except (CommandError, DatabaseError, ObjectDoesNotExist, ValueError) as error:
            if self._is_interruption(error):
                # The error is transient, such as a timeout, so don't carry on. Without
                # its SQL, the operation can't be planned online and would end up
                # running under a long lock.
                raise
            # The operation may depend on an earlier statement that hasn't run yet. If
            # the error is real, it will come up again when the migration runs.
            self._note_failure(operation, error)
        if not is_backward:
            changes = find_table_changes(OperationInfo(operation, app_label), state)
            self._note_changes(start, changes)

    def _note_changes(self, start: int, changes: Iterable[TableChange]) -> None:
        """Attach ``changes`` to the statements collected from index ``start`` onward.

        Each statement gets the ``TableChange`` for its own table, if there is one.
        """
        # A table can have two changes. For example, changing the type of a primary key
        # also changes the type of a foreign key to "self". Keep the first change (the
        # primary key's), since the second is only a consequence of it.
        changes_by_table: dict[str, TableChange] = {}
        for change in changes:
            changes_by_table.setdefault(change.table, change)
        statements = self.result.statements
        statements[start:] = [
            replace(statement, change=changes_by_table.get(statement.table))
            for statement in statements[start:]
        ]

    def _is_interruption(self, error: Exception) -> bool:
        if not self.backend.features.backfills_online:
            return False
        return isinstance(error, DatabaseError) and is_interruption(error)

    def _note_failure(self, operation: Operation, error: Exception) -> None:
        reason = get_reason(error).rstrip(".")
        self.result.failure = reason
        description = operation.describe()
        self.forecast.add_caveat(
            f'"{description}" would fail on the current database: {reason}'
        )

    def _note_python(
        self,
        operation: RunPython,
        app_label: str,
        state: ProjectState,
        *,
        is_backward: bool,
    ) -> None:
        if isinstance(operation, Backfill) and not is_backward:
            model = app_label, operation.model_name.lower()
            self._note_backfill(model, state)
            self.forecast.add_caveat("it runs an UPDATE for each batch of rows")
            return
        code = operation.reverse_code if is_backward else operation.code
        is_subclass = type(operation) not in {RunPython, Backfill}
        if code is not RunPython.noop or is_subclass:
            self.forecast.add_caveat("it runs Python code")
            self.result.runs_python = True

    def _note_backfill(self, model: ModelKey, state: ProjectState) -> None:
        table = get_table(model, state.models)
        access = Access(table, ROW_LOCKS, Work.SCAN)
        self.result.accesses.append(access)


def _without_own_code(migration: Migration) -> Migration:
    # Rebuild the migration with Django's own apply() and unapply() in place of any
    # custom ones. The project may have patched those methods on Django's Migration
    # class itself, so unwrap them to get the originals.
    methods = {name: unwrap(getattr(Migration, name)) for name in ("apply", "unapply")}
    plain_class = type("Migration", (Migration,), methods)
    plain: Migration = plain_class(migration.name, migration.app_label)
    plain.operations = migration.operations
    return plain


def _flush_deferred_sql(apps: object, editor: BaseDatabaseSchemaEditor) -> None:
    while editor.deferred_sql:
        sql = editor.deferred_sql.pop(0)
        editor.execute(sql, None)
