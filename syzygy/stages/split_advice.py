"""The advice on how to divide a migration into several files by hand."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from django.db.migrations import Migration


class SuggestedFile(NamedTuple):
    """The positions of the operations that go into one file, and advice on it."""

    positions: Sequence[int]
    advice: str


def describe_files(migration: Migration, files: Iterable[SuggestedFile]) -> str:
    """Return the advice to split a migration, with the operations of each file."""
    lines = ["Split the migration into these files, each depending on the one before:"]
    for number, file in enumerate(files, start=1):
        lines.append(f"  File {number}, {file.advice}:")
        for position in file.positions:
            description = migration.operations[position].describe()
            lines.append(f"    operation {position + 1}: {description}")
    return "\n".join(lines)
