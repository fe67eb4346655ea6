"""Settings that make Django's tests pass Syzygy's states to every operation.

Django's tests either run an operation in a migration or call its methods directly, so
both are patched. The states are reduced unless ``SYZYGY_TEST_WHOLE_STATES`` is set.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from django.db.migrations import Migration, operations
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.analysis import states
from tests import settings

DATABASES = settings.DATABASES
MIGRATION_REDUCED_STATES = not os.environ.get("SYZYGY_TEST_WHOLE_STATES")
SECRET_KEY = "not a secret"
USE_TZ = False

# Django's method for each class and name that is patched.
_originals: dict[tuple[type, str], Callable[..., Any]] = {}


@contextmanager
def unpatched() -> Iterator[None]:
    """Restore Django's methods, because a patched operation gets the whole state."""
    current = {(cls, name): vars(cls)[name] for cls, name in _originals}
    set_methods(_originals)
    try:
        yield
    finally:
        set_methods(current)


def set_methods(methods: dict[tuple[type, str], Callable[..., Any]]) -> None:
    for (cls, name), method in methods.items():
        setattr(cls, name, method)


def bind(
    migration: Migration, state: ProjectState, editor: Any, *, is_backward: bool
) -> states.BoundMigration:
    return states.bind(
        migration,
        state,
        editor.connection,
        states.Renderer(),
        is_backward=is_backward,
        renders_for_python=True,
    )


def patch_migration(method_name: str) -> None:
    original = _originals[Migration, method_name] = getattr(Migration, method_name)
    is_backward = method_name == "unapply"

    @wraps(original)
    def run(
        migration: Migration, state: ProjectState, editor: Any, *args: Any, **kw: Any
    ) -> ProjectState:
        with unpatched():
            bound = bind(migration, state, editor, is_backward=is_backward)
            original(bound.migration, bound.state, editor, *args, **kw)
        if not is_backward:
            # Django's method advances the state that it is given.
            migration.mutate_state(state, preserve=False)
        return state

    setattr(Migration, method_name, run)


def patch_operation(operation_class: type[Operation], method_name: str) -> None:
    original = vars(operation_class)[method_name]
    _originals[operation_class, method_name] = original
    is_backward = method_name == "database_backwards"

    @wraps(original)
    def run(
        operation: Operation,
        app_label: str,
        schema_editor: Any,
        from_state: ProjectState | None,
        to_state: ProjectState | None,
    ) -> None:
        migration = Migration("test", app_label)
        migration.operations = [operation]
        before = to_state if is_backward else from_state
        # Some tests of RunSQL pass no states.
        before = before or ProjectState()
        with unpatched():
            bound = bind(migration, before, schema_editor, is_backward=is_backward)
            [bound_operation] = bound.migration.operations
            method = getattr(bound_operation, method_name)
            method(app_label, schema_editor, bound.state, bound.state)

    setattr(operation_class, method_name, run)


def patch_all() -> None:
    patch_migration("apply")
    patch_migration("unapply")
    classes = [getattr(operations, name) for name in operations.__all__]
    with_bases = {base for each in classes for base in each.__mro__}
    for operation_class in with_bases - {Operation}:
        for method_name in ("database_forwards", "database_backwards"):
            if method_name in vars(operation_class):
                patch_operation(operation_class, method_name)


patch_all()
