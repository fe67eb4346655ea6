"""Add ALGORITHM and LOCK clauses so that the server runs DDL online or not at all.

Planning tries each algorithm on an empty copy of the table. ``migrate`` then tries them
in the same order on the real table, which is safe because a rejected attempt costs
nothing.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from enum import Enum

from django.db import DatabaseError
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.analysis.sql import text
from syzygy.database.backends import errors
from syzygy.database.backends.editor import EditorOptions
from syzygy.database.backends.mysql import server, session
from syzygy.database.backends.timeouts import get_lock_timeouts

# Marks a statement that has to run with strict mode off. MySQLEditor uses this to add a
# text column with DEFAULT '' without copying the table. Outside strict mode, MySQL 8
# discards that default but still lets INSERTs omit the column. See
# MySQLEditor._add_empty_text().
NOT_STRICT = "/* without strict mode */"

# MySQLEditor appends this to a statement that adds an empty column with a foreign key,
# so that it runs with foreign_key_checks = 0. Otherwise, the server would copy the
# table to check the key, blocking writes in the meantime.
UNCHECKED_KEY = "/* without foreign_key_checks: the column is empty */"

ACCEPT_LOCK = "To accept the lock, rerun the command with --allow-long-locks."

# The errors that the server raises when it rejects an algorithm.
_REJECTIONS = {
    1800,  # The algorithm is unknown.
    1845,  # The algorithm or the lock isn't supported for this change.
    1846,  # The same, with a reason.
    4092,  # ALGORITHM=INSTANT has reached its limit on row versions.
    4157,  # ALGORITHM=INSTANT has reached its limit on row size.
    4158,  # ALGORITHM=INSTANT has reached its limit on the number of columns.
}

_ALTERS_TABLE = (
    r"^(ALTER TABLE|CREATE (UNIQUE |FULLTEXT |SPATIAL )?INDEX \S+ ON) [\w?$]+[ (]"
)
# Matches SQL that shouldn't have an ALGORITHM clause added, because it contains:
#
# - Multiple statements or an executable comment.
# - A clause that involves other tables or files.
# - Its own ALGORITHM or LOCK clause.
_UNUSUAL = (
    r";|/\*|\bRENAME (?!COLUMN|INDEX|KEY)|\bENGINE\b(?! ?= ?InnoDB)"
    r"|\b(ALGORITHM|LOCK|PARTITION|PARTITIONING|TABLESPACE|DIRECTORY|ORDER BY)\b"
)
# Matches a statement that drops a constraint. Such a statement only changes metadata,
# so it doesn't need an ALGORITHM clause.
DROPS_CONSTRAINT = (
    r"^ALTER TABLE \S+ DROP (FOREIGN KEY|CHECK|CONSTRAINT( IF EXISTS)?) [\w?$]+$"
)


class Algorithm(Enum):
    """The ways to alter a table, cheapest first. Only the last one blocks writes.

    Each value is the tuple of clauses that requests the algorithm.
    """

    INSTANT = ("ALGORITHM=INSTANT",)
    INPLACE = ("ALGORITHM=INPLACE", "LOCK=NONE")
    ONLINE_COPY = ("ALGORITHM=COPY", "LOCK=NONE")  # MariaDB 11.2 and later.
    COPY = ("ALGORITHM=COPY",)

    def add_to(self, sql: str) -> str:
        """Return ``sql`` with the clauses for this algorithm appended."""
        # CREATE INDEX takes its clauses without commas.
        separator = ", " if matches(sql, r"^ALTER\b") else " "
        return separator.join([_strip(sql), *self.value])


@dataclass(frozen=True)
class NotOnline:
    """The result when the server can't run a statement with any online algorithm.

    ``error`` is the error it raised for ALGORITHM=INPLACE.
    """

    error: DatabaseError

    @property
    def reason(self) -> str:
        """The server's reason, such as "Cannot change column type INPLACE", or ""."""
        message = errors.get_reason(self.error)
        match = re.search(r"Reason: (?P<reason>.+?)\.* Try ", message)
        if match is None:
            return ""
        return match["reason"]


def _strip(sql: str) -> str:
    return sql.strip().removesuffix(";")


