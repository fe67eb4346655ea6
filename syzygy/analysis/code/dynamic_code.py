"""Detect Python code and SQL that may use fields without naming them.

``SELECT *`` and ``getattr(row, f"price_{code}")`` are two examples. The functions here
don't try to work out what such code does. They just return a reason that can follow
"because" in a message, such as "it imports shop.moving inside a function", or "" if
nothing is hidden.
"""

import ast
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from enum import Enum, auto
from string.templatelib import Template
from types import FunctionType
from typing import Any, NamedTuple

from django.core.management import get_commands

from syzygy.analysis.code.code_text import (
    CodeText,
    get_code_objects,
    get_loaded_name,
    get_names,
    is_library,
)
from syzygy.analysis.function_source import read_nodes
from syzygy.analysis.sql.writes import explain_sql

_SPACE_AND_COMMENTS = r"(?:\s|--.*|/\*(?s:.*?)\*/)*+"
_SQL_IN_PYTHON = re.compile(
    rf"{_SPACE_AND_COMMENTS}(CALL|CREATE|DO|INSERT|SELECT|WITH)\s", re.IGNORECASE
)

# Functions that look up other code by name and run it.
_RUN_OTHER_CODE = {
    "__import__",
    "import_module",
    "import_string",
    "call_command",
    "callproc",
    "eval",
    "exec",
}
# Management commands that only create fixed rows or an empty table.
_SEEDING_COMMANDS = {"createcachetable", "loaddata"}
# Django functions that access every model or every field without naming any.
_REACH_ALL = {"get_models", "serialize"}
# Functions and attributes that can produce strings that don't appear in the code.
_PROVIDE_STRINGS = {
    "format",
    "join",
    "removeprefix",
    "removesuffix",
    "replace",
    "open",
    "read_text",
    "__dict__",
    "model_to_dict",
    "vars",
    "concrete_fields",
    "fields",
    "get_fields",
    "local_concrete_fields",
    "local_fields",
}
_TAKE_SQL = {"RawSQL", "execute", "executemany", "extra", "raw"}
# Functions and attributes that give access to a model without naming it.
_PROVIDE_MODELS = {"all_models", "get_app_config", "model_class", "related_model"}
# Functions that take a field name or SQL.
_TAKE_NAMES = {
    "attrgetter",
    "getattr",
    "get_field",
    "setattr",
    "F",
    "OuterRef",
    "only",
    "values",
    "values_list",
    *_TAKE_SQL,
}
# The AST nodes that make up a literal. "a" + "b" counts as one because Python compiles
# it to the constant "ab", so the whole string can still be found in the compiled code.
_LITERAL_NODES = (ast.Constant, ast.Tuple, ast.Load, ast.BinOp, ast.Add)
_PLACEHOLDER = re.compile(r"%s|\{\w*\}")


class Reach(Enum):
    """Which models may be affected by code that uses fields it doesn't name."""

    ALL_MODELS = auto()
    # Only the models that the code names, and those related to them. This applies if it
    # runs no SQL and only looks up models by literal name, as in
    # get_model("shop", "Order").
    NAMED_MODELS = auto()


class Explanation(NamedTuple):
    """Why Python code may use fields that it doesn't name, and in which models."""

    reason: str
    reach: Reach = Reach.ALL_MODELS
    # Whether it also runs code that can't be read, so that its calls aren't known.
    hides_calls: bool = False


def explain_python(
    functions: Sequence[FunctionType],
    is_own: Callable[[str], bool],
    field_names: Collection[str],
    lazy_imports: Iterable[str],
) -> Explanation:
    """Return why a function and its helpers may use fields that they don't name.

    ``is_own(module_name)`` returns whether a module belongs to the project.
    ``field_names`` holds the names of the fields in the migration's app.
    """
    for name in filter(is_own, lazy_imports):
        return Explanation(f"it imports {name} lazily", hides_calls=True)
    nodes: list[ast.AST] = []
    strings: list[str] = []
    for function in functions:
        own_nodes = read_nodes(function)
        if not own_nodes and not _is_generated(function):
            reason = f"the source code of {function.__name__} is missing"
            return Explanation(reason, hides_calls=True)
        nodes += _omit_variables(own_nodes, function)
        strings += _find_strings(own_nodes, function)
    names = get_names(functions) | _find_runners(functions)

    if explanation := _explain_calls(nodes, names, is_own):
        return explanation
    builds_strings = names & _PROVIDE_STRINGS or any(map(_may_build_string, nodes))
    if builds_strings and _may_use_as_name(nodes, strings, field_names):
        computes_models = _passes_variables(nodes, {"get_model"})
        if computes_models or names & (_TAKE_SQL | _PROVIDE_MODELS):
            return Explanation("it may build SQL or model or field names dynamically")
        return Explanation("it may build field names dynamically", Reach.NAMED_MODELS)
    if "execute" in names:
        strings += _find_global_strings(functions)
        for sql in filter(_SQL_IN_PYTHON.match, strings):
            if reason := explain_sql(sql):
                return Explanation(reason)
    return Explanation("")


