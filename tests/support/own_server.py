"""A separate database server for tests that change server-wide state."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from django.db import connection, connections

from tests.settings import VENDOR
from tests.support.databases import create_database
from tests.support.plugin import leave_out
from tests.support.servers import (
    HOST,
    PASSWORD,
    USER,
    ServerUnavailable,
    throwaway_server,
)


def get_server_kind() -> str:
    """Return the kind of server that the other tests use, such as "postgresql17"."""
    server: Any = connection
    if VENDOR == "postgresql":
        return f"postgresql{server.pg_version // 10000}"
    return "mariadb" if server.mysql_is_mariadb else "mysql"


@contextmanager
def own_server(*options: str) -> Iterator[None]:
    """Start a new server with ``options`` and point this process's databases at it."""
    with ExitStack() as stack:
        try:
            port = stack.enter_context(throwaway_server(get_server_kind(), options))
        except ServerUnavailable as error:
            leave_out(f"a server to start ({error})")
        address = {"HOST": HOST, "PORT": port, "USER": USER, "PASSWORD": PASSWORD}
        for alias in connections:
            stack.enter_context(patch.dict(connections[alias].settings_dict, address))
            create_database(alias)
        stack.callback(connections.close_all)
        yield
