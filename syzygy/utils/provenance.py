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

An ``OperationInfo`` of ``analysis/operation_info.py`` also answers the first two
questions.
"""

import functools
import os
import sys
from types import FunctionType, MethodType

import django
from django.db.migrations import Migration, RunPython, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation
from django.utils.functional import cached_property

from syzygy import conf

KNOWN_PACKAGES = {"django", "syzygy"}
# The methods that are given a state or a model.
_METHODS_OF_OPERATION = (
    "allow_migrate_model",
    "database_backwards",
    "database_forwards",
    "state_forwards",
)
# Field gets these from total_ordering(), so their code isn't in Django's files.
_DERIVED_COMPARISONS = {"__ge__", "__gt__", "__le__"}
# The kinds of objects that stand for a function, and the attribute that has it.
_HOLDERS_OF_FUNCTIONS = {
    MethodType: "__func__",
    cached_property: "real_func",
    classmethod: "__func__",
    functools.cached_property: "func",
    property: "fget",
    staticmethod: "__func__",
    type(functools.cache(len)): "__wrapped__",
}
# As in the code objects, which differ from __file__ if only bytecode is shipped.
_DJANGO_FOLDER = os.path.dirname(django.setup.__code__.co_filename) + os.sep
_SYZYGY_FOLDER = os.path.dirname(conf.get.__code__.co_filename) + os.sep
_KNOWN_FOLDERS = _DJANGO_FOLDER, _SYZYGY_FOLDER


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
    code = operation.database_forwards.__code__
    class_name, _, _ = code.co_qualname.partition(".")
    return class_name


def only_runs_nested(operation: Operation) -> bool:
    """Return whether Django's ``SeparateDatabaseAndState`` runs an operation."""
    operation_class = type(operation)
    is_separate = issubclass(operation_class, SeparateDatabaseAndState)
    return is_separate and are_djangos(operation_class, *_METHODS_OF_OPERATION)


def has_own_apply(migration: Migration) -> bool:
    """Return whether ``apply()`` or ``unapply()`` is overridden or patched."""
    return not are_djangos(migration, "apply", "unapply")


def is_djangos(method: object) -> bool:
    """Return whether the code of a method is in Django's files."""
    return _is_in_folders(method, (_DJANGO_FOLDER,))


def are_djangos(instance: object, *method_names: str) -> bool:
    """Return whether Django defines all these methods of an object."""
    return all(is_djangos(getattr(instance, name)) for name in method_names)


def find_project_methods(cls: type, *names: str) -> list[object]:
    """Return the methods that the project has given to a class or to its bases.

    These are overrides and patches alike. With ``names``, other methods are ignored.
    """
    attributes = []
    for base in cls.__mro__:
        if base not in (object, type):
            defined = vars(base)
            wanted = names or defined.keys() - _DERIVED_COMPARISONS
            attributes += [defined[name] for name in wanted if name in defined]
    return [
        attribute
        for attribute in attributes
        if _is_method(attribute) and not _is_in_folders(attribute, _KNOWN_FOLDERS)
    ]


def _is_method(attribute: object) -> bool:
    if type(attribute) in _HOLDERS_OF_FUNCTIONS:
        return True
    return callable(attribute) and not isinstance(attribute, type)


def _is_in_folders(method: object, folders: tuple[str, ...]) -> bool:
    """Return whether the code of a method, and of all its decorators, is in folders.

    Only the code object tells that. ``functools.wraps()`` copies ``__module__``, and a
    proxy may even pass ``isinstance()`` for what it wraps.
    """
    holder = _HOLDERS_OF_FUNCTIONS.get(type(method))
    if holder:
        return _is_in_folders(getattr(method, holder), folders)
    if type(method) is not FunctionType:
        return False
    is_inside = method.__code__.co_filename.startswith(folders)
    wrapped = getattr(method, "__wrapped__", None)
    if wrapped is None:
        return is_inside
    # Such as contextlib.contextmanager.
    is_standard = method.__globals__.get("__name__") in sys.stdlib_module_names
    return (is_inside or is_standard) and _is_in_folders(wrapped, folders)


def get_package(definition: object) -> str:
    """Return the top-level package in which a class or a function is defined."""
    module = str(getattr(definition, "__module__", ""))
    package, _, _ = module.partition(".")
    return package
