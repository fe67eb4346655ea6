"""Work out which tables and columns a query in the server's statistics refers to.

This is how ``migrate`` tells whether clients still use a column before dropping it. The
queries come from pg_stat_statements on PostgreSQL and from the Performance Schema on
MySQL and MariaDB, so their literals have already been removed. This isn't a full SQL
parser: it's meant for queries from Django's ORM and makes a good guess for the rest. If
several subqueries use the same alias, it's taken to mean the last one's table.
"""

import re
from dataclasses import dataclass

from syzygy.analysis.sql.text import remove_comments

# The statements that count as using a table. This excludes DDL and backups: pg_dump
# uses COPY, and mysqldump uses SELECT SQL_NO_CACHE.
_USES_ROWS = re.compile(
    r"\(*(WITH|SELECT(?! SQL_NO_CACHE)|INSERT|UPDATE|DELETE|DECLARE)\b", re.IGNORECASE
)
_QUOTES = re.compile(r"[`\"]")
# Matches SQL keywords, so that they aren't mistaken for column names. A word doesn't
# count as a keyword if it's quoted or qualified with a table name.
#
# Keywords have to be listed because an uppercase word isn't always one. For example,
# the Performance Schema shows an unquoted column named "status" as STATUS, because that
# word is a keyword in other contexts.
_KEYWORDS = re.compile(
    r"""
    (?<![`".])\b(
        # Include a quoted table name, since a column may have the same name.
        (FROM|JOIN|^UPDATE)\ [`"]\w+(?=[`"](?!\.))
        # These are keywords only in such a phrase.
        | (AT|WITH|WITHOUT)\ TIME\ ZONE | DOUBLE\ PRECISION | NULLS\ (FIRST|LAST)
        | EXTRACT\ ?\(\ ?\$?\w+(\ FROM)? | IS\ (NOT\ )?DISTINCT\ FROM
        | INTERVAL\ [?$]\d*(\ \w+)? | OFFSET(?=\ [?$])
        | FOR\ (NO\ )?(KEY\ )?(UPDATE|SHARE) | SKIP\ LOCKED | PARTITION\ BY
        | ON\ (CONFLICT|DUPLICATE\ KEY) | (RANGE|ROWS)\ BETWEEN | CURRENT\ ROW
        | (?<=[`"?)\d]\ )(END|SET) | NULL\ END | ^(DELETE|INSERT|UPDATE)
        | ^DECLARE\ .*?\ FOR
        # These are reserved on PostgreSQL, MySQL and MariaDB.
        | ALL | AND | ASC | CASE | CURRENT_(DATE|TIME|TIMESTAMP|USER) | DEFAULT | DESC
        | DISTINCT | ELSE | FALSE | FROM | (GROUP|ORDER)\ BY | HAVING | IN | INNER
        | INTO | IS | JOIN | LEFT | LIKE | LIMIT | NOT | NULL | ON | OR | OUTER | RIGHT
        | SELECT | THEN | TRUE | UNION | WHEN | WHERE
    )\b
    """,
    re.IGNORECASE | re.VERBOSE,
)
_TABLE = re.compile(
    r"\b(?:FROM|JOIN|INTO|UPDATE) (?:\w+\.)?(?P<table>\w+)"
    r"(?=(?: AS)?(?: (?P<alias>\w+))?)",
    re.IGNORECASE,
)
# In these phrases, FROM and UPDATE aren't followed by a table name.
_BEFORE_NO_TABLE = re.compile(r"\b(EXTRACT ?\( ?\w+ FROM|UPDATE OF)\b", re.IGNORECASE)
# Matches a column name and its optional table prefix, which may follow a schema. Names
# after "::" are skipped because they're types, and names before "(" because they're
# functions.
_COLUMN = re.compile(r"(?<!:)\b(?:(?P<qualifier>\w+)\.)*(?P<column>\w+)\b(?! ?\()")
_LABEL = re.compile(r" AS (\w+)", re.IGNORECASE)
_INSERT_WITH_COLUMNS = re.compile(r"INSERT [^(]*\([^()]*\)", re.IGNORECASE)
_SUBQUERY = re.compile(r".\bSELECT\b", re.IGNORECASE)
# Matches the SELECT * query that Django's introspection runs on PostgreSQL. This query
# counts as reading every column, because an ORM query may be hiding behind it.
# pg_stat_statements groups SELECT * with a query that lists all the columns by name,
# and shows the text of only one of them.
_INTROSPECTION = re.compile(r"SELECT \* FROM \w+ LIMIT \$1")


