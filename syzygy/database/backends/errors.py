"""Classifies database errors, so that each caller handles only those that it expects.

The codes are PostgreSQL's SQLSTATEs (appendix A of its manual), and the error numbers
of MySQL and MariaDB.
"""

import re

from django.db import DataError, Error, IntegrityError, InterfaceError, OperationalError

# A trigger has raised an error: PL/pgSQL's RAISE, and SIGNAL.
_RAISED_BY_TRIGGER = {"P0001", 1644}
# Rejected values that the MySQL drivers report as OperationalError.
_REJECTED_BY_MYSQL = {
    1138,  # NULL.
    1265,  # A truncated value.
    1292,  # An incorrect value, such as a date.
    1366,  # An incorrect value for a column.
    1411,  # An incorrect value for a function.
    1690,  # A result out of range.
    3140,  # Invalid JSON for a column.
    3141,  # Invalid JSON for a function.
    3819,  # A violated check constraint on MySQL.
    4025,  # A violated check constraint on MariaDB.
}
# The beginnings of the SQLSTATEs of a cancelled statement or a lost connection.
_CANCELLATIONS = (
    "08",  # The connection has failed.
    "25P03",  # idle_in_transaction_session_timeout.
    "25P04",  # transaction_timeout.
    "57",  # The statement was cancelled, or the session was ended.
)
# The beginnings of the SQLSTATEs that don't depend on the statement or on the rows.
_INTERRUPTIONS = (
    *_CANCELLATIONS,
    "40",  # A deadlock, or a serialization failure.
    "53",  # No disk space or memory.
    "55P03",  # lock_timeout.
    "58",  # An I/O error.
)
# On MySQL and MariaDB: KILL QUERY, KILL CONNECTION, the statement timeouts, and a lost
# connection.
_CANCELLATIONS_OF_MYSQL = {1317, 1927, 1969, 3024, 2006, 2013}
# The same, a lock timeout, and a deadlock.
_INTERRUPTIONS_OF_MYSQL = {*_CANCELLATIONS_OF_MYSQL, 1205, 1213}
_DUPLICATE_FOREIGN_KEY = 1826
_CANNOT_CREATE_TABLE = 1005
# MariaDB only passes on InnoDB's error number, with a text in quotes. The words before
# the number depend on lc_messages.
_DUPLICATE_KEY_OF_INNODB = re.compile(r'(?<!\d)121 "')

# A table or a column doesn't exist.
UNDEFINED_TABLE = {"42P01", 1146}
UNDEFINED_COLUMN = {"42703", 1054}
# The statement timeout has expired: on PostgreSQL, MySQL and MariaDB.
STATEMENT_TIMEOUT = {"57014", 3024, 1969}
# PostgreSQL can't run a statement in a transaction, or at this point of one.
ACTIVE_TRANSACTION = {"25001"}
# PostgreSQL can't alter a table whose changed rows await their deferred constraints.
PENDING_TRIGGERS = {"55006"}
# The server has ended a deadlock by failing this session's statement.
DEADLOCK = {"40P01", 1213}
# A lock timeout, MySQL's answer to NOWAIT, or a deadlock.
LOCK_NOT_GRANTED = {"55P03", 1205, 3572, *DEADLOCK}
# MySQL's errors for a statement that runs a second time: the object that it creates
# already exists, or the object that it drops no longer exists.
ALREADY_DONE = {1050, 1051, 1060, 1061, 1091}
# A table or a column already exists. PostgreSQL has the same code for an index.
_DUPLICATE_NAME = {"42P07", "42701", 1050, 1060}
# The user is missing a privilege on a table, a column, a database or the server.
ACCESS_DENIED = {"42501", 1142, 1143, 1044, 1227}


class Declined(Exception):
    """The server has declined a statement that the command can do without.

    The message is the server's reason. See ``Backend.optional()``.
    """


class CannotLock(Exception):
    """The migration lock can't work here. The message says why."""


class CannotProbe(Exception):
    """A statement can't be tried on an empty copy of its table. The message says why.

    For example, the user may not create the copy, or the statement needs more than it.
    """


def get_code(error: Error) -> str | int | None:
    """Return the server's code for an error, or ``None`` if it has none."""
    # MySQL's drivers pass the error number as the first argument.
    if error.args and isinstance(error.args[0], int):
        return error.args[0]
    driver_error = error.__cause__
    sqlstate: str | None = getattr(driver_error, "sqlstate", None)  # psycopg 3.
    return sqlstate or getattr(driver_error, "pgcode", None)  # psycopg2.


def get_reason(error: BaseException) -> str:
    """Return the first line of an error's message, without MySQL's error number."""
    message = error.args[-1] if error.args else error
    text = str(message).strip()
    first_line, _, _ = text.partition("\n")
    return first_line


def is_late_isolation_level(error: Error) -> bool:
    """Return whether PostgreSQL has refused a new isolation level after a query."""
    # Other statements have the same code. No translation changes the keywords.
    return get_code(error) in ACTIVE_TRANSACTION and "ISOLATION LEVEL" in str(error)


def is_duplicate_name(error: Error) -> bool:
    """Return whether a statement has failed because its table or column exists."""
    if code := get_code(error):
        return code in _DUPLICATE_NAME
    # SQLite has no code for that.
    return "already exists" in str(error) or "duplicate column name" in str(error)


def is_caused_by_rows(error: Error) -> bool:
    """Return whether the server has rejected a row's values, and not the statement."""
    if isinstance(error, (DataError, IntegrityError)):
        return True
    code = get_code(error)
    return code in _RAISED_BY_TRIGGER or code in _REJECTED_BY_MYSQL


def is_cancellation(error: BaseException) -> bool:
    """Return whether a statement was cancelled, or the connection is lost.

    Such an error stops the command, even if the statement was optional.
    """
    if not isinstance(error, Error):
        return False
    code = get_code(error)
    if isinstance(code, int):
        return code in _CANCELLATIONS_OF_MYSQL
    if code is not None:
        return code.startswith(_CANCELLATIONS)
    # A driver reports a lost connection without a code, as SQLite does every error.
    is_from_sqlite = hasattr(error.__cause__, "sqlite_errorcode")
    return isinstance(error, OperationalError | InterfaceError) and not is_from_sqlite


def is_interruption(error: Error) -> bool:
    """Return whether a statement that has failed on a server may succeed later."""
    code = get_code(error)
    if code is None:
        # The driver reports a lost connection without a code.
        return isinstance(error, OperationalError)
    if isinstance(code, int):
        return code in _INTERRUPTIONS_OF_MYSQL
    return code.startswith(_INTERRUPTIONS)


def is_duplicate_foreign_key(error: Error) -> bool:
    """Return whether MySQL or MariaDB already has a foreign key of that name."""
    code = get_code(error)
    if code == _CANNOT_CREATE_TABLE:
        return _DUPLICATE_KEY_OF_INNODB.search(get_reason(error)) is not None
    return code == _DUPLICATE_FOREIGN_KEY
