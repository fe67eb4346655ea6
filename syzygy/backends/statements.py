"""Statements that haven't run yet, and what they are going to do to their tables."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

# The name of a table, with its schema and quotes if it has any.
TABLE_NAME = r"""(?:(?:"[^"]+"|`[^`]+`|[\w$]+)\.)?(?:"[^"]+"|`[^`]+`|[\w$]+)"""
_TARGET = re.compile(
    r"(?:^\s*(?:VACUUM\s+FULL|CLUSTER|LOCK(?!\s+TABLE)|REINDEX\s+INDEX(?:\s+CONCURRENTLY)?)|"
    r"\b(?:TABLE|INTO|UPDATE(?!\s+ON\b)|DELETE\s+FROM|TRUNCATE(?:\s+TABLE)?|ON(?:\s+TABLE)?))\s+"
    rf"(?!COLUMN\b)(?:IF\s+(?:NOT\s+)?EXISTS\s+)?(?:ONLY\s+)?({TABLE_NAME})",
    re.IGNORECASE,
)
_QUOTED = re.compile(r"""'(?:[^']|'')*'|"[^"]*"|`[^`]*`""")


@dataclass(frozen=True)
class Statement:
    """A statement of a step. ``sql`` is its text, with the parameters in it.

    If Django has built it from a ``template``, ``parts`` has the SQL that fills the
    template. ``key`` is then the text without parameters, which is the same each time
    that Django builds it. ``is_prepared`` tells that earlier steps have read the rows
    for it, so that it takes no time.
    """

    sql: str
    key: str = ""
    template: str = ""
    parts: Mapping[str, Any] = field(default_factory=dict)
    is_prepared: bool = False

    def get(self, name: str) -> str:
        """Return the SQL of a part, such as "table", or "" if the statement has no such part."""
        return str(self.parts.get(name, ""))

    @property
    def table(self) -> str:
        """The table that the statement is about, as ``db_table`` has it. It may be ""."""
        if self.get("table") or self.get("old_table"):
            return unquote(self.get("table") or self.get("old_table"))
        return unquote(self.target)

    @property
    def target(self) -> str:
        """The name of the table as the text has it, with any quotes and schema. It may be ""."""
        match = _TARGET.search(self.sql)
        return match[1] if match else ""

    def matches(self, pattern: str) -> bool:
        """Return whether a regular expression is found outside of strings and quoted names."""
        keywords = " ".join(_QUOTED.sub("?", self.sql).split())
        return re.search(pattern, keywords, re.IGNORECASE | re.DOTALL) is not None


def unquote(name: str) -> str:
    """Return the name of a table or a column such that ``quote_name`` gives its SQL again."""
    for quote in '"`':
        if len(name) > 1 and name.startswith(quote) and name.endswith(quote):
            return name[1:-1]
    return name


class Blocks(IntEnum):
    """Which queries of other clients have to wait for a lock."""

    NOTHING = 0
    CHANGED_ROWS = 1  # Only writes to the rows that the statement changes.
    WRITES = 2
    READS_AND_WRITES = 3


class Lock(NamedTuple):
    """What a lock blocks, and the server's name for it. The stronger lock is the greater one."""

    blocks: Blocks
    name: str


class Work(IntEnum):
    """How much of a table a statement goes through."""

    NONE = 0  # It changes only the catalog, whatever the size of the table.
    SCAN = 1
    REWRITE = 2


@dataclass(frozen=True)
class Access:
    """What a statement does to a table.

    ``assumption`` says why ``work`` is only the worst case, and ``reason`` why the
    server has no way to do the work without blocking.
    """

    table: str
    lock: Lock
    work: Work = Work.NONE
    assumption: str = ""
    reason: str = ""


class TableSize(NamedTuple):
    """The size of a table with its partitions. ``rows`` is the server's estimate.

    ``total_bytes`` includes indexes, and is ``None`` if the server doesn't tell.
    """

    rows: int
    data_bytes: int
    total_bytes: int | None
