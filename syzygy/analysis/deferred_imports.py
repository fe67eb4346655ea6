"""Read the helpers that code only imports when it runs: lazily, or inside a function.

Their modules mustn't be imported early, because they may rely on the migrations that
run first. So a module that isn't loaded yet is compiled, but never executed.
"""

import ast
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from inspect import CO_NEWLOCALS
from types import CellType, CodeType, FunctionType, LazyImportType, ModuleType
from typing import Any

from syzygy.analysis.code_text import CodeReader, get_lazy_path, get_names, read_nodes
from syzygy.analysis.migration_files import read_file

Namespace = dict[str, Any]


@dataclass(frozen=True)
class _Import:
    """Stands for a name that a module would import if it were executed."""

    path: str


def read_imported(reader: CodeReader, is_wanted: Callable[[str], bool]) -> set[str]:
    """Have a reader also read what its functions import, and what that imports in turn.

    Only follow the dotted paths that ``is_wanted`` accepts, but return all of them.
    """
    get_namespace = cache(_get_namespace)
    paths: set[str] = set()
    # The list grows during the loop, as the reader comes across more functions.
    for function in reader.text.functions:
        names = sorted(get_names([function]))
        pending = list(_find_imports(function, names))
        visited: set[str] = set()
        while pending:
            path = pending.pop()
            paths.add(path)
            if path in visited or not is_wanted(path):
                continue
            visited.add(path)
            module, _, name = path.rpartition(".")
            value = get_namespace(module).get(name)
            if origin := _get_path(value):
                pending.append(origin)
            else:
                reader.read(value)
            if get_namespace(path):  # It's a module, so any name may be its attribute.
                pending += [f"{path}.{attribute}" for attribute in names]
    return paths


def _find_imports(function: FunctionType, names: Iterable[str]) -> Iterator[str]:
    """Yield the dotted paths of a function's imports, and of the modules it uses."""
    namespace = function.__globals__
    yield from (path for _, path in _read_imports(read_nodes(function), namespace))
    yield from filter(None, (_get_path(namespace.get(name)) for name in names))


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
    if loaded := sys.modules.get(module):
        return vars(loaded)
    spec = _find_spec(module)
    if spec is None:
        return {}
    is_package = spec.submodule_search_locations is not None
    package = module if is_package else module.rpartition(".")[0]
    namespace = {"__name__": module, "__package__": package, "__loader__": spec.loader}
    if spec.origin and spec.origin.endswith(".py"):
        # Importing the module will report any problems with its source.
        with suppress(SyntaxError), warnings.catch_warnings(action="ignore"):
            tree = ast.parse(read_file(spec.origin, spec.loader))
            namespace |= _outline(tree, spec.origin, namespace)
    return namespace


def _find_spec(module: str) -> ModuleSpec | None:
    """Find a module like ``find_spec()``, but without importing its parent packages."""
    parent, _, name = module.rpartition(".")
    if loaded := sys.modules.get(module):
        return loaded.__spec__
    if not parent:
        return find_spec(name) if name else None
    package = _find_spec(parent)
    folders = package and package.submodule_search_locations
    return PathFinder.find_spec(name, list(folders)) if folders else None


def _outline(tree: ast.Module, filename: str, namespace: Namespace) -> Namespace:
    """Return a module's imports, literal constants, functions, and classes."""
    imports = _read_imports(ast.walk(tree), namespace)
    values: Namespace = {name: _Import(path) for name, path in imports}
    for node in tree.body:
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                ast.Name(name), _, ast.expr() as value
            ):
                with suppress(ValueError, TypeError):  # It isn't a literal.
                    values[name] = ast.literal_eval(value)
    return values | _define(compile(tree, filename, "exec"), namespace)


def _define(scope: CodeType, namespace: Namespace) -> Namespace:
    """Return the functions and classes in a module or class, without any decorators."""
    definitions: Namespace = {}
    for code in scope.co_consts:
        if not isinstance(code, CodeType):
            continue
        name = code.co_name
        if code.co_flags & CO_NEWLOCALS:
            closure = tuple(CellType() for _ in code.co_freevars)
            definitions[name] = FunctionType(code, namespace, closure=closure)
        else:
            methods = _define(code, namespace)
            module = {"__module__": namespace["__name__"]}
            definitions[name] = type(name, (), methods | module)
    return definitions
