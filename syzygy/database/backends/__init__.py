"""Server-specific SQL: catalog queries, locks, online DDL, triggers and replicas.

The other packages ask :func:`get_backend` for a ``Backend``. Begin with ``base.py``,
which documents the questions that each server has to answer, in components such as
``backend.features`` and ``backend.catalog``. ``postgresql/``, ``mysql/`` and
``sqlite/`` answer them. The other modules serve all three, such as ``editor.py``, which
extends Django's schema editor, and ``timeouts.py``, which retries a statement after a
lock timeout. ``readiness.py`` is ``check --deploy``.
"""

from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.module_loading import import_string

from syzygy.database.backends.base import Backend

# The classes are imported on demand, because most projects use only one of them.
_BACKENDS = {
    "mysql": "syzygy.database.backends.mysql.backend.MySQLBackend",
    "postgresql": "syzygy.database.backends.postgresql.backend.PostgreSQLBackend",
    "sqlite": "syzygy.database.backends.sqlite.backend.SQLiteBackend",
}


def get_backend(connection: BaseDatabaseWrapper) -> Backend:
    """Return the backend for a connection. This is cheap, and sends no query."""
    if not is_supported(connection):
        return Backend(connection)
    backend_class: type[Backend] = import_string(_BACKENDS[connection.vendor])
    return backend_class(connection)


def is_supported(connection: BaseDatabaseWrapper) -> bool:
    """Return whether Syzygy supports the vendor of a connection. Sends no query."""
    return connection.vendor in _BACKENDS
