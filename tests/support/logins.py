"""Connect to the test database with different settings or fewer privileges."""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager

from django.db import connection

from tests.support.books import Books
from tests.support.sql import execute


@contextmanager
def connecting_with(books: Books, changes: Mapping[str, object]) -> Iterator[None]:
    """Reconnect with ``changes`` applied to the database settings."""
    with books.monkeypatch.context() as patch, closing(connection):
        connection.close()
        for name, value in changes.items():
            patch.setitem(connection.settings_dict, name, value)
        yield


def get_user() -> str:
    """Return the user name that :func:`as_user` and :func:`as_role` log in with."""
    return f"user_{connection.settings_dict['NAME']}"[-32:]


@contextmanager
def as_user(books: Books, privileges: str, limits: str = "") -> Iterator[None]:
    """Connect to MySQL as a user with only ``privileges``, on the test database."""
    database = connection.settings_dict["NAME"]
    user = get_user()
    execute(f"CREATE USER '{user}' IDENTIFIED BY 'secret' {limits}")
    try:
        execute(f"GRANT {privileges} ON {database}.* TO '{user}'")
        with connecting_with(books, {"USER": user, "PASSWORD": "secret"}):
            yield
    finally:
        execute(f"DROP USER '{user}'")


@contextmanager
def as_role(books: Books, *withheld: str, limits: str = "") -> Iterator[None]:
    """Connect to PostgreSQL as a role that owns the tables but isn't a superuser.

    ``withheld`` lists privileges to revoke, such as "SELECT ON pg_locks".
    """
    user = get_user()
    execute(f"CREATE ROLE {user} LOGIN PASSWORD 'secret' {limits}")
    try:
        execute(f"GRANT ALL ON SCHEMA public TO {user}")
        for table in connection.introspection.table_names():
            execute(f"ALTER TABLE {table} OWNER TO {user}")
        for privilege in withheld:
            execute(f"REVOKE {privilege} FROM PUBLIC, {user}")
        with connecting_with(books, {"USER": user, "PASSWORD": "secret"}):
            yield
    finally:
        for privilege in withheld:
            execute(f"GRANT {privilege} TO PUBLIC")
        execute(f"REASSIGN OWNED BY {user} TO CURRENT_USER")
        execute(f"DROP OWNED BY {user}; DROP ROLE {user}")
