"""The names and the strings in Python code, and in the helpers that it uses.

Nothing is run. Names and strings come from the compiled code, which needs no source.
"""

import ast
import linecache
import re
import sys
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType

from django.conf import settings
from django.db.migrations.operations.base import Operation
from django.db.models import Model, Q
from django.db.models.base import ModelBase
from django.db.models.expressions import Combinable

# These aren't the fields "order" and "group".
_CLAUSES = re.compile(r"\b(?:ORDER|GROUP)\s+BY\b", re.IGNORECASE)
_LIBRARIES = {"django", "syzygy", *sys.stdlib_module_names}
# The functions with which Python code can run SQL, or drop or rename something.
_CHANGING_SCHEMA = {
    "alter_db_table",
    "alter_field",
    "call_command",
    "database_forwards",
    "delete_model",
    "execute",
    "remove_field",
}


@dataclass
class CodeText:
    """The text of some Python code or SQL."""

    # The attributes and the global names in its Python code.
    names: set[str] = field(default_factory=set)
    # Its strings and SQL statements, in lower case.
    strings: set[str] = field(default_factory=set)
    # The names, and the words of the strings and of lookups, in lower case.
    words: set[str] = field(default_factory=set)
    # Its Python functions and their helpers.
    functions: list[FunctionType] = field(default_factory=list)
    # Whether it uses an imported model class, whose methods aren't part of the text.
    uses_model_class: bool = False

    def add_string(self, text: str) -> None:
        """Add a string of Python code, or an SQL statement."""
        self.strings.add(text.lower())
        for word in re.findall(r"\w+", _CLAUSES.sub(" ", text).lower()):
            self.words.update([word, *word.split("__")])
        self.words.discard("")

    def add_names(self, names: Iterable[str]) -> None:
        """Add attributes or global names."""
        for name in names:
            self.names.add(name)
            self.words.add(name.lower())


def read_names(function: object) -> set[str]:
    """Return the name of a callable, and the names that it and its helpers use."""
    text = CodeText()
    CodeReader(text).read(function)
    if isinstance(function, partial):
        function = function.func
    return {getattr(function, "__name__", ""), *text.names}


def may_change_schema(function: object) -> bool:
    """Return whether the code of a ``RunPython`` runs SQL, or uses a schema editor."""
    return not _CHANGING_SCHEMA.isdisjoint(read_names(function))


def read_words(operation: Operation) -> set[str]:
    """Return the words in the arguments of an operation, in lower case.

    That includes its SQL and its code, in both directions.
    """
    return read_arguments(operation).words


def read_arguments(operation: Operation) -> CodeText:
    """Return the text of all arguments of an operation."""
    text = CodeText()
    CodeReader(text).read([*vars(operation).values()])
    return text


class CodeReader:
    """Adds to a text the functions it reads, and the helpers and constants they use.

    Without ``reads_objects``, it leaves out the classes and instances that they use.
    """

    def __init__(self, text: CodeText, *, reads_objects: bool = True) -> None:
        self.text = text
        self.reads_objects = reads_objects
        # By id(). The values are kept, so that no id is used again.
        self._seen: dict[int, object] = {}

    def read(self, value: object) -> None:
        """Add the text of a function, or of any other value, unless it is added."""
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        # Unlike isinstance(), this doesn't evaluate a lazy object.
        kind = type(value)
        if issubclass(kind, str):
            self.text.add_string(str(value))
        elif issubclass(kind, Combinable | Q):
            self.text.add_string(repr(value))
        elif issubclass(kind, ModelBase):
            self.text.uses_model_class = True
        elif kind.__module__ != "django.utils.functional":
            for item in self._get_contents(value):
                self.read(item)

    def _get_contents(self, value: object) -> Iterable[object]:
        match value:
            case list() | tuple() | set() | frozenset():
                return value
            case dict():
                return value.items()
            case partial():
                return [value.func, value.args, value.keywords]
            case MethodType() | staticmethod() | classmethod():
                return [value.__func__, getattr(value, "__self__", None)]
            case FunctionType():
                return self._read_function(value)
        return _get_attributes(value) if self.reads_objects else []

    def _read_function(self, function: FunctionType) -> Iterator[object]:
        """Add the names in a function, and yield the values that it uses."""
        # A decorator, even one of Django's, has the function in its closure.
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


def read_nodes(function: FunctionType) -> list[ast.AST]:
    """Return all nodes of a function's syntax tree, or none if it has no source.

    Two lambdas on one line can't be told apart, so each gets the nodes of both.
    """
    code = function.__code__
    linecache.checkcache(code.co_filename)
    source = "".join(linecache.getlines(code.co_filename, function.__globals__))
    definitions = _find_definitions(source).get((code.co_name, code.co_firstlineno), [])
    nodes = [node for definition in definitions for node in ast.walk(definition)]
    return sorted(nodes, key=lambda node: getattr(node, "lineno", 0))


# A router is read for each migration. The key is the text, so no entry gets stale.
@lru_cache(maxsize=16)
def _find_definitions(source: str) -> dict[tuple[str, int], list[ast.AST]]:
    """Return the functions of a module, by their name and their first line."""
    try:
        # The import has issued these warnings already.
        with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
            module = ast.parse(source)
    except SyntaxError:  # The file has changed since the import.
        return {}
    definitions: dict[tuple[str, int], list[ast.AST]] = defaultdict(list)
    for node in ast.walk(module):
        if isinstance(node, ast.Lambda):
            definitions["<lambda>", node.lineno].append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            first = node.decorator_list[0] if node.decorator_list else node
            definitions[node.name, first.lineno].append(node)
    return definitions


def get_names(functions: Iterable[FunctionType]) -> set[str]:
    """Return the attributes and the global names in functions."""
    codes = [code for each in functions for code in get_code_objects(each.__code__)]
    return {name for code in codes for name in code.co_names}


def get_code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield the code object of a function, and those of its nested functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from get_code_objects(constant)


def _get_settings(code: CodeType) -> Iterator[str]:
    """Yield the texts of the settings that code names, such as ``AUTH_USER_MODEL``."""
    for name in [*code.co_names, *code.co_consts]:
        if isinstance(name, str) and name.isupper():
            value = getattr(settings, name, None)
            if isinstance(value, str):
                yield value


def _get_closure(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # The variable has no value.
            continue


def _get_attributes(value: object) -> list[object]:
    """Return the attributes of a helper class, or of its instance. A model is none."""
    cls = value if isinstance(value, type) else type(value)
    if is_library(cls.__module__) or issubclass(cls, Model | Operation):
        return []
    attributes = {**vars(cls), **getattr(value, "__dict__", {})}
    return [
        attribute
        for name, attribute in attributes.items()
        if name not in {"__doc__", "__module__", "__qualname__"}
    ]


def is_library(module_name: str | None) -> bool:
    """Return whether a module is Python's, Django's or Syzygy's."""
    package, _, _ = str(module_name).partition(".")
    return package in _LIBRARIES
