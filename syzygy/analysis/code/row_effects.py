"""Tell from a data migration's calls and SQL statements what it does to rows."""

import ast
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property

from django.db.migrations import RunPython, RunSQL

from syzygy.analysis.code.executed_sql import find_statements, runs_sql_from_file
from syzygy.analysis.code.querysets import (
    LOADED_ROWS,
    PLAIN,
    QUERYSETS,
    Code,
    Kind,
    Value,
)
from syzygy.analysis.code.reading import Reading
from syzygy.analysis.sources import find_sources
from syzygy.analysis.sql.text import ParsedStatement, is_fully_parsed, parse
from syzygy.analysis.sql.writes import Write, calls_function, find_writes
from syzygy.analysis.states import ModelKey

# The methods that change existing rows, and those that write rows in other ways.
_CHANGES = {"_raw_delete", "bulk_update", "delete", "update"}
_ADDS = re.compile(r"add|clear|(\w+_)?create|remove|save|set")
# The methods that read rows and return something other than a queryset or a row.
_READS = {
    "aggregate",
    "count",
    "dates",
    "datetimes",
    "in_bulk",
    "raw",
    "values",
    "values_list",
}
# Functions that read a row's fields without naming them as attributes.
_READ_FIELDS = {"copy", "deepcopy", "getattr", "model_to_dict", "str", "vars"}
_PRINTS = re.compile(r"print|(\w*log\w*)\.(debug|info|warning|error|exception)")
# Only migrations write to these tables, so what a seed reads from them stays true.
_STATIC_MODELS = {("auth", "permission"), ("contenttypes", "contenttype")}
_STATIC_TABLES = {"auth_permission", "django_content_type"}

# An assignment such as "price = price * 100".
_SCALES = r"(?:\bSET |, ?)([\w\"`]+) ?= ?\1 ?[-+*/]"
# A seed may look for its own row with NOT EXISTS.
_READING_SQL = r"^(?>.*?\bSELECT\b)((?!\bNOT EXISTS\b).)*\bFROM\b"
# It may also look up the key of a fixed row that it refers to.
_KEY_LOOKUP = r"(?<=[(,]) ?\( ?SELECT id FROM [^()]+ WHERE [^()]+\)"


