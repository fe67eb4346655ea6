"""Collect the names and strings used by a Python function and its helpers.

This is how Syzygy tells which models and fields a ``RunPython`` mentions without
running it. Names and strings are read from code objects, so no source is needed.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache, partial
from string.templatelib import Template
from types import CodeType, FunctionType, LazyImportType, MethodType, ModuleType
from typing import TypeIs

from django.conf import settings
from django.db.migrations.operations.base import Operation
from django.db.models import Model, Q
from django.db.models.base import ModelBase
from django.db.models.expressions import Combinable
from django.utils.functional import LazyObject

from syzygy import third_party
from syzygy.analysis.function_source import read_nodes

# Don't mistake ORDER BY and GROUP BY for fields named "order" and "group".
_CLAUSES = re.compile(r"\b(?:ORDER|GROUP)\s+BY\b", re.IGNORECASE)
_LIBRARIES = {"django", "syzygy", *sys.stdlib_module_names}


@dataclass
class CodeText:
    """The names, strings, and words found in some Python code or SQL."""

    # Attribute names and global names used by the Python code.
    names: set[str] = field(default_factory=set)
    # String values and SQL statements, in lowercase.
    strings: set[str] = field(default_factory=set)
    # The names above, plus the words in the strings, all in lowercase. A lookup such as
    # "author__name" also adds "author" and "name".
    words: set[str] = field(default_factory=set)
    # The Python functions that were read, including helpers.
    functions: list[FunctionType] = field(default_factory=list)
    # Whether the code uses an imported model class. The names and strings in that
    # class's methods aren't collected.
    uses_model_class: bool = False
    # The dotted names that the code imports lazily. They aren't resolved, because a
    # module may rely on being imported after the earlier migrations have run.
    lazy_imports: list[str] = field(default_factory=list)

    @property
    def has_batch_loop(self) -> bool:
        """Whether the code uses Syzygy's ``for_each_batch()``."""
        if any(function.__name__ == "for_each_batch" for function in self.functions):
            return False  # The project has its own function of that name.
        return "for_each_batch" in self.names

    def add_string(self, text: str) -> None:
        """Add a Python string or an SQL statement, along with the words in it."""
        self.strings.add(text.lower())
        self.words |= _find_words(text)

    def add_names(self, names: Iterable[str]) -> None:
        """Add attribute names or global names."""
        for name in names:
            self.names.add(name)
            self.words.add(name.lower())


# Cached because several checks read the same SQL, which may be very long.
@lru_cache(maxsize=16)
def _find_words(text: str) -> set[str]:
    words = set(re.findall(r"\w+", text.lower()))
    if "by" in words:
        words = set(re.findall(r"\w+", _CLAUSES.sub(" ", text).lower()))
    parts = {part for word in words if "__" in word for part in word.split("__")}
    return words | (parts - {""})


