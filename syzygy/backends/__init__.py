"""All server-specific SQL: catalog queries, locks, online DDL and triggers.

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
    """Return the backend for a connection. This is cheap, and sends no query."""
    backend_class = _BACKENDS.get(connection.vendor, Backend)
    return backend_class(connection)


def is_supported(connection: BaseDatabaseWrapper) -> bool:
    """Return whether Syzygy supports the vendor of a connection. Sends no query."""
    return connection.vendor in _BACKENDS
