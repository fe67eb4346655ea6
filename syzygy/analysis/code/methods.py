"""Find the methods that code may call, going by their names."""

import ast
from collections.abc import Iterable, Iterator, Set
from inspect import unwrap
from types import FunctionType

from django.apps import apps
from django.db.models import Manager, Model, QuerySet

from syzygy.analysis.code.code_text import get_loaded_name, get_names, is_class
from syzygy.analysis.function_source import read_nodes

# Using an object may run these without naming them. The last one is a command's.
_IMPLIED = {"__call__", "__init__", "handle"}
# Any model has these, so calling one doesn't point to a particular model's version.
# Seeds often call ContentType's get_for_model(), and projects reuse that name too.
_DJANGO_NAMES = {*dir(Manager), *dir(Model), *dir(QuerySet), "get_for_model"}


def find_methods(values: Iterable[object], names: Set[str]) -> Iterator[FunctionType]:
    """Yield the methods of these names that some classes and instances have."""
    classes = [item if is_class(item) else type(item) for item in values]
    # A metaclass may make its classes unhashable.
    for cls in {id(cls): cls for cls in classes}.values():
        # A model's save() only carries out a call that's judged in its own right.
        skipped = {"save"} if issubclass(cls, Model) else set()
        yield from _get_methods(cls.__mro__, {*names, *_IMPLIED} - skipped)


def omit_namespaces(
    values: Iterable[object], functions: Iterable[FunctionType]
) -> list[object]:
    """Leave out the classes that only provide constants, like ``Order.PAID``."""
    nodes = [node for function in functions for node in read_nodes(function)]
    owners = {
        node.value
        for node in nodes
        if isinstance(node, ast.Attribute) and node.attr[0].isupper()
    }
    others = {get_loaded_name(node) for node in nodes if node not in owners}
    names = set(map(get_loaded_name, owners)) - others
    return [item for item in values if not (is_class(item) and item.__name__ in names)]


def find_model_methods(
    callers: Iterable[FunctionType], *, are_real: bool
) -> Iterator[FunctionType]:
    """Yield the methods that some functions name in any model, manager, or queryset.

    Unless the code's models ``are_real``, only include what a historical model keeps:
    its mixins, and its managers with ``use_in_migrations``.
    """
    classes: list[type] = [*QuerySet.__subclasses__()] if are_real else []
    for model in apps.get_models():
        for manager in model._meta.managers:
            if are_real or manager.use_in_migrations:
                classes += type(manager).__mro__
        classes += [c for c in model.__mro__ if are_real or not issubclass(c, Model)]
    names = {name for caller in callers for name in _find_attributes(caller)}
    return _get_methods(dict.fromkeys(classes), names - _DJANGO_NAMES)


def _find_attributes(function: FunctionType) -> set[str]:
    """Return the attributes that a function uses, or all names if it has no source."""
    if nodes := read_nodes(function):
        return {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return get_names([function])


def _get_methods(classes: Iterable[type], names: Set[str]) -> Iterator[FunctionType]:
    for cls in classes:
        for name in sorted(vars(cls).keys() & names):
            method = vars(cls)[name]
            if type(method) in {FunctionType, classmethod, staticmethod}:
                # A manager wraps the methods that it gets from a queryset.
                function = unwrap(method)
                if hasattr(function, "__module__"):  # A built-in method has none.
                    yield function
