"""Find the SQL statements that Python code may run."""

import ast
from collections.abc import Iterable

from syzygy.analysis.code.code_text import CodeText
from syzygy.analysis.code.dynamic_code import find_executed_sql
from syzygy.analysis.sql.text import ParsedStatement, parse

# Stands for a part of a statement that's computed at runtime.
_GAP = "{}"
_READ_FILES = {"get_data", "open", "read_bytes", "read_text", "render_to_string"}


def find_statements(text: CodeText, nodes: Iterable[ast.AST]) -> list[ParsedStatement]:
    """Return the statements that code may run, given its text and its syntax tree.

    A statement that's assembled from pieces is put back together, with "{}" for each
    piece that isn't a literal.
    """
    scripts = {script.lower() for script in find_executed_sql(text)}
    if not scripts:
        return []
    nodes = list(nodes)
    extended = {
        ast.unparse(node.target) for node in nodes if isinstance(node, ast.AugAssign)
    }
    pieces: set[ast.AST] = set()
    assembled = set()
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(name)], value) if name in extended:
                assembled.add(_assemble(value) + _GAP)
            case ast.JoinedStr() | ast.TemplateStr() | ast.BinOp(op=ast.Add()) if (
                node not in pieces
            ):
                assembled.add(_assemble(node))
            case ast.Call(ast.Attribute(ast.Constant(), "join")) if node not in pieces:
                assembled.add(_assemble(node))
            case _:
                continue
        pieces.update(ast.walk(node))
    literals = {
        str(node.value).lower()
        for node in pieces
        if isinstance(node, ast.Constant) and str(node.value) in "".join(assembled)
    }
    return parse(sorted(assembled | (scripts - literals)))


def runs_sql_from_file(text: CodeText) -> bool:
    """Return whether code may run SQL that it only loads at runtime."""
    runs_sql = text.names & {"execute", "executescript"}
    return bool(runs_sql and text.names & _READ_FILES)


def _assemble(node: ast.AST) -> str:
    match node:
        case ast.Constant(str(piece)):
            return piece
        case ast.JoinedStr(pieces) | ast.TemplateStr(pieces):
            return "".join(map(_assemble, pieces))
        case ast.BinOp(left, ast.Add(), right):
            return _assemble(left) + _assemble(right)
        case ast.Call(
            ast.Attribute(ast.Constant(str(separator)), "join"),
            [ast.List(pieces) | ast.Tuple(pieces)],
        ):
            return separator.join(map(_assemble, pieces))
    return _GAP
