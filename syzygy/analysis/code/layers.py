"""Follow an operation's code into its helpers, and say where that isn't enough."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from inspect import unwrap
from types import FunctionType, ModuleType
from typing import Any, cast

from django.apps import apps
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ModelState
from django.db.models import Model

from syzygy.analysis.code.code_text import (
    CodeReader,
    CodeText,
    find_called_names,
    get_names,
    is_class,
    is_own,
)
from syzygy.analysis.code.deferred_imports import ImportFollower
from syzygy.analysis.code.dynamic_code import Explanation, explain_python
from syzygy.analysis.code.methods import (
    find_methods,
    find_model_methods,
    omit_namespaces,
)
from syzygy.analysis.states import ModelKey

_METHOD_TYPES = (FunctionType, cached_property, classmethod, property, staticmethod)


class Layer(CodeReader):
    """The ``text`` of some code and of every helper that it reaches.

    Given the layer of the same code's ``calls``, it also reads the objects that the
    code uses. The top-level package that holds the app's migrations is treated as
    project code, even if it's installed in site-packages.
    """

    def __init__(
        self, roots: Sequence[object], app_label: str, calls: Layer | None = None
    ) -> None:
        super().__init__(CodeText(), reads_objects=calls is not None)
        self._app_label = app_label
        module, _ = MigrationLoader.migrations_module(app_label)
        self._package, _, _ = str(module).partition(".")
        self._imports = ImportFollower(self, self._package)
        self.read(roots)
        if calls is None:  # An operation or its code may be an object with methods.
            self._read_all(lambda: find_methods(roots, self.text.names))
        # What's read from here on may be incomplete, since a module that hasn't been
        # executed only shows part of what it does. So it doesn't make code readable.
        self._complete = dict(self._seen)
        if calls is not None:
            # Only add the helpers that the code calls. An object's other methods could
            # lead to most of the project.
            self.reads_objects = False
            self.read(list(calls.values))
        elif self.text.functions:
            self._read_all(self._find_helpers)

    def _read_all(self, find: Callable[[], Iterable[object]]) -> None:
        """Read what a function finds, and the functions behind any caches.

        Repeat that until there's nothing new, since each helper may lead to more.
        """
        while True:
            found = [*find(), *self._find_cached()]
            if all(id(value) in self._seen for value in found):
                return
            self.read(found)

    def _find_helpers(self) -> list[FunctionType]:
        """Follow the code's imports, and return the project's methods that it names."""
        self._imports.follow()
        text, paths = self.text, self._imports.foreign_paths
        has_registry = id(apps) in self._seen or "django.apps.apps" in paths
        # If a library uses the name of a model's method, that's a coincidence.
        callers = [item for item in text.functions if self.is_own(item.__module__)]
        values = omit_namespaces(self.values, callers)
        has_class = "get_user_model" in text.names or any(
            is_class(value) and issubclass(value, Model) for value in values
        )
        methods = [*find_methods(values, text.names)]
        methods += find_model_methods(callers, are_real=has_registry or has_class)
        return [method for method in methods if self.is_own(method.__module__)]

    def _find_cached(self) -> Iterable[FunctionType]:
        functions = filter(None, map(_unwrap_cache, self.values))
        if "cache_clear" not in self.text.names:
            return functions
        # Code that clears a cache usually names its function without calling it.
        uncalled = self.text.names - find_called_names(self.text.functions)
        return [function for function in functions if function.__name__ not in uncalled]

    def explain_unreadable(
        self, models: Mapping[ModelKey, ModelState], is_used: Callable[[ModelKey], bool]
    ) -> Explanation:
        """Explain why the code may use models or fields that it doesn't name.

        ``is_used(model)`` returns whether the code mentions one of the ``models``. The
        explanation's reason is empty if the code could be fully analyzed.
        """
        seen = [item for item in self._complete.values() if type(item) is FunctionType]
        functions = [function for function in seen if self.is_own(function.__module__)]
        names = get_names(functions)
        unread = [
            name
            for value in self._complete.values()
            for name in self._find_unread(value, names)
        ]
        field_names: set[str] = set()
        for model, model_state in models.items():
            if model[0] == self._app_label:
                field_names.update(model_state.fields)
            for _, manager in model_state.managers:
                methods = list(self._find_unread(manager, names))
                # Call is_used() last, since it searches every relation.
                if methods and is_used(model):
                    unread += methods
        if unread:
            reason = f"it uses {unread[0]}, which Syzygy doesn't inspect"
            return Explanation(reason, hides_calls=True)
        lazy_imports = self.text.lazy_imports
        return explain_python(functions, self.is_own, field_names, lazy_imports)

    def _find_unread(self, value: object, used_names: set[str]) -> Iterator[str]:
        """Yield the names of any project code in ``value`` that :meth:`read` skips."""
        kind = type(value)
        if kind is ModuleType:
            name = cast("ModuleType", value).__name__
            if self.is_own(name):
                yield name
        elif function := _unwrap_cache(value):
            if id(function) not in self._complete and self.is_own(function.__module__):
                yield function.__name__
        else:
            # Look for methods that the code uses but that weren't read. They may be on
            # a model, a manager, an operation, or a base class of a helper.
            cls = value if is_class(value) else kind
            for base in cls.__mro__:
                for name in used_names.intersection(vars(base)):
                    method = vars(base)[name]
                    if not isinstance(method, _METHOD_TYPES):
                        continue
                    is_read = id(unwrap(cast("Any", method))) in self._complete
                    if not is_read and self.is_own(base.__module__):
                        yield f"{base.__name__}.{name}"

    def is_own(self, module_name: str | None) -> bool:
        """Return whether a module belongs to the project or the migration's package."""
        return is_own(module_name, self._package)


def _unwrap_cache(value: object) -> FunctionType | None:
    """Return the function behind ``functools.cache()`` or ``lru_cache()``, if any."""
    if type(value).__module__ != "functools":
        return None
    return getattr(value, "__wrapped__", None)
