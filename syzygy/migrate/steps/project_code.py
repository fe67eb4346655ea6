"""Find custom Python code in a migration, from the project or a third-party app.

Custom code can have side effects that survive a transaction rollback, so it's run at
most once per command. It can also take arbitrarily long between two statements.
"""

import sys
from collections.abc import Callable
from copy import copy
from functools import partial

from django.db.migrations import Migration, RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation

from syzygy.analysis.operation_info import (
    OperationInfo,
    analyze,
    flatten,
    flatten_infos,
)
from syzygy.operations import Backfill
from syzygy.utils.provenance import (
    KNOWN_PACKAGES,
    find_project_methods,
    get_package,
    has_own_apply,
    runs_project_code,
)

# Maps the name of each Operation method to whether it runs backward.
_METHODS = {"database_forwards": False, "database_backwards": True}


def may_be_slow(migration: Migration) -> bool:
    """Return whether a migration runs custom code, including a callable default."""
    if has_own_apply(migration):
        return True
    infos = analyze(migration.operations, migration.app_label)
    if any(info.runs_project_code for info in infos):
        return True
    return any(_computes_values(inner) for inner in flatten(migration.operations))


def is_plain_ddl(migration: Migration, editor_class: type) -> bool:
    """Return whether all of a migration's SQL comes from Django's own schema editor."""
    if may_be_slow(migration) or find_project_methods(editor_class):
        return False
    infos = analyze(migration.operations, migration.app_label)
    return not any(info.may_write_rows for info in flatten_infos(infos))


def has_custom_code_or_sql(migration: Migration) -> bool:
    """Return whether applying a migration runs Python or SQL that its author wrote."""
    return has_own_apply(migration) or any(
        isinstance(nested.operation, (Backfill, RunSQL))
        or runs_project_code(nested.operation, is_backward=False)
        for info in analyze(migration.operations, migration.app_label)
        for nested in info.running_operations
    )


def watch(migration: Migration, on_start: Callable[[str], None]) -> Migration:
    """Return a copy of a migration that calls ``on_start`` before any custom code.

    ``on_start`` is passed a description of the code that's about to run.
    """
    watched = copy(migration)
    watched.operations = [
        _watch_operation(info, on_start)
        for info in analyze(migration.operations, migration.app_label)
    ]
    if has_own_apply(migration):
        for name in ("apply", "unapply"):
            _precede(watched, name, partial(on_start, f"{name}()"))
    return watched


def _watch_operation(info: OperationInfo, on_start: Callable[[str], None]) -> Operation:
    operation = info.operation
    if not info.runs_project_code:
        return operation
    watched = copy(operation)
    if isinstance(watched, SeparateDatabaseAndState):
        watched.database_operations = [
            _watch_operation(inner, on_start) for inner in info.database_operations
        ]
    for name, is_backward in _METHODS.items():
        if runs_project_code(operation, is_backward=is_backward):
            _precede(watched, name, partial(on_start, operation.describe()))
    return watched


def _precede(target: object, name: str, before: Callable[[], None]) -> None:
    """Patch the method ``name`` on ``target`` so that it calls ``before`` first."""
    method = getattr(target, name)

    def run(*args: object, **options: object) -> object:
        before()
        return method(*args, **options)

    setattr(target, name, run)


def _computes_values(operation: Operation) -> bool:
    """Return whether an operation may call custom code to compute row values."""
    if isinstance(operation, Backfill):
        return True
    field = getattr(operation, "field", None)
    default = getattr(field, "default", None)
    if not callable(default):
        return False
    package = get_package(default)
    return package not in KNOWN_PACKAGES and package not in sys.stdlib_module_names
