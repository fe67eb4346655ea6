"""Lets Django write the SQL of a migration, without running any of it."""

from collections.abc import Callable
from contextlib import nullcontext
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any

from django.core.exceptions import ObjectDoesNotExist
from django.core.management import CommandError
from django.db import DatabaseError, transaction
from django.db.migrations import Migration, RunPython, RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy import internals
from syzygy.backends.base import ROW_LOCKS
from syzygy.backends.editor import EditorOptions
from syzygy.backends.errors import get_reason
from syzygy.backends.statements import Access, Statement, Work
from syzygy.internals import Constraints
from syzygy.operations import Backfill, ConvertFields
from syzygy.planning.steps import Database
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import get_effect


@dataclass
class CollectedSQL:
    """The statements of a migration, and the ``accesses`` of its backfills.

    ``caveats`` says why they may be incomplete, or differ when they run. ``failure`` is
    the error of an operation that couldn't write its SQL.
    """

    statements: list[Statement] = field(default_factory=list)
    accesses: list[Access] = field(default_factory=list)
    caveats: list[str] = field(default_factory=list)
    failure: str | None = None
    runs_python: bool = False


class Collector:
    """Collects the SQL of one migration. It never calls the code of a project or a package."""

    def __init__(self, database: Database, options: EditorOptions) -> None:
        self.database = database
        self.forecast = database.forecast.copy()
        self.result = CollectedSQL(caveats=self.forecast.caveats)
        self.options = replace(
            options, collected=self.result.statements, forecast=self.forecast
        )

    def collect(
        self, migration: Migration, state: ProjectState, *, is_backward: bool
    ) -> CollectedSQL:
        """Return the SQL that applies or reverts a migration. ``state`` is the one before it."""
        guarded: Any = copy(migration)
        guarded.atomic = False
        guarded.operations = [
            self._guard(operation) for operation in migration.operations
        ]
        # There, each operation is complete in itself.
        if self.database.backend.resumes_operations:
            flush = RunPython(_flush_deferred_sql, _flush_deferred_sql)
            pairs = [(operation, flush) for operation in guarded.operations]
            guarded.operations = list(chain.from_iterable(pairs))
        with (
            self.database.backend.collecting(self.options) as editor,
            internals.filtering_constraints(
                self.database.connection, self._look_up_constraints
            ),
        ):
            if is_backward:
                guarded.unapply(state.clone(), editor)
            else:
                guarded.apply(state.clone(), editor)
        return self.result

    def _look_up_constraints(
        self, read: Callable[[], Constraints], table: str
    ) -> Constraints:
        if self.forecast.changes_constraints(table):
            self.forecast.add_caveat(f"the constraints of {table} are looked up later")
            if not self.database.backend.has_table(table):
                return {}
        return read()

    def _guard(self, operation: Operation) -> Operation:
        """Return a copy of an operation that does nothing but collect its SQL."""
        guarded: Any = copy(operation)
        if type(operation) is SeparateDatabaseAndState:
            guarded.database_operations = list(
                map(self._guard, operation.database_operations)
            )
        else:
            guarded.database_forwards = partial(
                self._collect, operation, is_backward=False
            )
            guarded.database_backwards = partial(
                self._collect, operation, is_backward=True
            )
        return guarded  # type: ignore[no-any-return]

    def _collect(
        self, operation: Operation, app_label: str, *args: Any, is_backward: bool
    ) -> None:
        _, from_state, _ = args
        if isinstance(operation, RunPython):
            self._note_python(operation, app_label, from_state, is_backward=is_backward)
            return
        is_known = type(operation) is RunSQL or isinstance(operation, ConvertFields)
        if not is_known and get_effect(operation, app_label):
            self.forecast.add_caveat(
                f"it runs the Python code of {type(operation).__name__}"
            )
            self.result.runs_python = True
            return
        if isinstance(operation, ConvertFields) and not operation.is_schema_only:
            table = get_table(
                (app_label, operation.model_name_lower), from_state.models
            )
            self.result.accesses.append(Access(table, ROW_LOCKS, Work.SCAN))
        # Some of Django's operations change themselves for a moment.
        own_copy = copy(operation)
        method = (
            own_copy.database_backwards if is_backward else own_copy.database_forwards
        )
        connection = self.database.connection
        needs_savepoint = (
            connection.in_atomic_block and connection.features.can_rollback_ddl
        )
        try:
            with (
                transaction.atomic(connection.alias)
                if needs_savepoint
                else nullcontext()
            ):
                method(app_label, *args)
        except (CommandError, DatabaseError, ObjectDoesNotExist, ValueError) as error:
            # It may need what an earlier statement changes. If not, it fails again when
            # it runs.
            self.result.failure = get_reason(error).rstrip(".")
            self.forecast.add_caveat(
                f'"{operation.describe()}" would fail on the database as it is now: '
                f"{self.result.failure}"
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
            table = get_table((app_label, operation.model_name.lower()), state.models)
            self.result.accesses.append(Access(table, ROW_LOCKS, Work.SCAN))
            self.forecast.add_caveat("it writes an UPDATE for each batch of rows")
            return
        code = operation.reverse_code if is_backward else operation.code
        if code is not RunPython.noop or type(operation) not in {RunPython, Backfill}:
            self.forecast.add_caveat("it runs Python code")
            self.result.runs_python = True


def _flush_deferred_sql(apps: object, editor: Any) -> None:
    while editor.deferred_sql:
        editor.execute(editor.deferred_sql.pop(0), None)
