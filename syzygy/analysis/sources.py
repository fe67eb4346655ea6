"""Find the tables that SQL copies rows from."""

import re
from collections.abc import Iterator

from syzygy.analysis.sql.actions import get_plain_name
from syzygy.analysis.sql.text import NAME, QUALIFIED_NAME, ParsedStatement
from syzygy.analysis.sql.writes import COPIES

# A query's FROM clause. "a IS DISTINCT FROM b" is only a comparison.
_FROM_CLAUSE = (
    r"\b(?:SELECT|UPDATE)\b.*?(?<!DISTINCT )\bFROM\b(.*?)"
    r"(?=\b(?:WHERE|GROUP|ORDER|UNION|EXCEPT|INTERSECT|RETURNING|UPDATE)\b|$)"
)
# A table in that clause. A name that's followed by parentheses is a function.
_SOURCE = rf"(?:^|,|\bJOIN\b) ?(?:ONLY |LATERAL ?)?+((?>{QUALIFIED_NAME}))(?! ?\()"
# The name of a common table expression, or of a table that the statement creates.
_DEFINITION = (
    rf"({NAME}) ?(?:\(\))? ?\bAS (?:NOT )?(?:MATERIALIZED ?)?\("
    rf"|^CREATE (?:\w+ )?TABLE (?:IF NOT EXISTS )?({QUALIFIED_NAME})"
)
_CATALOG = re.compile(r"information_schema\.|pg_|sqlite_|dual$", re.IGNORECASE)


def find_sources(statements: list[ParsedStatement]) -> set[str]:
    """Return the lowercase names of the tables and views that statements copy from.

    Leave out the server's catalog and anything that the statements define themselves.
    """
    sources: list[str] = []
    defined = set()
    for statement in statements:
        copies = statement.search(COPIES)
        for text in _split_at_parentheses(statement.masked):
            for expression, table in re.findall(_DEFINITION, text, re.IGNORECASE):
                name = statement.unmask(expression or table)
                defined.add(get_plain_name(name).lower())
            if copies:
                for clause in re.findall(_FROM_CLAUSE, text, re.IGNORECASE):
                    names = re.findall(_SOURCE, clause, re.IGNORECASE)
                    sources += map(statement.unmask, names)
    tables = [name for name in sources if not _CATALOG.match(name)]
    return {get_plain_name(name).lower() for name in tables} - defined


def _split_at_parentheses(text: str) -> Iterator[str]:
    """Yield what's in each pair of parentheses, with any inner pairs emptied.

    This separates the FROM in ``EXTRACT(year FROM day)`` from the SELECT around it.
    """
    levels = [""]
    for piece in re.split(r"([()])", text):
        if piece == "(":
            levels.append("")
        elif piece == ")" and len(levels) > 1:
            yield levels.pop()
            levels[-1] += "()"
        else:
            levels[-1] += piece
    yield from levels
