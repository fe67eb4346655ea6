"""Recognizes tables and columns in the queries that a server lists in its statistics.

The texts are those of PostgreSQL's pg_stat_statements and of the Performance Schema of
MySQL and MariaDB, so they have no literals. This isn't a full SQL parser: it is exact
for the queries of Django's ORM, and makes a good guess for other queries.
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
# Words that can't be the name of a column, unless they are quoted or follow a table's
# name. Capitals tell nothing: the Performance Schema also uses them for an unquoted
# column, such as "status", that is a keyword in another place.
_KEYWORDS = re.compile(
    r"""
    (?<![`".])\b(
        # These are keywords only in such a phrase.
        (AT|WITH|WITHOUT)\ TIME\ ZONE | DOUBLE\ PRECISION | NULLS\ (FIRST|LAST)
        | EXTRACT\ ?\(\ ?\w+ | INTERVAL\ [?$]\d*(\ \w+)? | OFFSET(?=\ [?$])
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
# In these phrases, FROM and UPDATE aren't followed by the name of a table.
_BEFORE_NO_TABLE = re.compile(r"\b(EXTRACT ?\( ?\w+ FROM|UPDATE OF)\b", re.IGNORECASE)
# A name after "::" is a type, and a name before "(" is a function.
_COLUMN = re.compile(r"(?<!:)\b(?:(?P<qualifier>\w+)\.)?(?P<column>\w+)\b(?! ?\()")
_LABEL = re.compile(r" AS (\w+)", re.IGNORECASE)
_INSERT_WITH_COLUMNS = re.compile(r"INSERT [^(]*\([^()]*\)", re.IGNORECASE)
_SUBQUERY = re.compile(r".\bSELECT\b", re.IGNORECASE)
# Django's introspection sends this to PostgreSQL. pg_stat_statements keeps one text for
# all queries that read the same columns, so this text may stand for a query of the ORM
# that names each column.
_INTROSPECTION = re.compile(r"SELECT \* FROM \w+ LIMIT \$1")


@dataclass(frozen=True)
class CountedQuery:
    """A query for which a server has a counter.

    ``key`` tells apart the counters of one ``text``. PostgreSQL has one for each role
    that runs the query, and may discard one of them while it keeps the others.
    """

    text: str
    key: str = ""


@dataclass(frozen=True)
class BlindSpot:
    """Queries that the statistics have counted, but don't show in full.

    ``cause`` and ``remedy`` are clauses for a message. ``query`` is the visible
    beginning of the text, if there is any.
    """

    cause: str
    remedy: str
    query: str = ""


@dataclass(frozen=True)
class Query:
    """What a query refers to. ``columns`` has pairs of a table and a column.

    ``tables`` and ``columns`` may also contain other words that were mistaken for
    names. Use them only for membership tests. ``main_table`` is the first table in the
    text, which is the one that an INSERT writes to.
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
        """Return whether the query inserts rows in which a column gets its default."""
        if not self.is_insert_with_columns or table != self.main_table:
            return False
        return (table, column.lower()) not in self.columns


def parse_query(text: str) -> Query:
    """Return the tables and columns that a query refers to.

    The result is empty for a statement that neither reads nor writes rows.
    """
    text = " ".join(remove_comments(text).split())
    # The Performance Schema puts spaces around each token.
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
    # The server may have truncated the text before FROM, so also take tables from
    # column prefixes.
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
    """Return the table and the lowercase name of each column in a query."""
    # The comma keeps a column before "IN (" from looking like a function.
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
