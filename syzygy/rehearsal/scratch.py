"""The scratch database."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from django.core.management import CommandError
from django.db import DatabaseError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy import internals
from syzygy.backends import get_backend


@contextmanager
def scratch_database(alias: str) -> Iterator[None]:
    """Point an alias at an empty database of the same kind, and remove it at the end.

    Django's code for test databases makes and removes it. Meanwhile, the configured databases are
    out of reach. Raises ``CommandError`` where no database can be made.
    """
    name = get_backend(connections[alias]).scratch_database.format(secrets.token_hex(5))
    scratch = {**connections.settings[alias], "NAME": name}
    scratch["TEST"] = {**scratch["TEST"], "NAME": name}
    # Connections of a pool would lead to the configured database.
    scratch["OPTIONS"] = {k: v for k, v in scratch["OPTIONS"].items() if k != "pool"}
    with internals.only_database(alias, scratch, _refuse):
        connection = connections[alias]
        # If it is interrupted while it creates the database, there may be none to remove.
        expected: tuple[type[Exception], ...] = (DatabaseError, OSError)
        try:
            _create(connection)
            expected = ()
            yield
        finally:
            with suppress(*expected):
                connection.creation.destroy_test_db(verbosity=0)
            # Django leaves connections to SQLite's databases in memory open.
            BaseDatabaseWrapper.close(connection)


def _refuse(connection: BaseDatabaseWrapper, *_: object) -> None:
    raise CommandError(f'A rehearsal can\'t use the database "{connection.alias}".')


def _create(connection: BaseDatabaseWrapper) -> None:
    try:
        internals.create_empty_test_database(connection)
    except SystemExit as error:  # Django's code prints the reason, and exits.
        what = "Can't create a scratch database. The database user may lack the right to do that."
        raise CommandError(what) from error
    if "django_migrations" in connection.introspection.table_names():
        raise CommandError("The scratch database isn't empty. Check ENGINE, OPTIONS and TEST.")