def explain_unfollowed(functions: Iterable[FunctionType]) -> str:
    """Return why the functions may save rows in a way that can't be checked, or "".

    Django's own commands don't save loaded rows, but any other command may.
    """
    for function in functions:
        nodes = read_nodes(function)
        if not nodes and get_names([function]) & {"bulk_update", "save"}:
            return f"the source code of {function.__name__} is missing"
        runners = _find_runners([function])
        if "call_command" in runners:
            djangos = {name for name, app in get_commands().items() if is_library(app)}
            if _only_runs_commands(nodes, djangos | _SEEDING_COMMANDS):
                runners.remove("call_command")
        if runners:
            return f"it calls {min(runners)}()"
    return ""


def find_executed_sql(text: CodeText) -> list[str]:
    """Return the strings that Python code may run as SQL.

    If it passes a variable to a function like ``execute()``, that could be any of them.
    """
    arguments = [
        node.args[0]
        for function in text.functions
        for node in read_nodes(function)
        if isinstance(node, ast.Call) and node.args
        if get_loaded_name(node.func) in _TAKE_SQL
    ]
    literals = [str(node.value) for node in arguments if isinstance(node, ast.Constant)]
    return literals if len(literals) == len(arguments) else sorted(text.strings)


def computes_model_names(functions: Iterable[FunctionType]) -> bool:
    """Return whether the code may pass anything but literals to ``get_model()``."""
    nodes = [node for function in functions for node in read_nodes(function)]
    return _passes_variables(nodes, {"get_model"})


def _is_generated(function: FunctionType) -> bool:
    """Return whether Python generated a function, so it isn't expected to have source.

    Python generates functions for dataclasses, named tuples, and annotations.
    """
    name = function.__code__.co_qualname
    if name.startswith("__create_fn__.") or name.endswith(".__annotate__"):
        return True
    return str(function.__module__).startswith("namedtuple_")


def _omit_variables(nodes: list[ast.AST], function: FunctionType) -> list[ast.AST]:
    """Return ``nodes`` without the references to the function's local variables.

    Otherwise, a variable named "values" would be mistaken for ``QuerySet.values()``.
    """
    variables: set[str] = set()
    for code in get_code_objects(function.__code__):
        variables.update(code.co_varnames, code.co_cellvars, code.co_freevars)
    variables.discard("call_command")  # The function may import it.
    return [node for node in nodes if getattr(node, "id", None) not in variables]


def _find_strings(nodes: list[ast.AST], function: FunctionType) -> list[str]:
    """Return a function's strings, both as compiled and as written in the source.

    The two can differ because the compiler joins and splits some strings.
    """
    codes = get_code_objects(function.__code__)
    constants = [value for code in codes for value in code.co_consts]
    constants += [node.value for node in nodes if isinstance(node, ast.Constant)]
    return [value for value in constants if isinstance(value, str)]


def _find_global_strings(functions: Iterable[FunctionType]) -> Iterator[str]:
    """Yield the strings in the module-level constants that the functions use."""
    for function in functions:
        for name in sorted(get_names([function])):
            value: Any = function.__globals__.get(name)
            if type(value) is Template:
                value = value.strings
            # Use type(), because isinstance() would evaluate a lazy object.
            items = value if type(value) in {list, tuple} else [value]
            yield from (item for item in items if type(item) is str)


def _explain_calls(
    nodes: list[ast.AST], names: set[str], is_own: Callable[[str], bool]
) -> Explanation | None:
    """Return why the code may run other code or read all of a model's fields."""
    for module in _find_imports(nodes):
        if module.startswith(".") or is_own(module):
            reason = f"it imports {module} inside a function"
            return Explanation(reason, hides_calls=True)
    if functions := names & (_RUN_OTHER_CODE | _REACH_ALL):
        hiding = functions & _RUN_OTHER_CODE
        if _only_runs_commands(nodes, _SEEDING_COMMANDS):
            hiding.discard("call_command")
        return Explanation(f"it calls {min(functions)}()", hides_calls=bool(hiding))
    if any(_is_call_without_arguments(node, "values_list") for node in nodes):
        return Explanation("it selects whole rows")
    return None