@dataclass(frozen=True)
class CountedQuery:
    """A query whose executions the server counts.

    ``key`` distinguishes counters that have the same ``text``. PostgreSQL keeps a
    separate counter for each role that runs the query, and may discard one but keep the
    others.
    """

    text: str
    key: str = ""


@dataclass(frozen=True)
class BlindSpot:
    """Queries that the statistics count but don't show in full.

    ``cause`` and ``remedy`` are sentence fragments to use in a message. ``query`` is
    the start of the query's text, if any of it is visible.
    """

    cause: str
    remedy: str
    query: str = ""


@dataclass(frozen=True)
class Query:
    """The tables and columns that a query refers to.

    ``columns`` holds (table, column) pairs. Both it and ``tables`` may include words
    that were mistaken for names, so only use them for membership tests. ``main_table``
    is the first table in the query; for an INSERT, that's the one being written to.
    """

    uses_rows: bool = False
    main_table: str = ""
    tables: frozenset[str] = frozenset()
    columns: frozenset[tuple[str, str]] = frozenset()
    reads_all_columns: bool = False
    is_insert: bool = False
    is_insert_with_columns: bool = False
    has_subquery: bool = False

    def uses(self, table: str, column: str) -> bool:
        """Return whether the query uses a column, or the table if ``column`` is ""."""
        if not column:
            return table in self.tables
        if self.reads_all_columns and table == self.main_table:
            return True
        return (table, column.lower()) in self.columns

    def omits(self, table: str, column: str) -> bool:
        """Return whether this is an INSERT that leaves a column to its default."""
        if not self.is_insert_with_columns or table != self.main_table:
            return False
        return (table, column.lower()) not in self.columns


def parse_query(text: str) -> Query:
    """Return the tables and columns that a query refers to.

    The result is empty for a statement that neither reads nor writes rows.
    """
    text = " ".join(remove_comments(text).split())
    # MySQL's Performance Schema puts spaces around each token, so "book.title" is
    # reported as "book . title".
    quoted_text = text.replace(" . ", ".")
    text = _QUOTES.sub("", quoted_text)
    if not _USES_ROWS.match(text):
        return Query()

    tables = []
    tables_by_alias = {}
    for table, alias in _TABLE.findall(_BEFORE_NO_TABLE.sub("", text)):
        tables.append(table)
        if alias:
            tables_by_alias[alias] = table
    main_table = tables[0] if tables else ""

    columns = _find_columns(quoted_text, main_table, tables_by_alias)
    # The server may have cut off a long query before its FROM clause. So also collect
    # the tables that appear as column prefixes, as in "shop_book.title".
    tables.extend(table for table, _ in columns)
    return Query(
        uses_rows=True,
        main_table=main_table,
        tables=frozenset(tables),
        columns=frozenset(columns),
        reads_all_columns=bool(_INTROSPECTION.fullmatch(text)),
        is_insert=text.upper().startswith("INSERT "),
        is_insert_with_columns=bool(_INSERT_WITH_COLUMNS.match(text)),
        has_subquery=bool(_SUBQUERY.search(text)),
    )


def _find_columns(
    text: str, main_table: str, tables_by_alias: dict[str, str]
) -> set[tuple[str, str]]:
    """Return a (table, lowercase column name) pair for each column in a query."""
    # Replace keywords with a comma, so that the column in "id IN (...)" isn't mistaken
    # for a function call.
    text = _QUOTES.sub("", _KEYWORDS.sub(",", text))
    labels = set(_LABEL.findall(text))
    columns = set()
    for qualifier, column in _COLUMN.findall(text):
        if qualifier:
            table = tables_by_alias.get(qualifier, qualifier)
        elif column in labels:
            continue
        else:
            table = main_table
        # Ignore case: the Performance Schema uppercases an unquoted name if it is a
        # keyword.
        columns.add((table, column.lower()))
    return columns
