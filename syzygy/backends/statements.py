"""Statements that haven't run yet, and what they are going to do to their tables."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

_IDENTIFIER = r"""(?:"[^"]+"|`[^`]+`|[\w$]+)"""
# The name of a table, with its schema and quotes if it has any.
TABLE_NAME = rf"(?:{_IDENTIFIER}\.)?{_IDENTIFIER}"
# The first name that follows a keyword which introduces a table.
_TARGET = re.compile(
    rf"""
    (?:
        # These keywords count only at the start of the statement.
        ^\s*(?:
            VACUUM\s+FULL
            | CLUSTER
            | LOCK(?!\s+TABLE)
            | REINDEX\s+INDEX(?:\s+CONCURRENTLY)?
        )
        | \b(?:
            TABLE
            | INTO
            | UPDATE(?!\s+ON\b)
            | DELETE\s+FROM
            | TRUNCATE(?:\s+TABLE)?
            | ON(?:\s+TABLE)?
        )
    )
    \s+(?!COLUMN\b)
    (?:IF\s+(?:NOT\s+)?EXISTS\s+)?
    (?:ONLY\s+)?
    (?P<table>{TABLE_NAME})
    """,
    re.IGNORECASE | re.VERBOSE,
)
# A string or a quoted name.
_QUOTED = re.compile(r"""'(?:[^']|'')*'|"[^"]*"|`[^`]*`""")


class QuotedColumn(NamedTuple):
    """A table and one of its columns, with the quotes that they have in SQL."""

    table: str
    column: str


@dataclass(frozen=True)
class Statement:
    """A statement of a step."""

    # The text of the statement, with the parameters in it.
    sql: str
    # The text without parameters, which is the same each time that Django builds it.
    key: str = ""
    # Django's template for the statement, if it has one, and the SQL that fills each
    # placeholder of the template.
    template: str = ""
    parts: Mapping[str, str] = field(default_factory=dict)
    # Whether earlier steps have read the rows, so that the statement takes no time.
    is_prepared: bool = False

    def get_part(self, name: str) -> str:
        """Return the SQL of a part, such as "table", or "" if there is no such part."""
        return str(self.parts.get(name, ""))

    @property
    def quoted_table(self) -> str:
        """The template's part "table", or "" if it has none."""
        return self.get_part("table")

    @property
    def quoted_column(self) -> str:
        """The template's part "column", or "" if it has none."""
        return self.get_part("column")

    @property
    def column_key(self) -> QuotedColumn:
        """The template's parts "table" and "column"."""
        return QuotedColumn(self.quoted_table, self.quoted_column)

    @property
    def table(self) -> str:
        """The statement's table in the form of ``db_table``, or "" if it is unknown."""
        quoted_name = (
            self.get_part("table") or self.get_part("old_table") or self.target
        )
        return unquote(quoted_name)

    @property
    def target(self) -> str:
        """The table as written in the SQL, with any quotes and schema, or ""."""
        match = _TARGET.search(self.sql)
        if match is None:
            return ""
        return match["table"]

    def matches(self, pattern: str) -> bool:
        """Return whether a regular expression is found in the statement.

        Each string and each quoted name is first replaced by "?", and each run of
        whitespace by one space. Case is ignored.
        """
        masked = _QUOTED.sub("?", self.sql)
        normalized = " ".join(masked.split())
        match = re.search(pattern, normalized, re.IGNORECASE | re.DOTALL)
        return match is not None


def unquote(name: str) -> str:
    """Remove the outer quotes of a name. This is the inverse of ``quote_name()``."""
    if len(name) < 2:
        return name
    for quote in ('"', "`"):
        if name.startswith(quote) and name.endswith(quote):
            return name[1:-1]
    return name


class Blocks(IntEnum):
    """Which queries of other clients have to wait for a lock."""

    NOTHING = 0
    CHANGED_ROWS = 1  # Only writes to the rows that the statement changes.
    WRITES = 2
    READS_AND_WRITES = 3


class Lock(NamedTuple):
    """What a lock blocks, and the server's name for it. Stronger locks sort last."""

    blocks: Blocks
    name: str


class Work(IntEnum):
    """How much of a table a statement reads or writes."""

    NONE = 0  # It changes only the catalog, whatever the size of the table.
    SCAN = 1
    REWRITE = 2


@dataclass(frozen=True)
class Access:
    """What a statement does to a table.

    ``assumption`` says why ``work`` is only the worst case. ``reason`` says why the
    server can't do the work without blocking.
    """

    table: str
    lock: Lock
    work: Work = Work.NONE
    assumption: str = ""
    reason: str = ""


class TableSize(NamedTuple):
    """The size of a table with its partitions. ``rows`` is the server's estimate.

    ``total_bytes`` includes indexes, and is ``None`` if the server doesn't report it.
    """

    rows: int
    data_bytes: int
    total_bytes: int | None
