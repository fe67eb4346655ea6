"""Notice when the project's code uses any of Django's connections, in any thread."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from weakref import WeakSet

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from syzygy.database.backends.base import own_connections

# Django only lists the current thread's connections, but a pool of threads can keep
# theirs open from one migration to the next. The async ORM does that, for example.
_opened: WeakSet[BaseDatabaseWrapper] = WeakSet()


@receiver(connection_created)
def _remember(connection: BaseDatabaseWrapper, **kwargs: object) -> None:
    _opened.add(connection)


@contextmanager
def reporting_use(report: Callable[[BaseDatabaseWrapper, str], None]) -> Iterator[None]:
    """Call ``report(connection, sql)`` before each statement that runs in the block.

    It's also called, without any SQL, when a connection is opened or creates a cursor.
    The connections that Syzygy opens for itself are left out.
    """
    # Maps each connection to its original create_cursor().
    wrapped: dict[BaseDatabaseWrapper, Callable[..., object]] = {}

    def execute(run: Callable[..., object], sql: object, *args: Any) -> object:
        *_, context = args
        report(context["connection"], str(sql))
        return run(sql, *args)

    def create_cursor(connection: BaseDatabaseWrapper, name: object = None) -> object:
        report(connection, "")  # Its copy() and callproc() bypass execute wrappers.
        return wrapped[connection](name)

    def wrap(connection: BaseDatabaseWrapper) -> None:
        if connection not in wrapped and connection not in own_connections:
            wrapped[connection] = connection.create_cursor
            vars(connection)["create_cursor"] = partial(create_cursor, connection)
            # Don't append it, since execute_wrapper() pops the last one when it exits.
            connection.execute_wrappers.insert(0, execute)

    def report_opening(connection: BaseDatabaseWrapper, **kwargs: object) -> None:
        wrap(connection)
        if connection in wrapped:
            report(connection, "")

    connection_created.connect(report_opening)
    try:
        for connection in [*connections.all(initialized_only=True), *_opened]:
            wrap(connection)
        yield
    finally:
        connection_created.disconnect(report_opening)
        for connection, original in list(wrapped.items()):
            vars(connection)["create_cursor"] = original
            connection.execute_wrappers.remove(execute)
