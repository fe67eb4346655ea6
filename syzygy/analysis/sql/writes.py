"""Tell whether SQL may write or copy rows."""

import re
from collections.abc import Sequence
from enum import Enum, auto

from syzygy.analysis.sql.text import NAME, SQL, ParsedStatement, is_fully_parsed, parse


class Write(Enum):
    """A way in which a statement may write rows."""

    INSERT = auto()
    UPDATE = auto()
    DELETE = auto()
    # It runs a routine or dynamic SQL, which may do anything.
    UNKNOWN = auto()


_WRITES = {
    Write.INSERT: (
        r"^(INSERT|REPLACE)\b|^(MERGE|WITH)\b.*\bINSERT\b|^SELECT\b.*\bINTO\b"
        r"|^CREATE (\w+ )?TABLE\b.*\b(SELECT|AS TABLE)\b"
    ),
    Write.UPDATE: (
        r"^(MERGE|UPDATE)\b|^WITH\b.*\bUPDATE\b"
        # A column's new type comes with values that aren't just a cast of the old ones.
        r"|^ALTER TABLE\b.*\bTYPE\b.*\bUSING "
        rf"(?!CAST\b|\(?{NAME}\)? ?(::[\w ()\[\],]+)?$)"
    ),
    Write.DELETE: r"^(DELETE|TRUNCATE)\b|^(MERGE|WITH)\b.*\bDELETE\b",
    # parse() leaves a DO block whole if it's in another language than PL/pgSQL.
    Write.UNKNOWN: r"^(CALL|EXECUTE|PERFORM)\b|^DO\b.*\bLANGUAGE\b",
}
# The functions and keywords that can precede a parenthesis in a SELECT without writing.
_HARMLESS_IN_SELECT = re.compile(
    r"all|and|any|array|as|by|case|else|exists|filter|from|in|join|not|on|or|over"
    r"|select|then|union|using|values|when|where"
    r"|avg|cast|coalesce|concat|count|format|greatest|least|length|lower|max|min|now"
    r"|nullif|sum|upper|current_\w+|database|(sqlite_)?version|to_reg\w+|pg_\w+"
    r"|do|sleep|set_config|(curr|next|set)val"
)

# SQL statements that can copy values from one column or table to another.
COPIES = (
    r"^(INSERT|UPDATE|MERGE|REPLACE|WITH|SELECT|CREATE (\w+ )?TABLE\b.*\bSELECT"
    r"|ALTER TABLE\b.*\bTYPE\b.*\bUSING)\b"
)
# Statements known not to copy values. CALL and EXECUTE aren't listed, since they could
# run anything.
_COPIES_NOTHING = (
    r"^(ALTER|ANALYZE|BEGIN(?! NOT)|CLUSTER|COMMENT|COMMIT|CREATE|DELETE|DROP|END|GRANT"
    r"|LOCK|OPTIMIZE|PRAGMA|REFRESH|REINDEX|RELEASE|RENAME|RESET|REVOKE|ROLLBACK"
    r"|SAVEPOINT|SET|START|TRUNCATE|UNLOCK|VACUUM)\b"
)
_ALL_COLUMNS = (
    r"(?<!EXISTS \()\bSELECT (DISTINCT )?\*|\. ?\*|\b(ROW_TO_JSON|TO_JSONB?)\b"
)
_CALLS_FUNCTION = r"^SELECT (?!(count|max|pg_\w+|set_config|setval) ?\()[\w.?]+ ?\("


def find_writes(statements: Sequence[ParsedStatement]) -> set[Write]:
    """Return the ways in which statements may write rows, if they may write any."""
    writes = {
        write
        for write, pattern in _WRITES.items()
        if any(statement.search(pattern) for statement in statements)
    }
    if any(map(calls_function, statements)):
        writes.add(Write.UNKNOWN)
    return writes


def calls_function(statement: ParsedStatement) -> bool:
    """Return whether a statement is a SELECT of a function that may write rows."""
    if not statement.search(r"^(DO|SELECT)\b"):  # MySQL's DO is a SELECT without rows.
        return False
    names = re.findall(rf"(?<!AS )(?<!::)(?<![\w$?])({NAME}) ?\(", statement.masked)
    return not all(_HARMLESS_IN_SELECT.fullmatch(name.lower()) for name in names)


def explain_sql(sql: SQL) -> str:
    """Return why SQL may use columns it doesn't name, or "" if there's no such risk."""
    if not is_fully_parsed(sql):
        return "its DO block contains more than plain SQL statements"
    for statement in parse(sql):
        if not statement.search(COPIES):
            if not statement.search(_COPIES_NOTHING):
                keyword, _, _ = statement.sql.partition(" ")
                return f"it has a statement that begins with {keyword}"
        elif statement.search(_ALL_COLUMNS):
            return "its SQL selects whole rows"
        elif statement.search(_CALLS_FUNCTION):
            return "its SQL calls a function"
    return ""
