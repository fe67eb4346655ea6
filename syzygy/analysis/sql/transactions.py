"""Detect SQL that manages its own transactions or table locks.

Syzygy mustn't wrap such SQL in a transaction or retry work that it already committed.

The rules are based on "Transaction Management" in the PL/pgSQL chapter of PostgreSQL's
manual and "Transactional and Locking Statements" in MySQL's.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from syzygy.analysis.sql.locks import is_single_query
from syzygy.analysis.sql.text import SQL, ParsedStatement, parse, split


class Scope(Enum):
    """Session state that one statement starts and a later statement ends."""

    TRANSACTION = auto()
    # The others exist only on MySQL and MariaDB.
    TABLE_LOCKS = auto()
    NO_AUTOCOMMIT = auto()


@dataclass(frozen=True)
class TransactionControl:
    """How the SQL in a single ``execute()`` call affects the session's transactions."""

    # The kinds of session state (a transaction, table locks, etc.) that the SQL starts.
    opens: frozenset[Scope] = frozenset()
    # The kinds that the SQL ends and doesn't start again.
    closes: frozenset[Scope] = frozenset()
    # Whether it may commit part of its work and then fail.
    commits_midway: bool = False
    # Whether it would end a transaction that was already open.
    ends_transaction: bool = False

    @property
    def leaves_open(self) -> bool:
        """Whether the SQL leaves something open, such as a BEGIN without a COMMIT."""
        return bool(self.opens - self.closes)


class _Patterns(NamedTuple):
    """Regular expressions for a pair of statements, such as BEGIN and COMMIT."""

    opening: str
    closing: str


_ENDS = r"(COMMIT|ROLLBACK|ABORT)\b(?!( WORK| TRANSACTION)? TO\b)"
_CHAINS = r"(COMMIT|END|ROLLBACK)\b.* AND CHAIN\b"
_SET_AUTOCOMMIT = r"^SET\b.*\bAUTOCOMMIT ?:?="
_POSTGRESQL_SCOPES = {
    Scope.TRANSACTION: _Patterns(
        opening=rf"^(BEGIN\b|START TRANSACTION\b|{_CHAINS})",
        closing=rf"^({_ENDS}|END\b|PREPARE TRANSACTION\b)",
    ),
}
_MYSQL_SCOPES = {
    Scope.TRANSACTION: _Patterns(
        opening=rf"^(BEGIN( WORK)?$|START TRANSACTION\b|XA (START|BEGIN)\b|{_CHAINS})",
        closing=rf"^(XA )?{_ENDS}",
    ),
    Scope.TABLE_LOCKS: _Patterns(
        opening=r"^LOCK TABLES?\b|^FLUSH\b.* (WITH READ LOCK|FOR EXPORT)\b",
        closing=r"^UNLOCK TABLES?\b",
    ),
    Scope.NO_AUTOCOMMIT: _Patterns(
        opening=rf"{_SET_AUTOCOMMIT}(?! ?(1|ON|TRUE)\b)",
        closing=_SET_AUTOCOMMIT,
    ),
}
# CALL is included because a procedure called from a DO block may also commit.
_COMMITS_IN_BLOCK = r"(?<!\bON )\b(COMMIT|ROLLBACK|CALL)\b"
_SETS_ISOLATION_LEVEL = (
    r"^(SET TRANSACTION|BEGIN|START TRANSACTION)\b.*\bISOLATION LEVEL "
    r"(?P<level>SERIALIZABLE|REPEATABLE READ|READ (UN)?COMMITTED)\b"
)
_DEFINES_ROUTINE = r"^CREATE\b[^(]*\b(TRIGGER|PROCEDURE|FUNCTION|EVENT)\b"


def get_control(
    sql: str, vendor: str, *, in_transaction: bool = False
) -> TransactionControl:
    """Return how the SQL in one ``cursor.execute()`` call affects transactions.

    Pass ``in_transaction=True`` if a transaction is already open. PostgreSQL doesn't
    let a DO block or a procedure commit in that case.
    """
    if is_single_query(sql):
        return TransactionControl()
    if vendor == "mysql":
        statements = parse(sql, vendor)
        if _defines_one_routine(statements):
            return TransactionControl()
        control = _follow_scopes(statements, _MYSQL_SCOPES)
        # On MySQL, each statement may commit on its own.
        return replace(control, commits_midway=len(statements) > 1)
    statements = split(sql, vendor)
    if len(statements) == 1 and not in_transaction and _may_commit(statements[0]):
        return TransactionControl(commits_midway=True)
    return _follow_scopes(statements, _POSTGRESQL_SCOPES)


def _defines_one_routine(statements: Sequence[ParsedStatement]) -> bool:
    """Return whether the statements are really one CREATE that ``parse()`` split up.

    ``parse()`` splits at the semicolons inside MySQL's CREATE EVENT. It does the same
    to a trigger, procedure, or function whose body has no BEGIN, such as IF ... END IF.
    """
    if not statements:
        return False
    return bool(
        statements[0].search(_DEFINES_ROUTINE) and statements[-1].search("^END")
    )


def _follow_scopes(
    statements: Sequence[ParsedStatement], scopes: Mapping[Scope, _Patterns]
) -> TransactionControl:
    opens = set()
    closes = set()
    for statement in statements:
        for scope, patterns in scopes.items():
            if statement.search(patterns.opening):
                opens.add(scope)
                closes.discard(scope)
            elif statement.search(patterns.closing):
                closes.add(scope)
    closing = scopes[Scope.TRANSACTION].closing
    endings = [statement.search(closing) for statement in statements]
    return TransactionControl(
        opens=frozenset(opens),
        closes=frozenset(closes),
        commits_midway=any(endings[:-1]),
        ends_transaction=any(endings),
    )


def _may_commit(statement: ParsedStatement) -> bool:
    """Return whether a PostgreSQL statement runs code that may commit."""
    if statement.search(r"^CALL\b"):
        return True
    if not statement.search(r"^DO\b"):
        return False
    for body in statement.strings:
        for inner in split(body, "postgresql"):
            if inner.search(_COMMITS_IN_BLOCK):
                return True
    return False


def find_isolation_level(sql: SQL) -> str:
    """Return the isolation level a PostgreSQL script's first statement sets, or ""."""
    statements = parse(sql, "postgresql")
    if not statements:
        return ""
    match = statements[0].search(_SETS_ISOLATION_LEVEL)
    return match["level"] if match else ""
