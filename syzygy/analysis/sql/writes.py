"""Tell whether SQL may write or copy rows."""

from syzygy.analysis.sql.text import SQL, is_fully_parsed, parse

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
