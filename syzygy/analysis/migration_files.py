"""Locate operations and ``syzygy: ignore`` comments in a migration's source."""

import ast
import io
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from zipimport import zipimporter

from django.db.migrations import Migration

from syzygy import conf

_IGNORE_COMMENT = re.compile(
    r"#\s*syzygy\s*:?\s*ignore\b\s*(?:[\[(]([^\])]*)[\])])?", re.IGNORECASE
)
# Stands for the code of an ignore comment that doesn't have one.
NO_CODE = ""


@dataclass(frozen=True)
class _Span:
    """The line numbers of an operation."""

    # The line on which the operation starts.
    line: int
    # All its lines, including the comments above it.
    all_lines: range


def is_ignored(code: str, migration: Migration, position: int) -> bool:
    """Return whether a code is ignored for an operation, by comment or by setting."""
    _, ignored_codes = read_place(migration, position)
    return code in ignored_codes


def is_ignored_anywhere(code: str, migration: Migration) -> bool:
    """Return whether a code is ignored for any of a migration's operations."""
    by_comments = find_ignored_codes(read_lines(migration.__module__))
    by_settings = conf.get_ignored_codes(migration.app_label, migration.name)
    return code in by_comments | by_settings


def read_place(migration: Migration, position: int | None) -> tuple[int, set[str]]:
    """Return an operation's line number and the codes that are ignored for it.

    Use the line of the ``Migration`` class if ``position`` is ``None`` or the operation
    can't be located.
    """
    source = read_source(migration.__module__)
    places = _read_places(source, len(migration.operations))
    line, by_comments = places.get(position, places[None])
    by_settings = conf.get_ignored_codes(migration.app_label, migration.name)
    return line, by_comments | by_settings


# Cached because a check may ask about each of a file's operations.
@lru_cache(maxsize=16)
def _read_places(source: bytes, count: int) -> dict[int | None, tuple[int, set[str]]]:
    """Map the operations' positions, and ``None``, to a line and its ignored codes."""
    tree, lines = ast.parse(source), _split_lines(source)
    spans = _find_operation_spans(tree, count)

    def find_codes(numbers: Iterable[int]) -> set[str]:
        return find_ignored_codes(lines[number - 1] for number in numbers)

    # A comment anywhere in the file applies, unless it belongs to another operation.
    numbers = set(range(1, len(lines) + 1))
    shared = find_codes(numbers.difference(*(span.all_lines for span in spans)))
    class_line = _find_class_line(tree)
    return {
        None: (class_line, shared),
        **{
            position: (span.line, shared | find_codes(span.all_lines))
            for position, span in enumerate(spans)
        },
    }


def find_ignored_codes(lines: Iterable[str]) -> set[str]:
    """Return the finding codes in ``# syzygy: ignore[CODE, ...]`` comments."""
    codes: set[str] = set()
    for line in lines:
        for code_list in _IGNORE_COMMENT.findall(line):
            words = re.findall(r"[\w-]+", code_list.lower().replace("_", "-"))
            codes.update(words or [NO_CODE])
    return codes


def read_lines(module_name: str) -> list[str]:
    """Return an imported module's source lines, or ``[]`` if there's only bytecode.

    Bytes that aren't UTF-8 are escaped, so parse :func:`read_source` instead.
    """
    return _split_lines(read_source(module_name))


def _split_lines(source: bytes) -> list[str]:
    stream = io.TextIOWrapper(io.BytesIO(source), "utf-8-sig", "backslashreplace")
    return stream.readlines()


def read_source(module_name: str) -> bytes:
    """Return an imported module's source, or ``b""`` if there's only bytecode."""
    loader = getattr(sys.modules.get(module_name), "__loader__", None)
    return read_file(get_path(module_name), loader)


def read_file(path: str, loader: object) -> bytes:
    """Return a source file that ``loader`` imported, or ``b""`` if it's unavailable."""
    if path.endswith(".pyc"):
        return b""
    try:
        if isinstance(loader, zipimporter):
            return loader.get_data(path)
        return Path(path).read_bytes()
    except OSError:
        return b""


def get_path(module_name: str) -> str:
    """Return the absolute path of an imported module."""
    module = sys.modules.get(module_name)
    return getattr(module, "__file__", None) or "unknown"


def _find_class_line(tree: ast.Module) -> int:
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef) and node.name == "Migration":
            return node.lineno
    return 1


def _find_operation_spans(tree: ast.Module, operation_count: int) -> list[_Span]:
    """Return the span of each operation.

    Return an empty list if the source can't be matched up with the operations, for
    example because the list is computed or contains ``*more_operations``.
    """
    for node in ast.walk(tree):
        match node:
            case (
                ast.Assign(
                    targets=[ast.Name("operations")],
                    value=ast.List(elements) | ast.Tuple(elements),
                )
                | ast.AnnAssign(
                    target=ast.Name("operations"),
                    value=ast.List(elements) | ast.Tuple(elements),
                )
            ):
                if len(elements) == operation_count:
                    return _get_spans(elements, node.lineno)
    return []


def _get_spans(elements: list[ast.expr], list_line: int) -> list[_Span]:
    spans = []
    previous_end = list_line
    for element in elements:
        start = min(previous_end + 1, element.lineno)
        end = element.end_lineno or element.lineno
        all_lines = range(start, end + 1)
        spans.append(_Span(element.lineno, all_lines))
        previous_end = end
    return spans