def _find_runners(functions: Iterable[FunctionType]) -> set[str]:
    """Return the functions that run other code, even if they're used under an alias."""
    names = set()
    for function in functions:
        for name in get_names([function]):
            value = function.__globals__.get(name)
            names.add(value.__name__ if type(value) is FunctionType else name)
    return names & _RUN_OTHER_CODE


def _only_runs_commands(nodes: list[ast.AST], commands: Collection[str]) -> bool:
    uses = {node for node in nodes if get_loaded_name(node) == "call_command"}
    if not uses:
        return False  # It's called under an alias.
    for node in nodes:
        match node:
            case ast.Call(function, [ast.Constant(command), *_]):
                if command in commands:
                    uses.discard(function)
    return not uses


def _may_use_as_name(
    nodes: list[ast.AST], strings: Iterable[str], field_names: Collection[str]
) -> bool:
    """Return whether the code may use a string it builds as a field name."""
    if any(_is_piece_of_name(text, field_names) for text in strings):
        return True
    # An ast.keyword without a name means that the call unpacks **kwargs.
    unpacks = any(isinstance(node, ast.keyword) and not node.arg for node in nodes)
    return unpacks or _passes_variables(nodes, _TAKE_NAMES)


def _find_imports(nodes: list[ast.AST]) -> Iterable[str]:
    """Yield the imported module names. Relative imports keep their leading dots."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield "." * node.level + (node.module or "")


def _may_build_string(node: ast.AST) -> bool:
    """Return whether a node may produce a string that isn't spelled out in the code.

    Examples are an f-string, ``"price_" + code``, and the keys of ``values()`` rows.
    """
    match node:
        case ast.FormattedValue():
            return True
        # psycopg inserts an identifier for :i and SQL for :q. The rest are values.
        case ast.Interpolation(format_spec=ast.JoinedStr([ast.Constant("i" | "q")])):
            return True
        case ast.BinOp(ast.Constant(str()), ast.Add() | ast.Mod()):
            return not _is_literal(node)
        case ast.BinOp(_, ast.Add() | ast.Mod(), operand):
            return _may_be_string(operand) and not _is_literal(node)
        case ast.AugAssign(_, ast.Add(), operand):
            return _may_be_string(operand)
    # values() without arguments returns dictionaries keyed by every field name.
    return _is_call_without_arguments(node, "values")


def _may_be_string(operand: ast.expr) -> bool:
    if isinstance(operand, ast.Constant):
        return isinstance(operand.value, str)
    if isinstance(operand, ast.BinOp):
        return isinstance(operand.op, ast.Add | ast.Mod)
    # A call after "+" is usually something like len() or timedelta(), not a string.
    return not isinstance(operand, ast.Call | ast.List | ast.ListComp | ast.UnaryOp)


def _is_piece_of_name(text: str, field_names: Iterable[str]) -> bool:
    """Return whether a string like "price_" or "%s_en" may be part of a field name."""
    piece = _PLACEHOLDER.sub("", text)
    if piece.endswith("_"):
        return any(name.startswith(piece) for name in field_names)
    if piece.startswith("_"):
        return any(name.endswith(piece) for name in field_names)
    return False


def _passes_variables(nodes: list[ast.AST], functions: Collection[str]) -> bool:
    """Return whether the code may pass anything but literals to these functions."""
    uses = {node for node in nodes if get_loaded_name(node) in functions}
    for node in nodes:
        if isinstance(node, ast.Call):
            arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
            if all(map(_is_literal, arguments)):
                uses.discard(node.func)
    return bool(uses)


def _is_literal(node: ast.AST) -> bool:
    if isinstance(node, ast.JoinedStr | ast.TemplateStr):
        return all(map(_is_literal, node.values))
    return all(isinstance(part, _LITERAL_NODES) for part in ast.walk(node))


def _is_call_without_arguments(node: ast.AST, function: str) -> bool:
    if not isinstance(node, ast.Call) or node.args or node.keywords:
        return False
    return get_loaded_name(node.func) == function
