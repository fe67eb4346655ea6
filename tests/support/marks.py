"""Marks and conditions for the databases and pipelines that a test covers."""

import pytest
from django.db import connection

from tests.settings import VENDOR

only_postgresql = pytest.mark.skipif(
    VENDOR != "postgresql", reason="It is about PostgreSQL."
)
only_mysql = pytest.mark.skipif(
    VENDOR != "mysql", reason="It is about MySQL and MariaDB."
)
only_servers = pytest.mark.skipif(
    VENDOR == "sqlite", reason="SQLite has no online DDL."
)
both_pipelines = pytest.mark.parametrize(
    "first_step", [[], ["--pre-deploy"]], ids=["plain", "two-stages"]
)


def is_mariadb() -> bool:
    return bool(getattr(connection, "mysql_is_mariadb", False))


def copies_online() -> bool:
    """Return whether the server can do most table copies without blocking writes."""
    return is_mariadb() and connection.get_database_version() >= (11, 2)


def is_mysql_9() -> bool:
    """Return whether the server is MySQL 9 or later."""
    is_mysql = VENDOR == "mysql" and not is_mariadb()
    return is_mysql and connection.get_database_version() >= (9,)
