"""Locate operations and ``syzygy: ignore`` comments in a migration's source."""

import ast
import io
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass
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
    lines = read_lines(migration.__module__)
    tree = ast.parse(read_source(migration.__module__))
    other_spans = _find_operation_spans(tree, len(migration.operations))
    line = _find_class_line(tree)
    if position is not None and other_spans:
        line = other_spans.pop(position).line

    # A comment anywhere in the file applies, unless it belongs to another operation.
    applicable_lines = []
    for number, text in enumerate(lines, start=1):
        is_in_other_operation = any(number in span.all_lines for span in other_spans)
        if number == line or not is_in_other_operation:
            applicable_lines.append(text)
    by_settings = conf.get_ignored_codes(migration.app_label, migration.name)
    return line, find_ignored_codes(applicable_lines) | by_settings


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
    source = io.BytesIO(read_source(module_name))
    return io.TextIOWrapper(source, "utf-8-sig", "backslashreplace").readlines()


def read_source(module_name: str) -> bytes:
    """Return an imported module's source, or ``b""`` if there's only bytecode."""
    loader = getattr(sys.modules.get(module_name), "__loader__", None)
    return read_file(get_path(module_name), loader)


def read_file(path: str, loader: object) -> bytes:
    """Return a source file that ``loader`` imported, or ``b""`` if it's unavailable.

    ``linecache`` and ``inspect`` reject some files that Python imports, such as one
    with a comment that isn't UTF-8. ``ast.parse()`` accepts their bytes.
    """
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
