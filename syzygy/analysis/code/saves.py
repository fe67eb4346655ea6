"""Find the calls that write back rows which the code has loaded without a lock."""

import ast
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from types import FunctionType
from typing import NamedTuple

from syzygy.analysis.code.querysets import Code, Kind
from syzygy.analysis.code.row_effects import RowEffects
from syzygy.analysis.states import ModelKey

# The manager and queryset methods that return existing rows.
_LOADS = {
    "all",
    "annotate",
    "defer",
    "distinct",
    "exclude",
    "filter",
    "for_each_batch",
    "get_queryset",
    "only",
    "order_by",
    "in_bulk",
    "iterator",
    "prefetch_related",
    "raw",
    "select_related",
    "using",
    "earliest",
    "first",
    "get",
    "last",
    "latest",
    "get_or_create",
    "update_or_create",
}


class Save(NamedTuple):
    """A call of ``save()`` or ``bulk_update()`` on rows that aren't locked."""

    # The lowercase names of the fields that it writes, with "" for a computed name.
    # This is empty if it writes the whole row.
    fields: set[str]
    is_in_new_table: bool


def find_unlocked_saves(
    effects: RowEffects, models: Collection[ModelKey]
) -> Iterator[Save]:
    """Yield the calls that may overwrite what a client writes after a row is loaded."""
    code, names = effects.code, effects.text.names
    if names.isdisjoint({"bulk_update", "save"}):
        return
    locked = {*_find_calls_on_batches(effects), *_find_calls_under_locks(code, models)}
    # A seed's own rows are those that it creates, unless an earlier run already has.
    own_rows = {Kind.NEW_ROW}
    if not effects.may_change_or_copy:
        own_rows.add(Kind.SEEDED_ROW)
    for node in code.nodes:
        match node:
            case ast.Call(ast.Attribute(rows, "bulk_update" | "save")):
                if node in locked or code.get_kinds(rows) <= own_rows:
                    continue
                fields = set(find_saved_fields(node))
                loads = {*_LOADS, "values", "values_list"} if fields else _LOADS
                if (fields or _saves_every_field(node)) and names & loads:
                    yield Save(fields, effects.is_in_new_table(rows))


def _saves_every_field(call: ast.Call) -> bool:
    match call:
        case ast.Call(ast.Attribute(attr="save"), [], keywords):
            names = {keyword.arg for keyword in keywords}
            return names.isdisjoint({"force_insert", "update_fields"})
    return False


def find_saved_fields(call: ast.Call) -> Iterator[str]:
    """Yield the name of each field that a call writes, or "" if it's computed."""
    named = [
        keyword.value
        for keyword in call.keywords
        if keyword.arg in {"fields", "update_fields"}
    ]
    is_bulk = ast.unparse(call.func).endswith("bulk_update")
    for fields in [*call.args[1:2], *named] if is_bulk else named:
        for field in getattr(fields, "elts", [fields]):
            yield str(field.value).lower() if isinstance(field, ast.Constant) else ""


def _find_calls_under_locks(
    code: Code, models: Collection[ModelKey]
) -> Iterator[ast.Call]:
    """Yield the calls on rows that ``select_for_update()`` may have locked.

    A lock on a counter doesn't protect a row that's loaded from another model. Rows of
    unknown origin count as locked if any model that their function gets is.
    """
    locked: set[ModelKey | None] = set()
    used: dict[FunctionType, set[ModelKey | None]] = defaultdict(set)
    for node in code.nodes:
        match node:
            case ast.Attribute(rows, "select_for_update"):
                owners = code.get_models(rows)
                if None in owners:  # An imported model is only known by its name.
                    name, _, _ = ast.unparse(rows).lower().partition(".objects")
                    owners = {model for model in models if model[1] == name} or owners
                locked |= owners
                used[code.get_function(node)] |= owners
            case ast.Call(ast.Attribute(attr="get_model")):
                used[code.get_function(node)] |= code.get_models(node)
    for node in code.nodes if locked else ():
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            candidates = code.get_models(node.func.value)
            if None in candidates or code.get_kinds(node.func.value) != {Kind.ROW}:
                candidates = used[code.get_function(node)] or {None}
            if None in locked | candidates or candidates & locked:
                yield node


def _find_calls_on_batches(effects: RowEffects) -> Iterator[ast.Call]:
    """Yield the method calls on rows that ``for_each_batch()`` has locked."""
    if not effects.text.has_batch_loop:
        return
    nodes = effects.code.nodes
    callbacks: set[str] = set()
    called_directly = set()
    for node in nodes:
        match node:
            case ast.Call(
                ast.Name("for_each_batch") | ast.Attribute(attr="for_each_batch"),
                arguments,
                keywords,
            ):
                named = [kwarg.value for kwarg in keywords if kwarg.arg == "function"]
                callbacks.update(map(ast.unparse, [*arguments[1:], *named]))
            case ast.Call(ast.Name(name)):
                called_directly.add(name)
    for node in nodes:
        match node:
            case ast.FunctionDef(name, ast.arguments(args=[batch, *_])):
                if name in callbacks - called_directly:
                    yield from _find_calls_on(batch.arg, node)


def _find_calls_on(name: str, scope: ast.FunctionDef | ast.For) -> Iterator[ast.Call]:
    """Yield the calls like ``name.f()`` and ``x.f(name)`` in a function or a loop.

    Follow the rows in ``name`` into loops and other variables, as long as nothing else
    is assigned to those variables.
    """
    nodes = [node for statement in scope.body for node in ast.walk(statement)]
    assignments = Counter(
        node.id
        for node in nodes
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    )
    if name in assignments:
        return
    variables = {name}
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(copy)], rows) if _is_among(rows, variables):
                if assignments[copy] == 1:
                    variables.add(copy)
            case ast.For(ast.Name(row), rows) if _is_among(rows, variables):
                yield from _find_calls_on(row, node)
            case ast.Call(ast.Attribute(owner), arguments):
                if any(_is_among(rows, variables) for rows in [owner, *arguments[:1]]):
                    yield node


def _is_among(rows: ast.expr, variables: set[str]) -> bool:
    """Return whether an expression only has rows that one of the variables holds."""
    match rows:
        case ast.Name(name):
            return name in variables
        case ast.Call(ast.Name("list"), [source]):
            return _is_among(source, variables)
        case ast.Call(ast.Attribute(source, method)) if method in _LOADS:
            return _is_among(source, variables)
    return False
