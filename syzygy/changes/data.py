"""Data migrations: ``RunSQL`` and ``RunPython``. They run as they are written."""

import re
from copy import copy

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import NOT_PROVIDED

from syzygy.changes.base import Change, Context
from syzygy.journal import Kind
from syzygy.sql import schema_changes, statements
from syzygy.stages.fields import change, get_column
from syzygy.transitional.differences import find_differences
from syzygy.transitional.parts import copy_models

_NAME = r"""["`]?(\w+)["`]?"""
_ALTER_TABLE = re.compile(
    rf"ALTER\s+TABLE\s+(?:IF\s+EXISTS\s+)?(?:ONLY\s+)?(?:\S+\.)?{_NAME}([^;]*)",
    re.IGNORECASE,
)
_ALTER_DEFAULT = re.compile(
    rf"ALTER\s+(?:COLUMN\s+)?{_NAME}\s+(?:SET|DROP)\s+DEFAULT", re.IGNORECASE
)


class RunSQLChange(Change):
    """Runs SQL, which may replace a temporary default."""

    operation: ops.RunSQL

    def contract(self, context: Context) -> list[Operation]:
        """Forget the temporary defaults that the SQL replaces, so that its own aren't dropped.

        The catalog can't tell: the SQL usually sets the very value that the column has
        already.
        """
        columns = self._find_columns_with_new_default()
        forgotten: list[Operation] = []
        for key, difference in find_differences(
            context.declared, context.actual
        ).items():
            app_label, model_name = difference.model
            is_default = (
                key.kind is Kind.TEMPORARY_DEFAULT and app_label == self.app_label
            )
            if not is_default or (key.table.lower(), key.column.lower()) not in columns:
                continue
            for name, field in context.actual.models[difference.model].fields.items():
                if get_column(name, field) == key.column:
                    plain = change(field, db_default=NOT_PROVIDED)
                    forgotten.append(ops.AlterField(model_name, name, plain))
        if not forgotten:
            return [self.operation]
        return [
            ops.SeparateDatabaseAndState(state_operations=forgotten),
            self.operation,
        ]

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the SQL drops a table or a column, or deletes rows."""
        sql = (self.operation.reverse_sql if is_backward else self.operation.sql) or ""
        kinds = (schema_change.kind for schema_change in schema_changes(sql))
        if any(kind in {"drop_table", "drop_column"} for kind in kinds):
            return True
        return any(
            text.upper().startswith(("DELETE", "TRUNCATE")) for text in statements(sql)
        )

    def _find_columns_with_new_default(self) -> set[tuple[str, str]]:
        """Return the tables and columns in lower case."""
        sql = self.operation.sql
        parts = sql if isinstance(sql, (list, tuple)) else [sql]
        # A part is a statement, or a pair of a statement and its parameters.
        texts = [part if isinstance(part, str) else part[0] for part in parts]
        text = ";".join(texts)
        return {
            (table.lower(), column.lower())
            for table, actions in _ALTER_TABLE.findall(text)
            for column in _ALTER_DEFAULT.findall(actions)
        }


def with_historical_models(migration: Migration, state: ProjectState) -> Migration:
    """Return a copy of a migration whose ``RunPython`` operations get the models of this state.

    ``state`` is the one that the migration follows in Django's order. With the state of
    the database, code would see temporary defaults, and would cascade a deletion along
    a foreign key whose removal is only postponed.
    """
    state = copy_models(state)
    adapted = copy(migration)
    adapted.operations = []
    for operation in migration.operations:
        adapted.operations.append(_with_models(operation, migration.app_label, state))
        operation.state_forwards(migration.app_label, state)
    return adapted


def _with_models(
    operation: Operation, app_label: str, state: ProjectState
) -> Operation:
    if isinstance(operation, ops.SeparateDatabaseAndState):
        inner = Migration("database_operations", app_label)
        inner.operations = operation.database_operations
        operation = copy(operation)
        operation.database_operations = with_historical_models(inner, state).operations
    elif (
        isinstance(operation, ops.RunPython)
        and operation.code is not ops.RunPython.noop
    ):
        code, historical = operation.code, copy_models(state)
        operation = copy(operation)
        operation.code = lambda apps, schema_editor: code(
            historical.apps, schema_editor
        )
    return operation
