"""The default quorum backend, which keeps its state in the database being migrated."""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import DatabaseError, Error, IntegrityError, NotSupportedError, models
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.database.backends import get_backend
from syzygy.database.backends.base import QUORUM_TABLE, OwnQuery
from syzygy.database.backends.errors import get_reason
from syzygy.quorum.backends.base import QuorumBackend

__all__ = ["DatabaseQuorum"]

# These are plain SQL so that ORM caches and database routers don't interfere.
_SELECT = "SELECT value FROM {table} WHERE expires > {now} AND name IN ({names})"
_UPDATE = "UPDATE {table} SET value = %s, expires = {now} + %s WHERE name = %s"
_INSERT = "INSERT INTO {table} (value, expires, name) VALUES (%s, {now} + %s, %s)"
_DELETE_EXPIRED = "DELETE FROM {table} WHERE expires <= {now}"


class DatabaseQuorum(QuorumBackend):
    """A quorum backend that stores JSON in ``syzygy_quorum``, creating it if needed.

    This is the default. The table is next to ``django_migrations``, so it doesn't need
    namespaces, and its entries expire by the server's clock. Each write commits at once
    on the connection that ``migrate`` already has, so a process that freezes never
    holds up the others.

    The methods raise ``CommandError`` if the table can't be used.
    """

    def prepare(self, connection: BaseDatabaseWrapper) -> None:
        """Create the table if it's missing, and delete its expired entries."""
        self._backend = get_backend(connection)
        is_supported = bool(self._backend.server.sql_unix_time)
        if not is_supported or not connection.get_autocommit():
            raise CommandError(
                "--quorum can't coordinate through the database inside a transaction "
                "or on an unsupported server. Nothing was applied. To use a shared "
                "cache instead, set MIGRATION_QUORUM_BACKEND in every cluster."
            )
        with self._using_table():
            if not self._find_table():
                try:
                    self._create_table()
                except DatabaseError:
                    # Another cluster may have created it first.
                    if not self._find_table():
                        raise
            with suppress(DatabaseError):  # The next command can delete them.
                self._backend.execute(self._format(_DELETE_EXPIRED))

    def read_many(self, namespace: str, names: Iterable[str]) -> list[Any]:
        """Return the values of the given entries, except expired or invalid ones."""
        names = list(names)
        sql = self._format(_SELECT, names=", ".join(["%s"] * len(names)))
        with self._using_table():
            documents = self._backend.query_values(sql, *names)
        values = []
        for document in documents:
            # Less trusted users may be able to write to the table.
            with suppress(ValueError, RecursionError):
                values.append(json.loads(document))
        return values

    def write(self, namespace: str, name: str, value: object, timeout: int) -> None:
        """Set an entry, which expires after ``timeout`` seconds."""
        execute = self._backend.execute
        row = json.dumps(value), timeout, name
        with self._using_table():
            if execute(self._format(_UPDATE), *row):
                return
            try:
                execute(self._format(_INSERT), *row)
            except IntegrityError:  # Another process has just inserted the entry.
                execute(self._format(_UPDATE), *row)

    def _format(self, template: str, names: str = "") -> str:
        now = self._backend.server.sql_unix_time
        # A process that has lost the migration lock must still be able to report that.
        return OwnQuery(template.format(table=self._table, now=now, names=names))

    def _find_table(self) -> bool:
        """Work out the table's qualified name, and return whether it exists."""
        found = self._backend.catalog.find_beside_history([QUORUM_TABLE])
        self._table = found.prefix + QUORUM_TABLE
        self._quoted_table = found.prefix + self._backend.quote(QUORUM_TABLE)
        return bool(found.names)

    def _create_table(self) -> None:
        class QuorumRow(models.Model):  # noqa: DJ008 - it is never shown
            # The grants that are copied from django_migrations include its sequence's.
            id = models.BigAutoField(primary_key=True)
            name = models.CharField(max_length=64)
            value = models.TextField()
            expires = models.FloatField()

            class Meta:
                apps = Apps()
                app_label = "syzygy"
                db_table = self._quoted_table
                constraints = [
                    models.UniqueConstraint(
                        fields=["name"], name=f"{QUORUM_TABLE}_name"
                    )
                ]

        ddl = self._backend.ddl
        sql = ddl.get_create_table_sql(QuorumRow) + ddl.get_grant_sql(self._table)
        try:
            # A publication of all tables skips an unlogged one, which would otherwise
            # stall the subscribers. If a crash empties it, a new round begins.
            self._backend.execute_all(sql + ddl.get_unlogged_sql(self._table))
        except NotSupportedError:
            self._backend.execute_all(sql)

    @contextmanager
    def _using_table(self) -> Iterator[None]:
        # A migration may have failed because its session was terminated, and the other
        # clusters still have to be told, or the next one would start it again. Only
        # reconnect if necessary, since on MySQL that loses the migration lock.
        connection = self._backend.connection
        try:
            if connection.connection is not None and not connection.is_usable():
                connection.close()
            yield
        except Error as error:
            message = f"The table {QUORUM_TABLE} can't be used: {get_reason(error)}"
            raise CommandError(message) from error