class RowEffects:
    """What a ``RunSQL``, ``RunPython``, or custom operation may do to rows.

    ``new_models`` holds the models whose rows are all in tables that are being added.
    ``hides_calls`` says whether the code may call something that ``reading`` lacks.
    """

    def __init__(
        self, reading: Reading, new_models: set[ModelKey], *, hides_calls: bool
    ) -> None:
        self.reading = reading
        self.new_models = new_models
        self.text = reading.text
        self.code = Code(self.text.functions)
        self._hides_calls = hides_calls

    @cached_property
    def statements(self) -> list[ParsedStatement]:
        """The SQL statements that the operation may run."""
        if isinstance(self.reading.operation, RunSQL):
            return parse(self.reading.sql)
        return find_statements(self.text, self.code.nodes)

    @cached_property
    def sql_writes(self) -> set[Write]:
        """The ways in which its SQL may write rows."""
        return find_writes(self.statements)

    @property
    def is_hidden(self) -> bool:
        """Whether the operation runs other code or SQL, which may do anything."""
        if self._hides_calls or runs_sql_from_file(self.text):
            return True
        is_python = isinstance(self.reading.operation, RunPython)
        if is_python and "database_forwards" in self.text.names:
            return True  # It runs another operation.
        return any(map(calls_function, self.statements))

    @property
    def adds_rows(self) -> bool:
        """Whether the operation clearly inserts or saves rows."""
        methods = (node.attr for node in self._methods)
        return Write.INSERT in self.sql_writes or any(map(_ADDS.fullmatch, methods))

    @property
    def updates_rows(self) -> bool:
        """Whether the operation clearly updates rows."""
        methods = {node.attr for node in self._methods}
        has_call = methods & {"bulk_update", "save", "update"}
        return bool(has_call) or Write.UPDATE in self.sql_writes

    @property
    def may_rewrite_good_rows(self) -> bool:
        """Whether it updates rows without selecting any, or scales their values."""
        if not self.updates_rows:
            return False
        nodes = self.code.nodes
        if "where" not in self.text.words and not any(map(_selects_rows, nodes)):
            return True
        for node in nodes:
            if isinstance(node, ast.BinOp) and any(
                map(self._is_stored_value, [node.left, node.right])
            ):
                return True
        return any(
            re.search(_SCALES, item.sql, re.IGNORECASE) for item in self.statements
        )

    def _is_stored_value(self, node: ast.expr) -> bool:
        match node:
            case ast.Call(ast.Name("F") | ast.Attribute(attr="F")):
                return True
            case ast.Attribute(row):
                return Kind.ROW in self.code.get_kinds(row)
        return False

    @cached_property
    def may_change_or_copy(self) -> bool:
        """Whether it may change existing rows, or write what it reads from them.

        That's not so if it only inserts fixed rows, only reads, or only changes the
        schema.
        """
        if self.is_hidden or self.sql_writes - {Write.INSERT}:
            return True
        changed = [node.value for node in self._methods if node.attr in _CHANGES]
        for method in self._methods:
            match method:
                case ast.Attribute(ast.Attribute(row), "clear" | "remove"):
                    # These delete a row's links, as in book.tags.clear().
                    if Kind.ROW in self.code.get_kinds(row):
                        changed.append(row)
        if not all(map(self.is_in_new_table, changed)):
            return True
        if not (changed or self.adds_rows):
            # The methods of an imported model aren't read.
            return self.text.uses_model_class
        return self._reads_with_sql() or any(map(self._is_live, self._find_reads()))

    @property
    def emptied_models(self) -> set[ModelKey | None]:
        """The models that Python code empties. An unknown one is ``None``."""
        return {
            value.model
            for rows in _find_deleted(self.code)
            if self.code.get_kinds(rows) == {Kind.ALL_ROWS}
            for value in self.code.evaluate(rows)
        }

    def find_writing_calls(self) -> Iterator[ast.Call | None]:
        """Yield the calls of methods that write rows, or ``None`` for one passed on."""
        for method in self._methods:
            if method.attr in _CHANGES or _ADDS.fullmatch(method.attr):
                yield self._get_call(method)

    def is_in_new_table(self, node: ast.expr) -> bool:
        """Return whether an expression's rows belong to a model that's being added."""
        return all(item.model in self.new_models for item in self.code.evaluate(node))

    def _is_live(self, rows: Value) -> bool:
        return rows.model not in self.new_models and rows.model not in _STATIC_MODELS

    def has_sql(self, pattern: str) -> bool:
        """Return whether a regular expression matches any of the statements."""
        return any(statement.search(pattern) for statement in self.statements)

    def _reads_with_sql(self) -> bool:
        if not is_fully_parsed(self.reading.sql):
            return True
        for statement in self.statements:
            masked = re.sub(_KEY_LOOKUP, "NULL", statement.masked, flags=re.IGNORECASE)
            query = replace(statement, masked=masked)
            if query.search(_READING_SQL) and find_sources([query]) - _STATIC_TABLES:
                return True
        return self.has_sql(r"^INSERT\b.*\bTABLE\b")

    @cached_property
    def _methods(self) -> list[ast.Attribute]:
        """The attributes that the code uses, except those of dictionaries and so on."""
        attributes = [
            node
            for node in self.code.nodes
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load)
        ]
        return [node for node in attributes if not self._is_plain_method(node)]

    def _is_plain_method(self, method: ast.Attribute) -> bool:
        # Django's methods of these names don't take positional arguments, unlike
        # list.count(), cache.delete(), and dict.update().
        call = self._get_call(method)
        if method.attr in {"count", "delete", "update"} and call and call.args:
            return True
        return self.code.get_kinds(method.value) <= PLAIN

    def _get_call(self, function: ast.AST) -> ast.Call | None:
        call = self.code.parents.get(function)
        return call if isinstance(call, ast.Call) and call.func is function else None

    def _find_reads(self) -> Iterator[Value]:
        """Yield the rows whose contents may end up in what the code writes."""
        code = self.code
        printed = set(_find_printed(code))
        unused = printed | _find_tested(code)
        for method in self._methods:
            if method.attr in _READS and self._get_call(method):
                if method not in unused:
                    yield from code.evaluate(method.value)
            elif method not in printed and self._is_field(method):
                yield from self._select(method.value, LOADED_ROWS)
        for node in code.nodes:
            match node:
                case ast.AugAssign(ast.Attribute(row)):
                    yield from self._select(row, LOADED_ROWS)
                case ast.Call(ast.Name(name), [row, *_]) if name in _READ_FIELDS:
                    yield from self._select(row, LOADED_ROWS)
            if node not in unused and self._may_be_iterated(node):
                yield from self._select(node, QUERYSETS)

    def _select(self, node: ast.AST, kinds: set[Kind]) -> Iterator[Value]:
        return (value for value in self.code.evaluate(node) if value.kind in kinds)

    def _is_field(self, attribute: ast.Attribute) -> bool:
        """Return whether a row's attribute is a value, and not its key or a method."""
        if attribute.attr in {"id", "pk"} or self._get_call(attribute):
            return False
        # It may be a related manager, as in group.permissions.add().
        method = getattr(self.code.parents[attribute], "attr", "")
        return not (_ADDS.fullmatch(method) or method in {"all", "exists", "filter"})

    def _may_be_iterated(self, node: ast.AST) -> bool:
        """Return whether a value is used for more than its methods or an assignment."""
        match node:
            case ast.Call() | ast.Name(ctx=ast.Load()):
                parent = self.code.parents.get(node)
                is_owner = isinstance(parent, ast.Attribute)
                return not is_owner and node not in self.code.passed_on
        return False


