"""Find out how Python code or SQL uses a field, beyond naming it."""

import ast
import re
from collections.abc import Iterator, Sequence
from types import FunctionType

from syzygy.analysis.code.code_text import CodeText
from syzygy.analysis.code.querysets import Code
from syzygy.analysis.code.row_effects import RowEffects
from syzygy.analysis.code.saves import find_saved_fields
from syzygy.analysis.function_source import read_nodes
from syzygy.analysis.sql.writes import Write, find_writes

# The columns in "SET a = 1, b = 2", "SET (a, b) = ..." and "INSERT INTO t (a, b)".
_ASSIGNED_COLUMNS = re.compile(
    r"(?:\bset\s|,)\s*([\w.\"`]+)\s*=|\b(?:set|into\s+[^\s(]+)\s*\(([^)]*)"
)
# Calls whose keyword arguments filter rows rather than assign values.
_FILTERS = {"Q", "When", "exclude", "filter", "get"}
# Matches the ways that SQL and Python code test whether a field is NULL.
_TEST_FOR_NULL = r"""(?ix)
    \b {field} __isnull
    | \b {field} \W+ (is \s+ (not \s+)?)? (null|none) \b
    | \b (coalesce|ifnull) \s* \( [^,]* \b {field} \b
"""
# Matches a statement that ends by selecting only the rows in which it's NULL.
_WHERE_NULL = r"""(?ix)
    \b where \s (?! .* \b or \b) [^()]* \b {field} \W? \s is \s null \b [^()]* $
"""


def find_assigned(text: CodeText) -> set[str]:
    """Return the lowercase names that the code clearly assigns values to."""
    names = []
    for string in text.strings:
        for column, columns in _ASSIGNED_COLUMNS.findall(string):
            names += re.findall(r"\w+", column or columns)
    for function in text.functions:
        names += _find_assigned(function)
    return {name.lower() for name in names}


def find_updated_fields(effects: RowEffects) -> set[str]:
    """Return the fields or columns that code sets, if that's all that it writes.

    The result is empty if it may insert, delete, or save whole rows.
    """
    text = effects.text
    if text.uses_model_class or effects.sql_writes - {Write.UPDATE}:
        return set()
    names = find_assigned(text) if effects.statements else set()
    for call in effects.find_writing_calls():
        match call:
            case ast.Call(ast.Attribute(attr="update"), keywords=keywords):
                names |= {keyword.arg or "" for keyword in keywords}
            case ast.Call(ast.Attribute(attr="bulk_update" | "save")):
                names |= set(find_saved_fields(call)) or {""}
            case _:
                return set()
    return set() if "" in names else names


def _find_assigned(function: FunctionType) -> Iterator[str]:
    """Yield the names that a function may be copying values into.

    These are assigned attributes, dict keys, and keyword arguments, like ``code`` in
    ``update(code=F("sku"))``. A keyword argument doesn't count if its value is a
    constant or if it's passed to a call that selects rows, such as ``filter()``.
    """
    for node in read_nodes(function):
        match node:
            case ast.Attribute(ctx=ast.Store()):
                yield node.attr
            case ast.Call() if ast.unparse(node.func).split(".")[-1] not in _FILTERS:
                yield from (
                    keyword.arg
                    for keyword in node.keywords
                    if keyword.arg and not isinstance(keyword.value, ast.Constant)
                )
            case ast.Dict(keys=keys):
                yield from (str(k.value) for k in keys if isinstance(k, ast.Constant))


def tests_for_null(text: CodeText, name: str, column: str) -> bool:
    """Return whether the code compares a field with NULL, in any way."""
    expressions = [
        ast.unparse(node)
        for function in text.functions
        for node in read_nodes(function)
        if isinstance(node, ast.Compare | ast.Call)
    ]
    pattern = _TEST_FOR_NULL.format(field=f"({name}|{re.escape(column)})")
    return any(re.search(pattern, item) for item in [*text.strings, *expressions])


def only_fills_nulls(operations: Sequence[RowEffects], name: str, column: str) -> bool:
    """Return whether operations set a field, but only in rows where it's NULL."""
    field = f"({name}|{re.escape(column)})"
    is_limited = []
    for effects in operations:
        if effects.is_hidden:
            return False
        for statement in effects.statements:
            # "{}" stands for a part of the statement that's computed.
            may_name = re.search(rf"(?i)\b{field}\b|{{}}", statement.sql)
            if may_name and find_writes([statement]):
                where = re.search(_WHERE_NULL.format(field=field), statement.sql)
                is_limited.append(bool(where))
        for call in effects.find_writing_calls():
            match call:
                case ast.Call(ast.Attribute(attr="update"), keywords=keywords) if all(
                    item.arg not in {None, name, f"{name}_id"} for item in keywords
                ):
                    continue
                case ast.Call(
                    ast.Attribute(rows, "delete" | "save" | "update")
                ) | ast.Call(ast.Attribute(attr="bulk_update"), [rows, *_]):
                    is_limited.append(_selects_nulls(rows, name, effects.code))
                case _:
                    return False
    return bool(is_limited) and all(is_limited)


def _selects_nulls(rows: ast.expr | None, name: str, code: Code) -> bool:
    """Return whether rows come from a filter such as ``filter(name=None)``."""
    test = rf"{name}(_id)?(=None|__isnull=True)"
    visited = set()
    while rows not in visited:
        visited.add(rows)
        match rows:
            case ast.Call(ast.Attribute(attr="filter"), keywords=keywords) if any(
                re.fullmatch(test, ast.unparse(keyword)) for keyword in keywords
            ):
                return True
            case (
                ast.Call(ast.Attribute(source))
                | ast.Call(ast.Name("list"), [source])
                | ast.Subscript(source)
            ):
                rows = source
            case ast.Name() if len(sources := code.get_sources(rows)) == 1:
                [rows] = sources
    return False
