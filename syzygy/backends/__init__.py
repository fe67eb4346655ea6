"""All SQL that is specific to a database server: catalog queries, locks, online DDL and triggers.

The other packages ask :func:`get_backend` for a :class:`~syzygy.backends.base.Backend`,
whose methods document the questions that each server has to answer.
"""

from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.backends.base import Backend
from syzygy.backends.mysql import MySQLBackend
from syzygy.backends.postgresql import PostgreSQLBackend
from syzygy.backends.sqlite import SQLiteBackend

_BACKENDS: dict[str, type[Backend]] = {
    "mysql": MySQLBackend,
    "postgresql": PostgreSQLBackend,
    "sqlite": SQLiteBackend,
}


def get_backend(connection: BaseDatabaseWrapper) -> Backend:
    """Return the backend for a connection. Creating one costs nothing, and sends no query."""
    return _BACKENDS.get(connection.vendor, Backend)(connection)


def is_supported(connection: BaseDatabaseWrapper) -> bool:
    """Return whether Syzygy has a backend for the vendor of a connection. Sends no query."""
    return connection.vendor in _BACKENDS
