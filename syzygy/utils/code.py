"""Whose code runs in an operation: Django's, Syzygy's, or that of the project.

Here, "the project" includes its third-party apps. There are three questions:

:func:`is_custom`
    Does Syzygy know what the operation does? It doesn't for a class of the project.
:func:`runs_project_code`
    May running the operation have effects that no rollback reverts? That is also true
    of a ``RunPython``.
:func:`get_implementing_class`
    May the operation read other models than its own? A subclass of the project that
    overrides none of Django's methods doesn't.

The layers above ``utils/`` read the first two from ``stages/description.py``.
"""

from django.db.migrations import Migration, RunPython
from django.db.migrations.operations.base import Operation

KNOWN_PACKAGES = {"django", "syzygy"}
# The methods that are given a state or a model.
_METHODS_OF_OPERATION = (
    "allow_migrate_model",
    "database_backwards",
    "database_forwards",
    "state_forwards",
)


def is_custom(operation: Operation) -> bool:
    """Return whether the class of an operation is neither Django's nor Syzygy's."""
    return get_package(type(operation)) not in KNOWN_PACKAGES


def runs_project_code(operation: Operation, *, is_backward: bool) -> bool:
    """Return whether applying or reverting an operation calls the project's code.

    The operations that are nested in it don't count.
    """
    if is_custom(operation):
        return True
    # A Backfill has no code here. Its batches are meant to be retried.
    if isinstance(operation, RunPython):
        code = operation.reverse_code if is_backward else operation.code
        return code not in (None, RunPython.noop)
    return False


def get_implementing_class(operation: Operation) -> str | None:
    """Return the name of Django's class that runs an operation, or ``None``."""
    if not are_djangos(operation, *_METHODS_OF_OPERATION):
        return None
    class_name, _, _ = operation.database_forwards.__qualname__.partition(".")
    return class_name


def has_own_apply(migration: Migration) -> bool:
    """Return whether a migration overrides ``apply()`` or ``unapply()``."""
    return not are_djangos(migration, "apply", "unapply")


def is_djangos(class_or_method: object) -> bool:
    """Return whether Django defines a class or a method."""
    return get_package(class_or_method) == "django"


def are_djangos(instance: object, *method_names: str) -> bool:
    """Return whether Django defines all these methods of an object."""
    return all(is_djangos(getattr(instance, name)) for name in method_names)


def get_package(definition: object) -> str:
    """Return the top-level package in which a class or a function is defined."""
    module = str(getattr(definition, "__module__", ""))
    package, _, _ = module.partition(".")
    return package
