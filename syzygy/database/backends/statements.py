"""Statements that haven't run yet, and what they are going to do to their tables."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from syzygy.analysis.sql.locks import Lock, Locking, Work, get_locking
from syzygy.analysis.sql.text import find_table, matches, unquote
from syzygy.analysis.table_changes import TableChange
from syzygy.diagnostics import Prose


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
    # Django's template for the statement, if it has one, and the SQL for each of its
    # placeholders, by name. That SQL has "%s" where ``sql`` has a parameter.
    template: str = ""
    placeholders: Mapping[str, str] = field(default_factory=dict)
    # Whether earlier steps have read the rows, so that the statement takes no time.
    needs_no_scan: bool = False
    # The vendor of the connection, or "" for that of the default database.
    vendor: str = ""
    # What the operation that has written the statement does to the table, if known.
    change: TableChange | None = field(default=None, compare=False)

    @classmethod
    def from_template(
        cls, template: str, placeholders: Mapping[str, str]
    ) -> "Statement":
        """Return ``template % placeholders`` as a statement without parameters."""
        return cls(
            template % placeholders, template=template, placeholders=placeholders
        )

    def get_placeholder(self, name: str) -> str:
        """Return the SQL for a placeholder, such as "table", or "" if there is none."""
        return str(self.placeholders.get(name, ""))

    @property
    def quoted_table(self) -> str:
        """The SQL for the placeholder "table", or "" if there is none."""
        return self.get_placeholder("table")

    @property
    def quoted_column(self) -> str:
        """The SQL for the placeholder "column", or "" if there is none."""
        return self.get_placeholder("column")

    @property
    def column_key(self) -> QuotedColumn:
        """The SQL for the placeholders "table" and "column"."""
        return QuotedColumn(self.quoted_table, self.quoted_column)

    @property
    def table(self) -> str:
        """The statement's table in the form of ``db_table``, or "" if it is unknown."""
        quoted_name = self.get_placeholder("table") or self.get_placeholder("old_table")
        return unquote(quoted_name or find_table(self.sql, self.vendor))

    @property
    def locking(self) -> Locking:
        """What the statement locks and reads, as far as its text tells."""
        return get_locking(self.sql, self.vendor)

    def matches(self, pattern: str) -> bool:
        """Return whether a regular expression is found in the statement.

        Strings, quoted names and comments are masked; see ``ParsedStatement``.
        """
        return matches(self.sql, pattern, self.vendor)


class Obstacle(NamedTuple):
    """Why work on a table needs a long lock, as a clause, and how to avoid that.

    ``depends_on`` names what only the server knows, if that decides on the lock.
    """

    cause: str
    remedy: Prose
    depends_on: str = ""


@dataclass(frozen=True)
class Access:
    """What a statement does to a table.

    ``assumption`` says why ``work`` is only the worst case. ``obstacle`` says why the
    server can't do the work without blocking.
    """

    table: str
    lock: Lock
    work: Work = Work.NONE
    assumption: str = ""
    obstacle: Obstacle | None = None


class TableSize(NamedTuple):
    """The size of a table with its partitions. ``rows`` is the server's estimate.

    ``data_bytes`` includes the large values that are stored apart from their rows.
    ``total_bytes`` also has indexes, and is ``None`` if the server doesn't report it.
    """

    rows: int
    data_bytes: int
    total_bytes: int | None
