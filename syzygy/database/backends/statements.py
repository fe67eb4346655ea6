"""Data types that describe planned SQL statements and their effects on tables."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from syzygy.analysis.sql.locks import Lock, Locking, Work, get_locking
from syzygy.analysis.sql.text import find_table, matches, unquote
from syzygy.analysis.table_changes import TableChange
from syzygy.diagnostics import Prose


class QuotedColumn(NamedTuple):
    """A table name and a column name, both quoted as they appear in SQL."""

    table: str
    column: str


@dataclass(frozen=True)
class Statement:
    """An SQL statement that a step of the plan will run."""

    # The SQL, with its parameters filled in.
    sql: str
    # The SQL before parameters are filled in. This identifies the statement, since it
    # stays the same every time Django generates the SQL.
    key: str = ""
    # The schema editor template that the statement was built from, if any.
    # ``placeholders`` maps each name in the template to its SQL, in which query
    # parameters still appear as "%s".
    template: str = ""
    placeholders: Mapping[str, str] = field(default_factory=dict)
    # Whether earlier steps have already scanned the rows, making this statement fast.
    needs_no_scan: bool = False
    # The connection's vendor, or "" to use the default database's.
    vendor: str = ""
    # The value of EditorOptions.accepts_rebuilds for the statement's migration.
    accepts_rebuild: bool = False
    # The change made to the table by the operation that generated this SQL, if known.
    change: TableChange | None = field(default=None, compare=False)

    @classmethod
    def from_template(cls, template: str, placeholders: Mapping[str, str]) -> Statement:
        """Return ``template % placeholders`` as a statement without parameters."""
        return cls(
            template % placeholders, template=template, placeholders=placeholders
        )

    def get_placeholder(self, name: str) -> str:
        """Return the SQL for a placeholder, such as "table", or "" if there is none."""
        return str(self.placeholders.get(name, ""))

    @property
    def is_generated(self) -> bool:
        """Whether Django or Syzygy wrote the statement, rather than the project."""
        return bool(self.template or self.placeholders or self.needs_no_scan)

    @property
    def quoted_table(self) -> str:
        """The quoted name in the "table" placeholder, or "" if there isn't one."""
        return self.get_placeholder("table")

    @property
    def quoted_column(self) -> str:
        """The quoted name in the "column" placeholder, or "" if there isn't one."""
        return self.get_placeholder("column")

    @property
    def column_key(self) -> QuotedColumn:
        """The quoted names in the "table" and "column" placeholders."""
        return QuotedColumn(self.quoted_table, self.quoted_column)

    @property
    def table(self) -> str:
        """The table that the statement acts on, as a ``db_table``, or "" if unknown."""
        quoted_name = self.get_placeholder("table") or self.get_placeholder("old_table")
        return unquote(quoted_name or find_table(self.sql, self.vendor))

    @property
    def drops_by_name(self) -> bool:
        """Whether the statement drops an index or a constraint."""
        return "DROP " in self.template and "name" in self.placeholders

    @property
    def locking(self) -> Locking:
        """What the statement locks and reads, judging by its SQL alone."""
        return get_locking(self.sql, self.vendor)

    def matches(self, pattern: str) -> bool:
        """Return whether a regular expression matches anywhere in the statement.

        Strings, quoted names and comments are masked first. See ``ParsedStatement``.
        """
        return matches(self.sql, pattern, self.vendor)


class LongLockCause(NamedTuple):
    """The reason a change locks its table for a long time, and how to avoid that.

    ``cause`` is a sentence fragment to use in a message. If the lock depends on
    something only the server knows, such as its version, ``depends_on`` names it.
    ``needs_rebuild`` means that the remedy relies on MySQL rebuilding a table in place.
    """

    cause: str
    remedy: Prose
    depends_on: str = ""
    needs_rebuild: bool = False


@dataclass(frozen=True)
class Access:
    """The lock a statement takes on a table, and whether it scans or rewrites it.

    If ``work`` is only a worst-case guess, ``assumption`` says why. ``lock_cause`` says
    why the server can't do the work without blocking other queries.
    """

    table: str
    lock: Lock
    work: Work = Work.NONE
    assumption: str = ""
    lock_cause: LongLockCause | None = None


class TableSize(NamedTuple):
    """The size of a table, including partitions. ``rows`` is the server's estimate.

    ``data_bytes`` includes large values that are stored outside their rows.
    ``total_bytes`` adds the indexes, and is ``None`` if the server doesn't report it.
    """

    rows: int
    data_bytes: int
    total_bytes: int | None
