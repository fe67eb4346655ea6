"""Helpers for a connection to MySQL or MariaDB."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from django.db.backends.base.base import BaseDatabaseWrapper

if TYPE_CHECKING:
    # At runtime, this import fails unless a MySQL driver is installed.
    from django.db.backends.mysql.base import DatabaseWrapper


def is_mariadb(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the server is MariaDB."""
    return bool(getattr(connection, "mysql_is_mariadb", False))


def get_version(connection: BaseDatabaseWrapper) -> tuple[int, ...]:
    """Return the version of the server, such as ``(8, 4, 2)``."""
    mysql_connection = cast("DatabaseWrapper", connection)
    return mysql_connection.mysql_version


def clean_up_session(
    connection: BaseDatabaseWrapper, sql: str, params: Sequence[object] | None = None
) -> None:
    """Run a statement that resets session state, unless the session has already ended.

    This uses the driver's cursor, because Django's cursors refuse to work until a
    failed transaction is rolled back.
    """
    driver_connection = connection.connection
    if driver_connection is not None and connection.is_usable():
        with connection.wrap_database_errors:
            driver_connection.cursor().execute(sql, params)
