"""Follow models, querysets, and rows through Python code without running it.

A method's name isn't enough to tell what code does to a table. ``update()`` may belong
to a dictionary, and ``delete()`` may delete one row or all of them.
"""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum, auto
from types import FunctionType
from typing import NamedTuple

from syzygy.analysis.function_source import read_nodes
from syzygy.analysis.states import ModelKey

_MANAGERS = {"objects", "_base_manager", "_default_manager"}
# Queryset methods, by what they return. See Django's "QuerySet API reference".
_KEEP_ROWS = {
    "alias",
    "all",
    "annotate",
    "db_manager",
    "defer",
    "get_queryset",
    "iterator",
    "only",
    "order_by",
    "prefetch_related",
    "reverse",
    "select_for_update",
    "select_related",
    "using",
}
_SELECT_ROWS = {"distinct", "exclude", "extra", "filter"}
_FETCH_ROW = {"earliest", "first", "get", "last", "latest"}
_SEED_ROW = {"get_or_create", "update_or_create"}
_DATA_FORMATS = {"json", "tomllib", "yaml"}
_CONTAINER_TYPES = {dict, frozendict, frozenset, list, set, str, tuple}
_CONTAINER_NAMES = {"Counter", "OrderedDict", "defaultdict", "dict", "list", "set"}


class Kind(Enum):
    """What an expression evaluates to."""

    MODEL = auto()
    MANAGER = auto()
    # A queryset without a filter, and one that may have a filter.
    ALL_ROWS = auto()
    SOME_ROWS = auto()
    # A row that's loaded from the database, one that may have just been created, and
    # one that's certainly new. A list of new rows counts as the last.
    ROW = auto()
    SEEDED_ROW = auto()
    NEW_ROW = auto()
    # A dictionary, list, or set, which may hold anything.
    CONTAINER = auto()
    # Data that's written out in the code or loaded from a file, or any part of it.
    CONSTANT = auto()
    UNKNOWN = auto()


QUERYSETS = {Kind.ALL_ROWS, Kind.SOME_ROWS}
LOADED_ROWS = {Kind.ROW, Kind.SEEDED_ROW}
PLAIN = {Kind.CONTAINER, Kind.CONSTANT}


class Value(NamedTuple):
    """One thing that an expression may evaluate to, and its model if that's known."""

    kind: Kind
    model: ModelKey | None = None


_UNKNOWN = Value(Kind.UNKNOWN)
# A variable's function and name. The name "return" stands for the function's result.
_Variable = tuple[FunctionType, str]


