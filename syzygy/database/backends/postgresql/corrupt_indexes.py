"""Keep PostgreSQL 14.0 to 14.3 from building an index concurrently.

On these versions, such an index can silently miss rows that are updated during the
build. See the release notes of PostgreSQL 14.4. An ordinary build is safe, and whether
it may block writes is up to ``MIGRATION_LONG_LOCK_LIMIT``, as for any other long lock.
"""

import re
from dataclasses import replace

from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.analysis.sql.text import split
from syzygy.database.backends.statements import Access, LongLockCause, Statement

CAUSE = "PostgreSQL 14.0 to 14.3 can corrupt an index that they build concurrently"
UPGRADE = "Upgrade the server to PostgreSQL 14.4 or later."
_BUILDS_INDEX = r"^(CREATE (UNIQUE )?INDEX|REINDEX)\b|\bADD CONSTRAINT \S+ UNIQUE\b"
# Matches the word in REINDEX's list of options. The list mustn't end up empty, so it's
# replaced with an option that has no effect.
_OPTION = re.compile(r"(?i)\bCONCURRENTLY( \w+)?(?= ?[,)])")


def is_affected(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the server can corrupt an index that it builds concurrently."""
    return 140000 <= getattr(connection, "pg_version", 0) < 140004


def without_concurrent_build(connection: BaseDatabaseWrapper, sql: str) -> str | None:
    """Return SQL for an ordinary build, or ``None`` if ``sql`` is safe as it is."""
    if "CONCURRENTLY" not in sql.upper() or not is_affected(connection):
        return None
    # PostgreSQL rejects a concurrent build that's part of a longer script.
    statements = split(sql, "postgresql")
    if len(statements) != 1 or not statements[0].search(_BUILDS_INDEX):
        return None
    [statement] = statements
    masked = _OPTION.sub("VERBOSE FALSE", statement.masked)
    return statement.unmask(re.sub(r"(?i) CONCURRENTLY\b", "", masked))


def explain(statement: Statement, access: Access) -> Access:
    """Return ``access`` with the server's version as the cause of any long lock."""
    if statement.matches(_BUILDS_INDEX):
        return replace(access, lock_cause=LongLockCause(CAUSE, UPGRADE))
    return access