def _selects_rows(node: ast.AST) -> bool:
    """Return whether a node filters rows by anything but their keys."""
    match node:
        case ast.Call(ast.Attribute(attr="exclude" | "filter"), arguments, keywords):
            return bool(arguments or {item.arg for item in keywords} - {"id", "pk"})
    return False


def _find_tested(code: Code) -> set[ast.AST]:
    """Return the nodes that only contribute to a condition.

    A seed often tests whether its rows already exist.
    """
    tests: list[ast.expr] = []
    for node in code.nodes:
        match node:
            case ast.If(test) | ast.IfExp(test):
                tests.append(test)
            case ast.comprehension(ifs=conditions):
                tests += conditions
    tested: set[ast.AST] = set()
    for nodes in (list(ast.walk(test)) for test in tests):
        if not any(isinstance(node, ast.NamedExpr) for node in nodes):
            tested.update(nodes)
    used = {
        node.id
        for node in code.nodes
        if isinstance(node, ast.Name)
        and isinstance(node.ctx, ast.Load)
        and node not in tested
    }
    for node in code.nodes:
        match node:
            case ast.Assign([ast.Name(name)], value) if name not in used:
                # An unused variable may still hold the result of a write.
                parts = list(ast.walk(value))
                methods = {getattr(part, "attr", "") for part in parts}
                if not (methods & _CHANGES or any(map(_ADDS.fullmatch, methods))):
                    tested.update(parts)
    return tested


def _find_printed(code: Code) -> Iterator[ast.AST]:
    """Yield the nodes that only contribute to a message."""
    for node in code.nodes:
        match node:
            case ast.Raise() | ast.Assert():
                yield from ast.walk(node)
            case ast.Call(ast.Name() | ast.Attribute(ast.Name()) as function):
                if _PRINTS.fullmatch(ast.unparse(function).lower()):
                    yield from ast.walk(node)


def _find_deleted(code: Code) -> Iterator[ast.expr]:
    """Yield each expression whose rows are deleted, at once or in a loop."""
    for node in code.nodes:
        match node:
            case ast.Call(ast.Attribute(rows, "delete" | "_raw_delete")):
                yield rows
            case ast.For(ast.Name(row), rows, body):
                # An earlier "continue" may skip some of the rows.
                nodes = [inner for statement in body for inner in ast.walk(statement)]
                may_skip = any(isinstance(inner, ast.Continue) for inner in nodes)
                if f"{row}.delete()" in map(ast.unparse, body) and not may_skip:
                    yield rows
