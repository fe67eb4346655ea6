"""Search the project's source files for upserts into a model's table.

An upsert inserts a row unless a unique constraint says that it's already there. Without
the constraint, it stores a duplicate or fails.
"""

import ast
import re
import warnings
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from django.apps import apps

from syzygy import third_party
from syzygy.analysis.code.code_text import is_library

# Files and folders whose code doesn't run in a release, or isn't the project's.
_SKIPPED = re.compile(
    r"migrations|tests?|node_modules|site-packages|\..*"
    r"|(conftest|tests?|tests?_.*|.*_tests?)\.py"
)
_WORDS = b"conflict", b"duplicate", b"ignore into", b"replace into"
_OPTIONS = {"ignore_conflicts", "update_conflicts"}
# What a manager belongs to, as in Tag.objects or Book.tags.through.objects.
_OWNER = re.compile(r"\b(?:[A-Z]\w*|through)(?=\.)")


def find_upsert(
    app_label: str, names: Collection[str], table: str, keys: Collection[set[str]] = ()
) -> Path | None:
    """Return a file that may upsert into a table, if there is one.

    ``names`` has the class names of the table's model and its proxies. The search
    covers the project's own code and the model's app. It skips any call whose
    ``unique_fields`` are one of the ``keys``.
    """
    model_name = rf"\b({'|'.join(names)})(Manager|QuerySet)?\b"
    for path, content in _read_candidates(_find_places(app_label)).items():
        # The patterns only need identifiers, so the exact encoding doesn't matter.
        text = content.decode(errors="replace")
        if _has_sql_upsert(text, names, table):
            return path
        may_upsert = "_conflicts" in text and re.search(model_name, text)
        if may_upsert and _has_orm_upsert(content, names, keys):
            return path
    return None


def _find_places(app_label: str) -> frozenset[Path]:
    """Return the folders and files to search."""
    places = set()
    roots = set()
    for app in apps.get_app_configs():
        is_other = app.label != app_label and third_party.is_third_party(app.label)
        if is_other or is_library(app.name):
            continue
        package = Path(app.path, *[".."] * app.name.count(".")).resolve()
        places.add(Path(app.path) if _SKIPPED.fullmatch(package.name) else package)
        if not third_party.is_installed(app.label):
            roots.add(package.parent)
    # Modules and packages that aren't apps, such as tasks.py or services/.
    for root in roots:
        packages = [path.parent for path in root.glob("*/__init__.py")]
        for path in [*packages, *root.glob("*.py")]:
            if not (_SKIPPED.fullmatch(path.name) or is_library(path.name)):
                places.add(path)
    return frozenset(places)


# A command may ask about many constraints, or about one for each of many tenants.
@cache
def _read_candidates(places: frozenset[Path]) -> dict[Path, bytes]:
    """Return the content of each source file that has a word for an upsert."""
    candidates = {}
    for path in sorted(path for place in places for path in _list_sources(place)):
        with suppress(OSError):
            content = path.read_bytes()
            lowercase = content.lower()
            if any(word in lowercase for word in _WORDS):
                candidates[path] = content
    return candidates


def _list_sources(place: Path) -> Iterator[Path]:
    if place.is_file():
        yield place
    for folder, folders, files in place.walk():
        folders[:] = [name for name in folders if not _SKIPPED.fullmatch(name)]
        for name in files:
            if name.endswith((".py", ".sql")) and not _SKIPPED.fullmatch(name):
                yield folder / name


def _has_sql_upsert(text: str, names: Collection[str], table: str) -> bool:
    if table.lower() not in text.lower() and "._meta.db_table" not in text:
        return False  # The patterns are slow, so rule out most files first.
    target = rf"(\w+\W*\.\W*)?{re.escape(table)}\b"
    if re.search(rf"\b({'|'.join(names)})\._meta\.db_table\b", text):
        target += "|[{%+]"  # The table's name may be formatted into the statement.
    into = rf"INTO\W+?({target})"
    clause = r"((?!\bINSERT\b).){0,2000}?\bON\s+(CONFLICT|DUPLICATE)\b"
    pattern = rf"\b(IGNORE|REPLACE) {into}|\b{into}{clause}"
    return bool(re.search(pattern, text, re.DOTALL | re.IGNORECASE))


def _has_orm_upsert(
    content: bytes, names: Collection[str], keys: Collection[set[str]]
) -> bool:
    aliases, upserts = _parse(content)
    names = {*names, *(item.asname or "" for item in aliases if item.name in names)}
    return any(
        _may_write(call, names) and not _uses_key(call, keys) for call in upserts
    )


@cache
def _parse(content: bytes) -> tuple[list[ast.alias], list[ast.Call]]:
    """Return the names that a file imports, and its calls that upsert."""
    try:
        # Given bytes, the parser honors a byte order mark and a coding line.
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(content)))
    except SyntaxError, ValueError:
        return [], []  # No release can import the file.
    aliases = [node for node in nodes if isinstance(node, ast.alias)]
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    return aliases, list(filter(_is_upsert, calls))


def _is_upsert(call: ast.Call) -> bool:
    options = [keyword.value for keyword in call.keywords if keyword.arg in _OPTIONS]
    return any(ast.unparse(value) != "False" for value in options)


def _uses_key(call: ast.Call, keys: Collection[set[str]]) -> bool:
    """Return whether an upsert only relies on one of these sets of unique fields."""
    options = {keyword.arg: keyword.value for keyword in call.keywords}
    if "ignore_conflicts" in options:
        return False  # That applies to every constraint.
    items = getattr(options.get("unique_fields"), "elts", [])
    if not all(isinstance(item, ast.Constant) for item in items):
        return False
    # A foreign key can be named with or without its suffix.
    fields = {str(item.value).removesuffix("_id") for item in items}
    return any(fields == {name.removesuffix("_id") for name in key} for key in keys)


def _may_write(call: ast.Call, names: Collection[str]) -> bool:
    """Return whether a call may write a model's rows, rather than another model's."""
    owners = _OWNER.findall(ast.unparse(call.func))
    if not owners or owners[-1] in names:
        return True
    calls = [node for node in ast.walk(call) if isinstance(node, ast.Call)]
    return any(ast.unparse(inner.func) in names for inner in calls)
