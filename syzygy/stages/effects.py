"""What an operation may do to the database, as far as its class and its SQL show."""

from collections.abc import Iterable, Iterator
from enum import Enum, auto

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.utils.sql.locks import locks_table


class Effect(Enum):
    """What an operation does to the database."""

    # A schema change by one of Django's or Syzygy's own operations.
    KNOWN = auto()
    # A data migration, as far as its state operations and its SQL show.
    DATA_ONLY = auto()
    # SQL or a custom operation that may change the schema.
    UNKNOWN = auto()


def is_noop(operation: Operation) -> bool:
    """Return whether an operation is a ``RunPython`` that does nothing forwards."""
    # A subclass, such as Backfill, may do its work without "code".
    if type(operation) is not ops.RunPython:
        return False
    return operation.code is ops.RunPython.noop


def get_effect(operation: Operation, app_label: str) -> Effect:
    """Return whether an operation runs custom Python or SQL, and what that may do."""
    if isinstance(operation, ops.RunSQL):
        return _get_sql_effect(operation)
    if isinstance(operation, ops.RunPython):
        return Effect.DATA_ONLY
    if _extends_django_operation(operation):
        module = type(operation).__module__
        if module.startswith(("django.", "syzygy.")):
            return Effect.KNOWN
        return Effect.UNKNOWN
    if _changes_models(operation, app_label):
        return Effect.UNKNOWN
    return Effect.DATA_ONLY


def _get_sql_effect(operation: ops.RunSQL) -> Effect:
    if operation.state_operations or locks_table(operation.sql):
        return Effect.UNKNOWN
    return Effect.DATA_ONLY


def _extends_django_operation(operation: Operation) -> bool:
    """Return whether an operation is one of Django's, or a subclass of one."""
    classes = type(operation).__mro__[:-2]  # Without Operation and object.
    return any(cls.__module__.startswith("django.") for cls in classes)


def _changes_models(operation: Operation, app_label: str) -> bool:
    """Return whether an operation creates or alters a model."""
    # Try the operation on an empty state.
    state = ProjectState()
    try:
        operation.state_forwards(app_label, state)
    except LookupError:  # It has looked for the model that it alters.
        return True
    return bool(state.models)


def is_schema_only(migration: Migration) -> bool:
    """Return whether a migration is atomic, and runs no custom Python code or SQL.

    Only then can some of its work be done online, before its transaction.
    """
    if not migration.atomic:
        return False
    for operation in flatten(migration.operations):
        if getattr(operation, "is_schema_only", False):
            continue
        if get_effect(operation, migration.app_label) is not Effect.KNOWN:
            return False
    return True


def flatten(operations: Iterable[Operation]) -> Iterator[Operation]:
    """Yield each operation, followed by its ``state_operations``.

    A ``SeparateDatabaseAndState`` is replaced by the operations inside of it, and a
    ``RunPython`` that does nothing is omitted.
    """
    for operation in operations:
        if isinstance(operation, ops.SeparateDatabaseAndState):
            yield from flatten(operation.database_operations)
            yield from flatten(operation.state_operations)
        elif not is_noop(operation):
            yield operation
            state_operations = getattr(operation, "state_operations", ())
            yield from flatten(state_operations)
