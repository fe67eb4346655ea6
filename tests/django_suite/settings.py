"""Settings for Django's test runner, with which all operations get reduced states.

Django's tests run an operation either in a migration, or by calling its methods. Both
ways are patched.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from django.db.migrations import Migration, operations
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.utils import states
from tests import settings

DATABASES = settings.DATABASES
SECRET_KEY = "not a secret"
USE_TZ = False

_is_bound = False


@contextmanager
def running_bound() -> Iterator[None]:
    """Let the patched methods behave as Django's do."""
    global _is_bound  # noqa: PLW0603
    _is_bound = True
    try:
        yield
    finally:
        _is_bound = False


def patch_migration(method_name: str) -> None:
    original = getattr(Migration, method_name)

    @wraps(original)
    def run(migration: Migration, state: ProjectState, *args: Any, **kw: Any) -> Any:
        if _is_bound:
            return original(migration, state, *args, **kw)
        bound = states.bind(migration, state, renders_for_python=True)
        with running_bound():
            original(bound.migration, bound.state, *args, **kw)
        if method_name == "apply":
            # Django's method advances the state that it is given.
            migration.mutate_state(state, preserve=False)
        return state

    setattr(Migration, method_name, run)


def patch_operation(operation_class: type[Operation], method_name: str) -> None:
    original: Callable[..., None] = vars(operation_class)[method_name]

    @wraps(original)
    def run(
        operation: Operation,
        app_label: str,
        schema_editor: Any,
        from_state: ProjectState | None,
        to_state: ProjectState | None,
    ) -> None:
        if _is_bound:
            original(operation, app_label, schema_editor, from_state, to_state)
            return
        migration = Migration("test", app_label)
        migration.operations = [operation]
        before = from_state if method_name == "database_forwards" else to_state
        # Some tests of RunSQL pass no states.
        before = before or ProjectState()
        bound = states.bind(migration, before, renders_for_python=True)
        [bound_operation] = bound.migration.operations
        with running_bound():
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
