"""Tells the errors of a database apart, so that each caller handles only the one it expects.

The codes are PostgreSQL's SQLSTATEs (appendix A of its manual), and the error numbers
of MySQL and MariaDB.
"""

from django.db import DataError, Error, IntegrityError

# A trigger has raised an error: PL/pgSQL's RAISE, and SIGNAL.
_RAISED_BY_TRIGGER = {"P0001", 1644}
# Rejected values that the MySQL drivers report as OperationalError: NULL, a truncated
# or an incorrect value, invalid JSON, a result out of range, and a check on MySQL and
# on MariaDB.
_REJECTED_BY_MYSQL = {1138, 1265, 1292, 1366, 1411, 1690, 3140, 3141, 3819, 4025}

# A table or a column doesn't exist.
UNDEFINED_TABLE = {"42P01", 1146}
UNDEFINED_COLUMN = {"42703", 1054}
# The limit on the duration of a statement is exceeded: on PostgreSQL, MySQL and
# MariaDB.
STATEMENT_TIMEOUT = {"57014", 3024, 1969}
# A lock timeout or a deadlock.
LOCK_NOT_GRANTED = {"55P03", "40P01", 1205, 1213}
# The session or the server is read-only.
READ_ONLY = {"25006", 1290, 1792, 1836}
# What MySQL says if a statement runs a second time: its object exists already, or no
# longer.
ALREADY_DONE = {1050, 1051, 1060, 1061, 1091}
DUPLICATE_FOREIGN_KEY = 1826
# The user is missing a privilege on a table, a column, a database or the server.
ACCESS_DENIED = {"42501", 1142, 1143, 1044, 1227}


def get_code(error: Error) -> str | int | None:
    """Return the server's code for an error, or ``None`` if it has none."""
    cause = error.__cause__
    sqlstate: str | None = getattr(cause, "sqlstate", None) or getattr(
        cause, "pgcode", None
    )
    if error.args and isinstance(error.args[0], int):
        return error.args[0]
    return sqlstate


def get_reason(error: BaseException) -> str:
    """Return the first line of an error's message, without MySQL's error number."""
    message = str(error.args[-1] if error.args else error)
    return message.strip().partition("\n")[0]


def is_caused_by_rows(error: Error) -> bool:
    """Return whether the server has rejected the values of a row, rather than the statement."""
    if isinstance(error, (DataError, IntegrityError)):
        return True
    return get_code(error) in _RAISED_BY_TRIGGER | _REJECTED_BY_MYSQL
