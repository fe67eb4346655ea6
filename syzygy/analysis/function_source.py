"""Find the syntax tree of a function that has already been imported."""

import ast
import warnings
from collections import defaultdict
from functools import lru_cache
from types import CodeType, FunctionType

from syzygy.analysis.migration_files import read_file


def read_nodes(function: FunctionType) -> list[ast.AST]:
    """Return a function's AST nodes, or an empty list if its source is unavailable."""
    code = function.__code__
    source = read_file(code.co_filename, function.__globals__.get("__loader__"))
    definitions = _find_definitions(source).get((code.co_name, code.co_firstlineno), [])
    if len(definitions) > 1:  # Several lambdas are on the same line.
        definitions = [
            node for node in definitions if _has_code(node, code)
        ] or definitions
    nodes = [node for definition in definitions for node in ast.walk(definition)]
    return sorted(nodes, key=lambda node: getattr(node, "lineno", 0))


def _has_code(definition: ast.AST, code: CodeType) -> bool:
    """Return whether one of a code object's instructions spans a lambda's body."""
    if not isinstance(definition, ast.Lambda):
        return False
    body = definition.body
    span = body.lineno, body.end_lineno, body.col_offset, body.end_col_offset
    return span in code.co_positions()


# Cached because the same module may be parsed many times. For example, a database
# router's allow_migrate() is inspected once per migration to see whether it uses the
# "model" hint. The source text is the key, so entries can't go stale. A migration's
# helpers are read several times in turn, so there must be room for all their modules.
@lru_cache(maxsize=256)
def _find_definitions(source: bytes) -> dict[tuple[str, int], list[ast.AST]]:
    """Return a module's function definitions, keyed by name and first line number."""
    try:
        # These warnings were already shown when the module was imported.
        with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
            module = ast.parse(source)
    except SyntaxError:  # The file has changed since it was imported.
        return {}
    definitions: dict[tuple[str, int], list[ast.AST]] = defaultdict(list)
    for node in ast.walk(module):
        if isinstance(node, ast.Lambda):
            definitions["<lambda>", node.lineno].append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            first = node.decorator_list[0] if node.decorator_list else node
            definitions[node.name, first.lineno].append(node)
    return definitions