class CodeReader:
    """Fill a :class:`CodeText` from functions and the helpers and constants they use.

    If ``reads_objects`` is false, don't look inside the classes and instances that the
    functions use.
    """

    def __init__(self, text: CodeText, *, reads_objects: bool = True) -> None:
        self.text = text
        self.reads_objects = reads_objects
        # Keyed by id(). Holding on to the values prevents an id from being reused.
        self._seen: dict[int, object] = {}

    @property
    def values(self) -> Iterable[object]:
        """The functions and all the other values that have been read."""
        return self._seen.values()

    def read(self, value: object) -> None:
        """Add the text of a function or any other value, unless it was already read."""
        # Don't recurse, since a path of helpers can be longer than Python's stack.
        pending = [value]
        while pending:
            value = pending.pop()
            if id(value) not in self._seen:
                self._seen[id(value)] = value
                pending += reversed(list(self._visit(value)))

    def _visit(self, value: object) -> Iterable[object]:
        """Add a value's own text, and return the values that it leads to."""
        # Use type(), because isinstance() would evaluate a lazy object.
        kind = type(value)
        if issubclass(kind, str):
            self.text.add_string(str(value))
        elif issubclass(kind, Combinable | Q):
            self.text.add_string(repr(value))
        elif issubclass(kind, ModelBase):
            self.text.uses_model_class = True
        elif kind is LazyImportType:
            path = get_lazy_path(value)
            self.text.lazy_imports.append(path)
            self.text.add_names(path.rsplit(".", maxsplit=1))
        elif issubclass(kind, LazyObject) and not self.reads_objects:
            return []
        elif kind.__module__ != "django.utils.functional":
            return self._get_contents(value)
        return []

    def _get_contents(self, value: object) -> Iterable[object]:
        match value:
            case list() | tuple() | set() | frozenset():
                return value
            case dict() | frozendict():
                return value.items()
            case Template():
                return [value.strings, value.values]
            case partial():
                return [value.func, value.args, value.keywords]
            case MethodType() | staticmethod() | classmethod():
                return [value.__func__, getattr(value, "__self__", None)]
            case FunctionType():
                return self._read_function(value)
        return _get_attributes(value) if self.reads_objects else []

    def _read_function(self, function: FunctionType) -> Iterator[object]:
        """Record the names in a function and yield the values it uses."""
        # Read the closure even for library code, such as Django's decorators. A
        # decorator's wrapper keeps the decorated function in its closure.
        yield from _get_closure(function)
        if is_library(function.__module__):
            return
        self.text.functions.append(function)
        yield function.__defaults__
        yield function.__kwdefaults__
        for code in get_code_objects(function.__code__):
            self.text.add_names(code.co_names)
            yield [value for value in code.co_consts if value != function.__doc__]
            yield from _get_settings(code)
            for name in code.co_names:
                value = function.__globals__.get(name)
                if type(value) is not ModuleType:
                    yield value
                elif not is_library(value.__name__):
                    yield [vars(value).get(other) for other in code.co_names]


def get_lazy_path(lazy_import: object) -> str:
    """Return the dotted path that a lazy import stands for, without importing it."""
    # Only its repr has the path: <lazy_import 'shop.moving.copy'>.
    _, path, _ = repr(lazy_import).split("'")
    return path


def get_names(functions: Iterable[FunctionType]) -> set[str]:
    """Return the attribute names and global names that the functions use."""
    codes = [code for func in functions for code in get_code_objects(func.__code__)]
    return {name for code in codes for name in code.co_names}


def find_called_names(functions: Iterable[FunctionType]) -> set[str]:
    """Return the names that the functions call, such as "fill" in ``jobs.fill()``."""
    nodes = [node for function in functions for node in read_nodes(function)]
    return {get_loaded_name(node.func) for node in nodes if isinstance(node, ast.Call)}


def get_loaded_name(node: ast.AST) -> str:
    """Return the name of the variable or attribute that a node reads, or ""."""
    match node:
        case ast.Name(name, ast.Load()) | ast.Attribute(_, name, ast.Load()):
            return name
    return ""


def get_code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, followed by those of any nested functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from get_code_objects(constant)


def _get_settings(code: CodeType) -> Iterator[str]:
    """Yield the value of each string setting the code names (e.g. AUTH_USER_MODEL)."""
    for name in [*code.co_names, *code.co_consts]:
        if isinstance(name, str) and name.isupper():
            value = getattr(settings, name, None)
            if isinstance(value, str):
                yield value


def _get_closure(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # The variable is unbound.
            continue


def _get_attributes(value: object) -> list[object]:
    """Return the attribute values of a class or instance that the code uses.

    Return an empty list for models, migration operations, and classes from Django,
    Syzygy, or the standard library.
    """
    cls = value if isinstance(value, type) else type(value)
    if is_library(cls.__module__) or issubclass(cls, Model | Operation):
        return []
    attributes = {**vars(cls), **getattr(value, "__dict__", {})}
    return [
        attribute
        for name, attribute in attributes.items()
        if name not in {"__doc__", "__module__", "__qualname__"}
    ]


def is_class(value: object) -> TypeIs[type]:
    """Return whether a value is a class, without evaluating a lazy object."""
    return issubclass(type(value), type)


def is_library(module_name: str | None) -> bool:
    """Return whether a module belongs to the standard library, Django, or Syzygy."""
    package, _, _ = str(module_name).partition(".")
    return package in _LIBRARIES


def is_own(module_name: str | None, package: str) -> bool:
    """Return whether a module belongs to the project or to a top-level package.

    Unknown modules count too.
    """
    if is_library(module_name):
        return False
    top_level, _, _ = str(module_name).partition(".")
    return top_level == package or not third_party.is_third_party_package(top_level)
