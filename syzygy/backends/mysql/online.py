"""Online DDL: with the clauses ALGORITHM and LOCK, the server refuses a statement that would block.

A plan tries the algorithms on an empty copy of a table. ``migrate`` tries them in the
same order on the table itself, where a refusal costs nothing either.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from typing import Any

from django.db import DatabaseError

from syzygy.backends import errors

# Marks the statement that adds a text column with an implicit default. See
# MySQLEditor.add_field().
NOT_STRICT = "/* without strict mode */"
_STRICT_MODES = {"STRICT_ALL_TABLES", "STRICT_TRANS_TABLES", "TRADITIONAL"}

# A new nullable foreign key. The column is empty, but to check that, the server would
# copy the table and block writes meanwhile. With foreign_key_checks = 0 it doesn't.
_NEW_RELATION = re.compile(
    r"ALTER TABLE \S+ ADD COLUMN \S+ [\w()]+( UNSIGNED)? NULL( UNIQUE)? ?, ADD CONSTRAINT .+"
)

# The server doesn't know the algorithm, or can't use it or the lock. The last three say
# that the table has reached a limit of ALGORITHM=INSTANT: row versions, the size of a
# row, and columns.
_REFUSALS = {1800, 1845, 1846, 4092, 4157, 4158}

_QUOTED = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`[^`]*`""", re.DOTALL)
_ALTERS_TABLE = (
    r"^(ALTER TABLE|CREATE (UNIQUE |FULLTEXT |SPATIAL )?INDEX \S+ ON) [\w?$]+[ (]"
)
# Further statements, comments, and clauses that concern other tables, files or the
# algorithm.
_UNUSUAL = (
    r";|--|#|/\*|\bRENAME (?!COLUMN|INDEX|KEY)|\bENGINE\b(?! ?= ?InnoDB)"
    r"|\b(ALGORITHM|LOCK|PARTITION|PARTITIONING|TABLESPACE|DIRECTORY|ORDER BY)\b"
)
# It changes only the catalog.
DROPS_CONSTRAINT = (
    r"^ALTER TABLE \S+ DROP (FOREIGN KEY|CHECK|CONSTRAINT( IF EXISTS)?) [\w?$]+$"
)


class Algorithm(Enum):
    """The ways to alter a table that let other clients write meanwhile, the cheapest first."""

    INSTANT = ("ALGORITHM=INSTANT",)
    INPLACE = ("ALGORITHM=INPLACE", "LOCK=NONE")
    ONLINE_COPY = ("ALGORITHM=COPY", "LOCK=NONE")  # MariaDB 11.2 and later.

    def add_to(self, sql: str) -> str:
        """Return a statement with the clauses that demand this algorithm."""
        separator = ", " if matches(sql, r"^ALTER\b") else " "
        return separator.join([_strip(sql), *self.value])


@dataclass(frozen=True)
class Refusal:
    """The server has no online algorithm for a statement. ``error`` is its answer to INPLACE."""

    error: DatabaseError

    @property
    def reason(self) -> str:
        """The server's reason, such as "Cannot change column type INPLACE". It may be ""."""
        match = re.search(r"Reason: (.+?)\.* Try ", errors.get_reason(self.error))
        return match[1] if match else ""


def _strip(sql: str) -> str:
    return sql.strip().removesuffix(";")


def matches(sql: str, pattern: str) -> bool:
    """Return whether a pattern is found in a statement whose strings and quoted names are "?".

    Unlike ``Statement.matches``, it knows that a backslash escapes a quote.
    """
    keywords = _QUOTED.sub("?", _strip(sql).replace(NOT_STRICT, ""))
    return re.search(pattern, " ".join(keywords.split()), re.IGNORECASE) is not None


def takes_algorithm(sql: str) -> bool:
    """Return whether SQL is one statement that alters a table, and may be given an algorithm."""
    is_excluded = matches(sql, _UNUSUAL) or matches(sql, DROPS_CONSTRAINT)
    return matches(sql, _ALTERS_TABLE) and not is_excluded


def checks_foreign_key(sql: str) -> bool:
    """Return whether a statement adds a foreign key for which the server copies the table."""
    return matches(sql, r"\bFOREIGN KEY\b.*\bREFERENCES\b") and not _NEW_RELATION.match(
        sql
    )


def execute_online(
    connection: Any, sql: str, execute: Callable[[str], object]
) -> Algorithm | Refusal:
    """Run a statement with the cheapest online algorithm that the server accepts, or not at all."""
    refusals = {}
    for algorithm in _list_algorithms(connection, sql):
        try:
            execute(algorithm.add_to(sql))
        except DatabaseError as error:
            if errors.get_code(error) not in _REFUSALS:
                raise
            refusals[algorithm] = Refusal(error)
        else:
            return algorithm
    return refusals[Algorithm.INPLACE]


def _list_algorithms(connection: Any, sql: str) -> Iterator[Algorithm]:
    # MySQL refuses INSTANT for renaming a column that a foreign key refers to, which a
    # copy of the table doesn't show. With INPLACE, a rename changes only the catalog as
    # well.
    if not matches(sql, r"^CREATE\b|\bRENAME COLUMN\b"):
        yield Algorithm.INSTANT
    yield Algorithm.INPLACE
    if connection.mysql_is_mariadb and connection.mysql_version >= (11, 2):
        yield Algorithm.ONLINE_COPY


@contextmanager
def session_for(connection: Any, sql: str) -> Iterator[None]:
    """Set the session variable without which a statement would copy its table, if there is one."""
    if _NEW_RELATION.match(sql):
        with _changing_variable(connection, "foreign_key_checks", lambda _: 0):
            yield
    elif NOT_STRICT in sql:
        with _changing_variable(connection, "sql_mode", _remove_strict_modes):
            yield
    else:
        yield


def _remove_strict_modes(sql_mode: str) -> str:
    return ",".join(mode for mode in sql_mode.split(",") if mode not in _STRICT_MODES)


@contextmanager
def _changing_variable(
    connection: Any, name: str, change: Callable[[Any], object]
) -> Iterator[None]:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT @@SESSION.{name}")
        (original,) = cursor.fetchone()
        cursor.execute(f"SET SESSION {name} = %s", [change(original)])
    try:
        yield
    finally:
        # Django's cursors refuse to work until a failed transaction is rolled back.
        if connection.connection and connection.is_usable():
            connection.connection.cursor().execute(
                f"SET SESSION {name} = %s", [original]
            )
