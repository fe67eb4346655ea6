"""The separate connections whose open transactions hold the advisory locks.

Opening a connection takes as long as a small migration. So a command for many tenants
keeps one connection open from one tenant's lock to the next.
"""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from syzygy.backends.base import Backend


class _Owner(NamedTuple):
    """Who may use a connection. A forked process must not use that of its parent."""

    process_id: int
    alias: str


# The connections that hold no lock at the moment.
_idle: ContextVar[dict[_Owner, BaseDatabaseWrapper] | None] = ContextVar(
    "idle", default=None
)


@contextmanager
def reusing_lock_connections() -> Iterator[None]:
    """Make :func:`lock_cursor` keep its connection until the end of the block."""
    idle: dict[_Owner, BaseDatabaseWrapper] = {}
    token = _idle.set(idle)
    try:
        yield
    finally:
        _idle.reset(token)
        for owner, connection in idle.items():
            if owner.process_id == os.getpid():
                connection.close()


@contextmanager
def lock_cursor(backend: Backend) -> Iterator[CursorWrapper]:
    """Provide a cursor of a separate connection. Its locks end with the block."""
    idle = _idle.get()
    if idle is None:
        connection = backend.copy_connection()
        with closing(connection), connection.cursor() as cursor:
            yield cursor
        return
    owner = _Owner(os.getpid(), backend.connection.alias)
    if owner in idle:
        connection = idle.pop(owner)
        if not connection.is_usable():
            # The server has closed the idle connection. Django opens a new one.
            connection.close()
    else:
        connection = backend.copy_connection()
    try:
        with connection.cursor() as cursor:
            yield cursor
    finally:
        if owner not in idle and _try_rollback(connection):
            idle[owner] = connection
        else:
            connection.close()


def _try_rollback(connection: BaseDatabaseWrapper) -> bool:
    """End the transaction of a connection. Return whether the connection works."""
    if connection.connection is None:
        return False
    try:
        # In autocommit mode, the method rollback() of psycopg2 does nothing.
        with connection.wrap_database_errors, connection.cursor() as cursor:
            cursor.execute("ROLLBACK")
    except Error:
        return False
    return True
