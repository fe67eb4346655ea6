"""Which elements of a table a statement changes, to notice a change that is reverted.

An element is a line of ``SHOW CREATE TABLE``: a column, a key, a constraint, the
table's options, or the first line, which stands for the table itself. It has a name
such as "shop_book.KEY by_title".
"""

import re
from collections.abc import Container, Iterable, Mapping
from typing import TypeAlias

from syzygy.steps.resume.fingerprints import make_digest
from syzygy.utils.sql.text import matches, unquote

# The digest of each element, by its name. It is "" for an element that doesn't exist.
Digests: TypeAlias = dict[str, str]

_NAMED_LINE = re.compile(r" +(?P<kind>(\w+ )?KEY |CONSTRAINT |)`(?P<name>[^`]+)`")
# These statements change only the elements that they name, and those on named columns.
_CHANGES_NAMED_ELEMENTS = (
    r"^(CREATE (\w+ )?INDEX|DROP INDEX|ALTER TABLE \S+ (ADD|ALTER|DROP|MODIFY))\b"
    r"(?!.*\b(RENAME|CONVERT)\b)"
)


def split_definition(table: str, definition: str) -> dict[str, str]:
    """Return the line of each element of a table, which is named as in SQL.

    A view, a temporary table and a table with a database in its name have no elements.
    """
    if "." in table or not definition.startswith("CREATE TABLE"):
        return {}
    lines = {f"{unquote(table)}.TABLE": "CREATE TABLE"}
    for line in _split_lines(definition):
        if element := _find_element(table, line):
            # A rename in another table rewrites what a foreign key refers to.
            lines[element], _, _ = line.partition(" REFERENCES ")
    return lines


def make_table_digest(table: str, definition: str, omitted: Container[str]) -> str:
    """Return a digest of the definition of a table, without some of its elements."""
    lines = _split_lines(definition)
    kept = [line for line in lines if _find_element(table, line) not in omitted]
    return make_digest(kept)


def _split_lines(definition: str) -> list[str]:
    # The quotes depend on the session's sql_mode.
    lines = definition.replace('"', "`").splitlines()
    return [line.removesuffix(",") for line in lines]


def _find_element(table: str, line: str) -> str | None:
    """Return the name of the column, key, constraint or options in a line."""
    if match := _NAMED_LINE.match(line):
        kind = match["kind"] or "COLUMN "
        return f"{unquote(table)}.{kind}{match['name']}"
    if line.startswith("  PRIMARY KEY"):
        return f"{unquote(table)}.PRIMARY KEY"
    if line.startswith(")"):
        return f"{unquote(table)}.OPTIONS"
    return None


def make_digests(lines: Mapping[str, str]) -> Digests:
    """Return the digests for a result of :func:`split_definition`."""
    return {element: make_digest(line) for element, line in lines.items()}


def get_table(element: str) -> str:
    """Return the table of an element, without quotes."""
    return element.partition(".")[0]


def select_tables(digests: Digests, tables: Iterable[str]) -> Digests:
    """Return the digests of the elements of these tables, which are named as in SQL."""
    names = {unquote(table) for table in tables}
    return {
        element: digest
        for element, digest in digests.items()
        if get_table(element) in names
    }


def find_changed(before: Digests, after: Digests) -> Digests:
    """Return the earlier digest of each element of a table that has changed."""
    elements = {**before, **after}
    if not before or not after:
        # The table was created or dropped.
        elements = {name: "" for name in elements if name == f"{get_table(name)}.TABLE"}
    # The server adds and drops the index of a foreign key as it needs to.
    implicit_indexes = {
        element.replace(".CONSTRAINT ", ".KEY ")
        for element in elements
        if ".CONSTRAINT " in element
    }
    return {
        element: before.get(element, "")
        for element in elements
        if before.get(element) != after.get(element) and element not in implicit_indexes
    }


def select_unaffected(
    originals: Digests, sql: str, lines: Mapping[str, str]
) -> Digests:
    """Return the original digests that a statement certainly doesn't restore.

    ``lines`` has the elements of the statement's table, from before the statement.
    """
    own_tables = {get_table(element) for element in lines}
    digests = make_digests(lines)
    changes_named_elements = matches(sql, _CHANGES_NAMED_ELEMENTS, "mysql")

    def may_restore(element: str, original: str) -> bool:
        table = get_table(element)
        if table in own_tables and digests.get(element, "") == original:
            # It is already reverted, so its original is kept for the refusal.
            return False
        if not lines or not changes_named_elements:
            return _has_name(sql, table)
        if element not in lines:
            # The server may choose the name of a new key or constraint.
            return table in own_tables
        names = re.findall(r"`[^`]+`|\bPRIMARY\b", lines[element])
        return any(_has_name(sql, unquote(name)) for name in names)

    return {
        element: original
        for element, original in originals.items()
        if not may_restore(element, original)
    }


def _has_name(sql: str, name: str) -> bool:
    whole_word = rf"(?<!\w){re.escape(name)}(?!\w)"
    return bool(re.search(whole_word, sql, re.IGNORECASE))