def matches(sql: str, pattern: str) -> bool:
    """Search SQL for a pattern, with its strings, quoted names and comments masked."""
    return text.matches(sql, pattern, "mysql")


def takes_algorithm(sql: str) -> bool:
    """Return whether SQL is a single statement to which an algorithm may be added."""
    # Reject SQL that contains a comment, other than one of Syzygy's markers. Clauses
    # appended to the SQL could end up inside the comment.
    unmarked_sql = sql.replace(find_marker(sql), "")
    if text.remove_comments(unmarked_sql, "mysql") != unmarked_sql:
        return False
    if matches(sql, _UNUSUAL) or matches(sql, DROPS_CONSTRAINT):
        return False
    return matches(sql, _ALTERS_TABLE)


def checks_foreign_key(sql: str) -> bool:
    """Return whether a statement copies its table to check a new foreign key."""
    adds_foreign_key = matches(sql, r"\bFOREIGN KEY\b.*\bREFERENCES\b")
    return adds_foreign_key and find_marker(sql) != UNCHECKED_KEY


def find_marker(sql: str) -> str:
    """Return the marker comment in ``sql`` that asks for a session setting, or "".

    :func:`session_for` applies the setting while the statement runs.
    """
    if _strip(sql).endswith(UNCHECKED_KEY):
        return UNCHECKED_KEY
    if NOT_STRICT in sql:
        return NOT_STRICT
    return ""


def execute_online(
    connection: BaseDatabaseWrapper, sql: str, execute: Callable[[str], object]
) -> Algorithm | NotOnline:
    """Run a statement with the cheapest online algorithm that the server accepts.

    ``execute`` is called for each attempt. Return the algorithm that worked, or a
    :class:`NotOnline` if all were rejected and the statement didn't run. Any other
    ``DatabaseError`` propagates.
    """
    rejections = {}
    for algorithm in _list_algorithms(connection, sql):
        try:
            execute(algorithm.add_to(sql))
        except DatabaseError as error:
            if not is_rejection(error):
                raise
            rejections[algorithm] = NotOnline(error)
        else:
            return algorithm
    return rejections[Algorithm.INPLACE]


def is_rejection(error: DatabaseError) -> bool:
    """Return whether the server declined to run a statement with its algorithm."""
    return errors.get_code(error) in _REJECTIONS


def is_guarded(
    connection: BaseDatabaseWrapper, options: EditorOptions, sql: str
) -> bool:
    """Return whether a statement has to fail rather than take a long lock."""
    timeouts = get_lock_timeouts(connection)
    # There's no need to insist on running online after the user's SQL has run LOCK
    # TABLES, since writes to the locked tables are blocked anyway.
    if timeouts is not None and timeouts.own_transactions.has_locked_tables:
        return False
    return options.is_guarded(_find_table(sql))


def describe_refusal(sql: str) -> str:
    """Return a message saying that a statement on a guarded table wasn't run."""
    table = _find_table(sql)
    return (
        f"This statement wasn't run because it would block writes to {table}, which is "
        f"larger than MIGRATION_LONG_LOCK_LIMIT: {sql}"
    )


def _find_table(sql: str) -> str:
    return text.unquote(text.find_table(sql, "mysql"))


def _list_algorithms(connection: BaseDatabaseWrapper, sql: str) -> Iterator[Algorithm]:
    # Skip INSTANT for column renames. MySQL rejects it if a foreign key refers to the
    # column, which Syzygy's trial run on an empty copy of the table wouldn't reveal. An
    # INPLACE rename only changes metadata anyway.
    if not matches(sql, r"^CREATE\b|\bRENAME COLUMN\b"):
        yield Algorithm.INSTANT
    yield Algorithm.INPLACE
    if server.is_mariadb(connection) and server.get_version(connection) >= (11, 2):
        yield Algorithm.ONLINE_COPY


def session_for(
    connection: BaseDatabaseWrapper, sql: str
) -> AbstractContextManager[object]:
    """Set the session variable, if any, that keeps a statement from copying its table.

    The variable is restored at the end of the block.
    """
    marker = find_marker(sql)
    if marker == UNCHECKED_KEY:
        return session.changing(connection, "foreign_key_checks", lambda _: 0)
    if marker == NOT_STRICT:
        return session.changing(connection, "sql_mode", session.make_lenient)
    return nullcontext()
