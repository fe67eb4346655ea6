"""Read the helpers that code only imports when it runs: lazily, or inside a function.

Their modules mustn't be imported early, because they may rely on the migrations that
run first. So a module that isn't loaded yet is compiled, but never executed.
"""

import ast
import sys
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from inspect import CO_NEWLOCALS
from types import CellType, CodeType, FunctionType, LazyImportType, ModuleType
from typing import Any

from syzygy.analysis.code.code_text import (
    CodeReader,
    find_called_names,
    get_lazy_path,
    get_names,
    is_class,
    is_own,
)
from syzygy.analysis.function_source import read_nodes
from syzygy.analysis.migration_files import read_file

Namespace = dict[str, Any]
# The key under which a namespace lists the modules that it imports everything from.
_STAR = "*"


@dataclass(frozen=True)
class _Import:
    """Stands for a name that a module would import if it were executed."""

    path: str


class ImportFollower:
    """Give a reader what its functions import from the project or ``package``."""

    def __init__(self, reader: CodeReader, package: str) -> None:
        # The dotted paths of everything else that they import.
        self.foreign_paths: set[str] = set()
        self._reader = reader
        self._package = package
        # The reader recognizes a function by its identity, so only make each one once.
        self._get_namespace = cache(_get_namespace)
        self._followed: set[FunctionType] = set()

    def follow(self) -> None:
        """Read what the functions import, and whatever that imports in turn."""
        # The list grows during the loop, as the reader comes across more functions.
        for function in self._reader.text.functions:
            is_new = function not in self._followed
            if is_new and is_own(function.__module__, self._package):
                self._followed.add(function)
                for value in self._find_imported(function):
                    self._reader.read(value)

    def _find_imported(self, function: FunctionType) -> Iterator[object]:
        nodes, names = read_nodes(function), sorted(get_names([function]))
        uncalled = set(_find_uncalled(nodes)) - find_called_names([function])
        pending = [path for _, path in _read_imports(nodes, function.__globals__)]
        for name in names:
            if path := _get_path(function.__globals__.get(name)):
                # "lazy import a.b" binds "a", and hides an earlier "lazy import a.c".
                pending += [path, name] if path.startswith(f"{name}.") else [path]
        visited: set[str] = set()
        while pending:
            path = pending.pop()
            if path in visited:
                continue
            visited.add(path)
            if not is_own(path, self._package):
                self.foreign_paths.add(path)
                continue
            module, _, name = path.rpartition(".")
            namespace = self._get_namespace(module)
            value = namespace.get(name)
            if name not in namespace:
                pending += [f"{source}.{name}" for source in namespace.get(_STAR, ())]
            elif origin := _get_path(value):
                pending.append(origin)
            elif name not in uncalled or not callable(value) or is_class(value):
                yield value
            if self._get_namespace(path):  # Any name may be this module's attribute.
                pending += [f"{path}.{attribute}" for attribute in names]


