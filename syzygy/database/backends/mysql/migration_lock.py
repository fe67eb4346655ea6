"""The migration lock on MySQL and MariaDB."""

from collections.abc import Generator, Iterator

from syzygy.database.backends.base import MigrationLock
from syzygy.database.backends.mysql import server

# Lock names are server-wide, so include the database in the name.
_MIGRATION_LOCK = "CONCAT('syzygy:', SHA2(DATABASE(), 224))"


class MySQLMigrationLock(MigrationLock):
    """A named lock (``GET_LOCK()``), held by the same connection that migrates."""

    advice_if_lost = (
        "Run the command again. Closing the connection releases the lock, so if a "
        "migration or signal receiver does that, remove the call or set "
        "MIGRATION_LOCK = False."
    )

    def attempt(self) -> Generator[bool, None, None]:
        """Try to take the lock, and yield whether each attempt succeeded."""
        try_lock = f"SELECT GET_LOCK({_MIGRATION_LOCK}, 0)"
        try:
            while self.backend.query_value(try_lock) != 1:
                yield False
            yield from self._confirm_session()
        finally:
            # Release only this lock, since the caller may hold others of its own.
            release = f"DO RELEASE_LOCK({_MIGRATION_LOCK})"
            server.clean_up_session(self.connection, release)

    def _confirm_session(self) -> Iterator[bool]:
        """Keep yielding whether the migration lock is still held.

        The lock belongs to the session that took it, so check that Django hasn't
        silently opened a new session, as it may after a failed rollback. There's no
        need to ask the server. If the original session has died, this still yields
        ``True``, but that's harmless because a dead session can't run any statements.
        """
        session = self.connection.connection
        while True:
            yield self.connection.connection is session

    def describe_holder(self) -> str | None:
        """Describe who holds the lock, or return ``None`` if it's free."""
        connection_id = self.backend.query_value(
            f"SELECT IS_USED_LOCK({_MIGRATION_LOCK})"
        )
        if not connection_id:
            return None
        return f"held by connection {connection_id}"
