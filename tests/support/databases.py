"""Create, empty and drop the databases defined in ``tests.settings``."""

from pathlib import Path

from django.db import connections

from tests.settings import VENDOR

_FIND_SCHEMAS = """
    SELECT quote_ident(nspname) FROM pg_namespace
    WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'
"""


def create_database(alias: str) -> None:
    """Create an empty database, dropping the existing one if there is one."""
    connection = connections[alias]
    name = str(connection.settings_dict["NAME"])
    connection.close()
    if connection.vendor == "sqlite":
        Path(name).unlink(missing_ok=True)
        return
    with connection._nodb_cursor() as cursor:
        force = " WITH (FORCE)" if connection.vendor == "postgresql" else ""
        cursor.execute(f"DROP DATABASE IF EXISTS {name}{force}")
        cursor.execute(f"CREATE DATABASE {name}")


def drop_database(alias: str) -> None:
    connection = connections[alias]
    create_database(alias)
    if connection.vendor != "sqlite":
        with connection._nodb_cursor() as cursor:
            cursor.execute(f"DROP DATABASE {connection.settings_dict['NAME']}")


def empty_database(alias: str) -> None:
    """Drop all the tables, along with any PostgreSQL schemas that a test created."""
    if VENDOR == "postgresql":  # Recreating the database takes four times as long.
        with connections[alias].cursor() as cursor:
            cursor.execute(_FIND_SCHEMAS)
            schemas = ", ".join(name for (name,) in cursor.fetchall())
            cursor.execute(f"DROP SCHEMA {schemas} CASCADE; CREATE SCHEMA public")
    else:
        create_database(alias)
