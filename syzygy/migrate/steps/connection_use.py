"""Notice when the project's code uses any of Django's connections, in any thread."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakSet

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from syzygy.database.backends.base import own_connections
from syzygy.utils.internals import replacing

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
    wrapped: set[BaseDatabaseWrapper] = set()
    stack = ExitStack()

    def execute(run: Callable[..., object], sql: object, *args: Any) -> object:
        *_, context = args
        report(context["connection"], str(sql))
        return run(sql, *args)

    def wrap(connection: BaseDatabaseWrapper) -> None:
        if connection in wrapped or connection in own_connections:
            return
        wrapped.add(connection)
        original = connection.create_cursor

        def create_cursor(name: str | None = None) -> object:
            report(connection, "")  # Its copy() and callproc() bypass execute wrappers.
            return original(name)

        stack.enter_context(replacing(connection, "create_cursor", create_cursor))
        # Don't append it, since execute_wrapper() pops the last one when it exits.
        connection.execute_wrappers.insert(0, execute)
        stack.callback(connection.execute_wrappers.remove, execute)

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
        stack.close()