class Code:
    """The syntax trees of a function and its helpers.

    A variable may hold any of the values that are assigned to it, unless it's used
    right after an assignment in the same block.
    """

    def __init__(self, functions: Iterable[FunctionType]) -> None:
        self._functions = {
            node: function for function in functions for node in read_nodes(function)
        }
        self.nodes = list(self._functions)
        self.parents = {
            child: node for node in self.nodes for child in ast.iter_child_nodes(node)
        }
        self._helpers = {
            node.name: node for node in self.nodes if isinstance(node, ast.FunctionDef)
        }
        # The expressions that are assigned to each variable. None is an unknown one.
        self._sources: dict[_Variable, list[ast.expr | None]] = defaultdict(list)
        self._values: dict[_Variable, set[Value]] = {}
        # The last assignment before each use of a variable, where that's certain.
        self._latest: dict[ast.AST, ast.expr] = {}
        self._evaluated: dict[ast.expr, set[Value]] = {}
        assigned: dict[ast.AST, list[ast.expr]] = defaultdict(list)
        for node in self.nodes:
            for block in "body", "orelse":
                self._latest |= _find_latest(getattr(node, block, None))
            for target, source in self._find_assignments(node):
                assigned[target].append(source)
        for node, function in self._functions.items():
            match node:
                case ast.Name(name, ast.Store()) | ast.arg(name):
                    self._sources[function, name] += assigned.get(node) or [None]
                case ast.Return(result):
                    self._sources[function, "return"].append(result)
        # The expressions that are only passed on to a variable, to a helper, or back
        # from one.
        self.passed_on: set[ast.AST | None] = set().union(*assigned.values())
        for node in self.nodes:
            match node:
                case ast.Call(ast.Name(name)) if name in self._helpers:
                    helper = self._functions[self._helpers[name]]
                    self.passed_on.update(self._sources.get((helper, "return"), ()))

    def evaluate(self, node: ast.AST | None) -> set[Value]:
        """Return everything that an expression may evaluate to."""
        match node:
            case ast.Name() if node in self._latest:
                source = self._latest[node]
                if source not in self._evaluated:
                    self._evaluated[source] = {_UNKNOWN}  # A helper may be recursive.
                    self._evaluated[source] = self.evaluate(source)
                return self._evaluated[source]
            case ast.Name(name):
                return self._look_up(self._functions[node], name)
            case ast.Attribute(owner, name):
                return {_get_attribute(item, name) for item in self.evaluate(owner)}
            case ast.Subscript(owner, index):
                return {_get_item(item, index) for item in self.evaluate(owner)}
            case ast.Call():
                return self._call(node)
            case ast.List([item, *_]) | ast.ListComp(item) if self._is_new_row(item):
                return self.evaluate(item)
            case ast.Dict() | ast.List() | ast.Set() | ast.Tuple():
                parts = list(ast.walk(node))
                has_names = any(isinstance(part, ast.Name) for part in parts)
                has_data = any(isinstance(part, ast.Constant) for part in parts)
                is_constant = has_data and not has_names
                return {Value(Kind.CONSTANT if is_constant else Kind.CONTAINER)}
            case ast.DictComp() | ast.ListComp() | ast.SetComp():
                return {Value(Kind.CONTAINER)}
        return {_UNKNOWN}

    def get_kinds(self, node: ast.AST) -> set[Kind]:
        """Return the kinds of value that an expression may evaluate to."""
        return {value.kind for value in self.evaluate(node)}

    def get_models(self, node: ast.AST) -> set[ModelKey | None]:
        """Return the models of an expression's values. An unknown one is ``None``."""
        return {value.model for value in self.evaluate(node)}

    def get_sources(self, variable: ast.Name) -> list[ast.expr | None]:
        """Return the expressions that a variable may hold. ``None`` is unknown."""
        if variable in self._latest:
            return [self._latest[variable]]
        return self._sources.get((self._functions[variable], variable.id)) or [None]

    def get_function(self, node: ast.AST) -> FunctionType:
        """Return the function that a node is part of."""
        return self._functions[node]

    def _is_new_row(self, node: ast.expr) -> bool:
        return isinstance(node, ast.Call) and self.get_kinds(node) == {Kind.NEW_ROW}

    def _find_assignments(self, node: ast.AST) -> Iterator[tuple[ast.AST, ast.expr]]:
        """Yield each variable or parameter that a node sets, along with its value."""
        match node:
            case ast.Assign([target], value):
                yield from _unpack(target, value)
            case ast.arguments(kwarg=ast.arg() as keywords):
                yield keywords, ast.Dict([], [])
            case ast.For(target, items) | ast.comprehension(target, items):
                yield from _unpack(target, _make_item(items))
            case ast.Call(ast.Name("for_each_batch"), [rows, callback]):
                function = self._helpers.get(getattr(callback, "id", ""), callback)
                if isinstance(function, ast.FunctionDef | ast.Lambda):
                    yield from zip(function.args.args, [rows], strict=False)
            case ast.Call(ast.Name(name), arguments, keywords) if name in self._helpers:
                parameters = self._helpers[name].args.args
                yield from zip(parameters, arguments, strict=False)
                by_name = {keyword.arg: keyword.value for keyword in keywords}
                for parameter in parameters:
                    if parameter.arg in by_name:
                        yield parameter, by_name[parameter.arg]

    def _look_up(self, function: FunctionType, name: str) -> set[Value]:
        variable = function, name
        if variable not in self._sources:
            return {_describe(function.__globals__.get(name))}
        if variable not in self._values:
            # A variable may be computed from itself, as in "rows = rows.filter()".
            self._values[variable] = {_UNKNOWN}
            sources = self._sources[variable]
            # A value that passes through hundreds of helpers stays unknown.
            with suppress(RecursionError):
                self._values[variable] = set().union(*map(self.evaluate, sources))
        return self._values[variable]

    def _call(self, call: ast.Call) -> set[Value]:
        match call.func:
            case ast.Attribute(_, "get_model"):
                return {Value(Kind.MODEL, _read_model_key(call))}
            case ast.Attribute(ast.Name(module), "load" | "loads" | "safe_load") if (
                module in _DATA_FORMATS
            ):
                return {Value(Kind.CONSTANT)}
            case ast.Attribute(owner, method):
                owners = self.evaluate(owner)
                return {_call_method(item, method, call) for item in owners}
            case ast.Name("list") if call.args:
                return self.evaluate(call.args[0])
            case ast.Name(name) if name in _CONTAINER_NAMES:
                return {Value(Kind.CONTAINER)}
            case ast.Name(name) if name in self._helpers:
                return self._look_up(self._functions[self._helpers[name]], "return")
        # A class whose origin isn't known is still recognized by its capital letter.
        is_class = getattr(call.func, "id", "")[:1].isupper()
        return {
            Value(Kind.NEW_ROW, item.model)
            if is_class or item.kind is Kind.MODEL
            else _UNKNOWN
            for item in self.evaluate(call.func)
        }


