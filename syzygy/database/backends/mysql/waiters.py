"""Watch a transaction from its own session, between two of the project's statements."""

from contextlib import closing
from typing import Any

from syzygy.database.backends import errors
from syzygy.database.backends.base import Waiters
from syzygy.database.backends.mysql import server

# A transaction keeps its locks until it has restored every row, which can take longer
# than finishing would. See docs/speed.rst for how long this many rows take.
MOST_ROWS = 100_000

_SAVEPOINT = "syzygy_watched"
_READ_TRANSACTION = """
    SELECT trx_id, trx_rows_modified FROM information_schema.innodb_trx
    WHERE trx_mysql_thread_id = connection_id()
"""
_FIND_WAITERS = """
    SELECT requesting_engine_transaction_id FROM performance_schema.data_lock_waits
    WHERE blocking_engine_transaction_id = %s
"""
_FIND_WAITERS_ON_MARIADB = """
    SELECT requesting_trx_id FROM information_schema.innodb_lock_waits
    WHERE blocking_trx_id = %s
"""


class MySQLWaiters(Waiters):
    """Every method runs on the migration's own connection, and nothing is killed."""

    def mark_transaction(self) -> str:
        """Set a savepoint, which any commit destroys, including DDL's implicit one."""
        with self.backend.optional():
            self._query(f"SAVEPOINT {_SAVEPOINT}")
        return _SAVEPOINT

    def find(self, mark: str) -> set[object]:
        """Return who waits for the transaction's rows, if it's still quick to undo."""
        # If the project's last query was a script, the driver only reads its remaining
        # results now. An error among those is the migration's, so let it through.
        self._query("DO 0")
        is_mariadb = server.is_mariadb(self.connection)
        sql = _FIND_WAITERS_ON_MARIADB if is_mariadb else _FIND_WAITERS
        with self.backend.optional():
            if not is_mariadb and self._query("SELECT @@performance_schema") == [(0,)]:
                raise errors.Declined("The Performance Schema is turned off.")
            transactions = self._query(_READ_TRANSACTION)
            if not transactions:
                return set()  # It hasn't used an InnoDB table yet.
            [(transaction_id, changed_rows)] = transactions
            if changed_rows >= MOST_ROWS:
                raise errors.Declined("It had changed too many rows to undo quickly.")
            return set(self._query(sql, transaction_id))

    def roll_back(self, mark: str) -> None:
        """Roll back, as long as that undoes everything since the mark."""
        if not self._can_restore_all_tables():
            raise errors.Declined("It had used a table that can't roll back.")
        try:
            with self.backend.optional():
                self._query(f"RELEASE SAVEPOINT {mark}")
        except errors.Declined as error:
            raise errors.Declined("It had committed some of its work.") from error
        self._query("ROLLBACK")

    def _can_restore_all_tables(self) -> bool:
        """Return whether a rollback would be complete, without undoing anything.

        Returning to a savepoint gives a warning if the transaction has ever written to
        a table such as MyISAM's, even through a trigger or before that savepoint.
        """
        try:
            with self.backend.optional():
                self._query("SAVEPOINT syzygy_trial")
                self._query("ROLLBACK TO SAVEPOINT syzygy_trial")
                return self._query("SELECT @@warning_count") == [(0,)]
        except errors.Declined:
            return False  # Once an Aria table is involved, MariaDB has no savepoints.

    def _query(self, sql: str, *params: object) -> list[Any]:
        # Use the driver's cursor, since this is called from an execute wrapper.
        with (
            self.connection.wrap_database_errors,
            closing(self.connection.connection.cursor()) as cursor,
        ):
            cursor.execute(sql, params or None)
            return list(cursor.fetchall())
