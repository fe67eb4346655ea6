"""Compare rows and schemas. Each function describes a difference in one line."""

import re
from collections import defaultdict
from collections.abc import Mapping
from decimal import Decimal
from functools import cache

from tests.generative.enumeration.databases import Cell, Snapshot

Values = Mapping[Cell, str | None]

# No UUID of the module ``rows`` has the digits that mark version 4 or version 1.
RANDOM_UUID = re.compile(
    r"\b[0-9a-f]{8}-?[0-9a-f]{4}-?[14][0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}\b"
)
NUMBER = re.compile(r"-?\d+(\.\d+)?(e[+-]?\d+)?")
MIDNIGHT_AND_ZONE = re.compile(r"( 00:00:00(\.0+)?)?(\+00)?$")
# The columns whose values are no data of the application.
BOOKKEEPING = {"id", "n"}


def compare_schemas(expected: Snapshot, actual: Snapshot) -> list[str]:
    """Return the columns, indexes and so on that only one schema has."""
    lacks = sorted((expected.schema - actual.schema).elements())
    has = sorted((actual.schema - expected.schema).elements())
    return [f"lacks {line}" for line in lacks] + [f"has {line}" for line in has]


def compare_rows(expected: Snapshot, actual: Snapshot) -> dict[Cell, str]:
    """Return the values that differ. Two random UUIDs count as equal."""
    differences = {}
    for cell in sorted({*expected.values, *actual.values}):
        wanted, found = _describe(expected.values, cell), _describe(actual.values, cell)
        if wanted != found:
            differences[cell] = f"{cell} is {found}, not {wanted}"
    return differences


def _describe(values: Values, cell: Cell) -> str:
    value = values.get(cell, "missing")
    return "NULL" if value is None else RANDOM_UUID.sub("random", value)


def compare_sequences(expected: Snapshot, actual: Snapshot) -> list[str]:
    """Return the sequences that would give the next row another key."""
    return [
        f"{name} is at {actual.sequences[name]}, not {number}"
        for name, number in expected.sequences.items()
        if actual.sequences.get(name, number) != number
    ]


def select_kept(values: Values, snapshot: Snapshot) -> Values:
    """Return the values that their rows still have, in any column and of any type."""
    rows = defaultdict(set)
    for cell, value in snapshot.values.items():
        rows[cell.row, _get_place(cell)].add(_normalize(value))
    return {
        cell: value
        for cell, value in values.items()
        if _normalize(value) in rows[cell.row, _get_place(cell)]
    }


def _get_place(cell: Cell) -> str:
    # Otherwise the key 1 would pass for the value True.
    return cell.column if cell.column in BOOKKEEPING else "data"


def find_lost(values: Values, snapshot: Snapshot) -> list[str]:
    """Return the values that their rows no longer have. NULL is no value."""
    kept = select_kept(values, snapshot)
    return [
        f"{cell} was {value[:40]}, and is {_describe(snapshot.values, cell)[:40]}"
        for cell, value in values.items()
        if value is not None and cell not in kept
    ]


@cache
def _normalize(value: str | None) -> object:
    """Return a value in a form that doesn't depend on the type of its column."""
    if value is None:
        return None
    text = value.strip("'\"")
    text = {"true": "1", "false": "0"}.get(text, text)
    if NUMBER.fullmatch(text):
        return Decimal(text)
    return MIDNIGHT_AND_ZONE.sub("", text).replace("-", "").replace(" ", "")