def _find_latest(block: object) -> dict[ast.AST, ast.expr]:
    """Map the variables that a block's statements use to their latest values."""
    latest: dict[ast.AST, ast.expr] = {}
    values: dict[str, ast.expr] = {}
    for statement in block if isinstance(block, list) else ():
        names = [node for node in ast.walk(statement) if isinstance(node, ast.Name)]
        if not isinstance(statement, ast.Assign):
            for name in names:
                if isinstance(name.ctx, ast.Store):
                    values.pop(name.id, None)
        # A nested function runs later, and its parameters may hide the variables.
        if not isinstance(statement, ast.FunctionDef):
            latest |= {name: values[name.id] for name in names if name.id in values}
        for name in names:
            if isinstance(name.ctx, ast.Store):
                values.pop(name.id, None)
        match statement:
            case ast.Assign([ast.Name(variable)], value):
                values[variable] = value
    return latest


def _make_item(items: ast.expr) -> ast.expr:
    """Return an expression for any one of a collection's items."""
    return ast.Subscript(items, ast.Constant(0), ast.Load())


def _unpack(target: ast.expr, value: ast.expr) -> Iterator[tuple[ast.AST, ast.expr]]:
    if isinstance(target, ast.Name):
        yield target, value
    elif isinstance(target, ast.Tuple):
        for element in target.elts:
            yield from _unpack(element, _make_item(value))


def _describe(value: object) -> Value:
    """Return the ``Value`` of a global variable."""
    # Use type(), because isinstance() would evaluate a lazy object.
    if type(value) in _CONTAINER_TYPES:
        return Value(Kind.CONSTANT if value else Kind.CONTAINER)
    return _UNKNOWN


def _read_model_key(call: ast.Call) -> ModelKey | None:
    """Return the model in ``get_model("shop", "Book")``, unless it's computed."""
    match [*call.args, *(keyword.value for keyword in call.keywords)]:
        case [ast.Constant(str(label))]:
            app_label, _, name = label.partition(".")
            return app_label, name.lower()
        case [ast.Constant(str(app_label)), ast.Constant(str(name))]:
            return app_label, name.lower()
    return None


def _get_attribute(owner: Value, name: str) -> Value:
    if name in _MANAGERS:
        return Value(Kind.MANAGER, owner.model)
    if name.isupper():  # Such as settings.LANGUAGES.
        return Value(Kind.CONSTANT)
    return _UNKNOWN


def _get_item(owner: Value, index: ast.expr) -> Value:
    if owner.kind in QUERYSETS:
        is_slice = isinstance(index, ast.Slice)
        return Value(Kind.SOME_ROWS if is_slice else Kind.ROW, owner.model)
    # get_or_create() returns its row in a tuple.
    is_kept = owner.kind in {Kind.CONSTANT, Kind.NEW_ROW, Kind.SEEDED_ROW}
    return owner if is_kept else _UNKNOWN


def _call_method(owner: Value, method: str, call: ast.Call) -> Value:
    if owner.kind is Kind.CONSTANT or (owner.kind in PLAIN and method == "copy"):
        return owner
    if owner.kind is Kind.CONTAINER:
        return _UNKNOWN
    has_all_rows = owner.kind in {Kind.MANAGER, Kind.ALL_ROWS}
    is_empty_filter = method == "filter" and not (call.args or call.keywords)
    if has_all_rows and (method in _KEEP_ROWS or is_empty_filter):
        return Value(Kind.ALL_ROWS, owner.model)
    if method in _KEEP_ROWS | _SELECT_ROWS:
        return Value(Kind.SOME_ROWS, owner.model)
    # A dictionary's get() takes a positional argument.
    is_query = owner.kind in {Kind.MANAGER, *QUERYSETS}
    if method in _FETCH_ROW and (is_query or not call.args):
        return Value(Kind.ROW, owner.model)
    if method in _SEED_ROW:
        return Value(Kind.SEEDED_ROW, owner.model)
    if method.startswith("create") or method == "model":
        return Value(Kind.NEW_ROW, owner.model)
    return _UNKNOWN