def _find_uncalled(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the names in uses like ``task.delay()`` and ``disconnect(receiver)``."""
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name(name) | ast.Attribute(attr=name)):
                yield name
            case ast.Call(ast.Attribute(attr="connect" | "disconnect")):
                arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
                yield from (ast.unparse(item).split(".")[-1] for item in arguments)


def _read_imports(
    nodes: Iterable[ast.AST], namespace: Namespace
) -> Iterator[tuple[str, str]]:
    """Yield each name that an import statement binds, and its absolute dotted path."""
    for node in nodes:
        match node:
            case ast.Import(aliases):
                for alias in aliases:
                    # Without "as", "import shop.cleanup" only binds "shop".
                    path = alias.name if alias.asname else alias.name.split(".")[0]
                    yield alias.asname or path, path
            case ast.ImportFrom(module, aliases, level):
                relative = "." * level + (module or "")
                # The statement will raise the same error if it's ever executed.
                with suppress(ImportError):
                    source = resolve_name(relative, namespace.get("__package__"))
                    for alias in aliases:
                        yield alias.asname or alias.name, f"{source}.{alias.name}"


def _get_path(value: Any) -> str:
    """Return the dotted path of a module or a pending import, and otherwise ``""``."""
    # Use type(), because isinstance() would evaluate a lazy object.
    kind = type(value)
    if kind is LazyImportType:
        return get_lazy_path(value)
    if kind is ModuleType:
        return str(value.__name__)
    return value.path if kind is _Import else ""


def _get_namespace(module: str) -> Namespace:
    """Return a module's global variables, which are empty if it isn't a module."""
    # A module can replace itself with any kind of object.
    if module in sys.modules:
        return getattr(sys.modules[module], "__dict__", {})
    spec = _find_spec(module)
    if spec is None:
        return {}
    is_package = spec.submodule_search_locations is not None
    package = module if is_package else module.rpartition(".")[0]
    namespace = {"__name__": module, "__package__": package, "__loader__": spec.loader}
    if spec.origin and spec.origin.endswith(".py"):
        # Importing the module will report any problems with its source.
        with suppress(SyntaxError), warnings.catch_warnings(action="ignore"):
            source = read_file(spec.origin, spec.loader)
            namespace |= _outline(source, spec.origin, namespace)
    return namespace


def _find_spec(module: str) -> ModuleSpec | None:
    """Find a module like ``find_spec()``, but without importing its parent packages."""
    parent, _, name = module.rpartition(".")
    if module in sys.modules:
        return getattr(sys.modules[module], "__spec__", None)
    if not parent:
        return find_spec(name) if name else None
    package = _find_spec(parent)
    folders = package and package.submodule_search_locations
    return PathFinder.find_spec(name, list(folders)) if folders else None


# Cached because many migrations may import the same module. The source text is the key,
# so entries can't go stale.
@lru_cache(maxsize=256)
def _compile(
    source: bytes, filename: str
) -> tuple[ast.Module, list[ast.stmt], CodeType]:
    """Return a module's syntax tree, its import statements, and its code."""
    tree = ast.parse(source)
    imports: list[ast.stmt] = [
        node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)
    ]
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            # Python would nest a generic definition in its type parameters' scope.
            node.type_params = []
    return tree, imports, compile(tree, filename, "exec")


def _outline(source: bytes, filename: str, namespace: Namespace) -> Namespace:
    """Return what a module defines, as far as that's known without executing it."""
    tree, statements, code = _compile(source, filename)
    imports = list(_read_imports(statements, namespace))
    values: Namespace = {name: _Import(path) for name, path in imports}
    values[_STAR] = [path.removesuffix(".*") for name, path in imports if name == _STAR]
    for node in tree.body:
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                ast.Name(name), _, ast.expr() as value
            ):
                values[name] = _stand_in(value, namespace)
    values |= _define(code, namespace)
    for node in tree.body:
        if isinstance(node, ast.ClassDef):  # The class leads to its bases' methods too.
            bases = [_stand_in(base, namespace) for base in node.bases]
            values[node.name] = [values.get(node.name), *bases]
    return values


def _stand_in(value: ast.expr, namespace: Namespace) -> object:
    """Return a literal, something that leads to the names in an alias, or ``None``."""
    match value:
        case (
            ast.Name()
            | ast.Attribute()
            | ast.Call(ast.Name("partial") | ast.Attribute(attr="partial"))
        ):
            code = compile(f"lambda: {ast.unparse(value)}", "<alias>", "eval")
            return _define(code, namespace)["<lambda>"]
        case ast.Call(ast.Name(name) | ast.Attribute(attr=name)) if name[0].isupper():
            return [_stand_in(value.func, namespace)]  # An instance has its methods.
    with suppress(ValueError, TypeError):
        return ast.literal_eval(value)
    return None


def _define(block: CodeType, namespace: Namespace) -> Namespace:
    """Return the functions and classes in compiled code, without their decorators."""
    values: Namespace = {}
    for code in block.co_consts:
        if not isinstance(code, CodeType):
            continue
        if code.co_flags & CO_NEWLOCALS:
            closure = tuple(CellType() for _ in code.co_freevars)
            values[code.co_name] = FunctionType(code, namespace, closure=closure)
        else:  # It's the body of a class.
            body = {"__module__": namespace["__name__"], **_define(code, namespace)}
            values[code.co_name] = type(code.co_name, (), body)
    return values
