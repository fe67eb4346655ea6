"""Watch a migration's transaction from a second session, and end it if need be."""

from collections.abc import Iterator
from contextlib import contextmanager

from syzygy.database.backends import errors
from syzygy.database.backends.base import Waiters
from syzygy.database.backends.postgresql.advisory_locks import keeping_session

# A process ID doesn't identify a transaction, because a pooler gives the process to
# another client after a commit. The start time tells this server from any other that a
# load balancer may choose.
_MARK = (
    "concat(extract(epoch FROM pg_postmaster_start_time()), ':', pid, ':', virtualxid)"
)
_TRANSACTIONS = "pg_locks WHERE locktype = 'virtualxid' AND granted"
_READ_MARK = f"SELECT {_MARK} FROM {_TRANSACTIONS} AND pid = pg_backend_pid()"
_FIND_MARK = f"SELECT pid FROM {_TRANSACTIONS} AND {_MARK} = %s"
_TERMINATE = f"SELECT pg_terminate_backend(pid) FROM {_TRANSACTIONS} AND {_MARK} = %s"
# Find who waits for a row, or to read or write a table. Only the first session in a
# row's queue waits for the transaction itself, hence the recursion. Leave out backups,
# maintenance, monitors and other "migrate" commands, as far as this login may see what
# they're running. Nobody counts while the migration is itself waiting for a table,
# since the lock timeout limits that queue, and a retry may well succeed.
_FIND_WAITERS = rf"""
    WITH RECURSIVE waiting AS MATERIALIZED (
        SELECT pid, virtualtransaction, pg_blocking_pids(pid) AS blockers FROM pg_locks
        WHERE NOT granted AND (
            locktype IN ('transactionid', 'tuple')
            OR mode IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')
        )
    ), blocked (pid, id) AS (
        SELECT pid, NULL::text FROM {_TRANSACTIONS} AND {_MARK} = %s
            AND pid NOT IN (
                SELECT pid FROM pg_locks WHERE locktype = 'relation' AND NOT granted
            )
        UNION SELECT waiting.pid, virtualtransaction
        FROM waiting JOIN blocked ON blocked.pid = ANY(blockers)
    )
    SELECT id FROM blocked JOIN pg_stat_activity USING (pid)
    WHERE id IS NOT NULL AND application_name <> 'pg_dump'
        AND coalesce(backend_type, 'client backend') = 'client backend'
        AND query !~* '^\s*(ANALYZE|VACUUM)\M|\mpg_\w*(size|slot|stat)'
        AND query !~ '\m(syzygy_|django_migrations\M)'
"""
_NOT_FOUND = "Its transaction wasn't found, probably because it had committed."


class PostgreSQLWaiters(Waiters):
    """Only :meth:`mark_transaction` runs on the migration's own connection."""

    def mark_transaction(self) -> str:
        """Return the server, process and virtual ID of the open transaction."""
        with self.backend.optional():
            return str(self.backend.query_value(_READ_MARK))

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Hold on to a pooler's slot, or else the waiting clients would take it."""
        with keeping_session(self.backend):
            # Only the login may end its own sessions, not a role that it has assumed.
            self.backend.execute("SET LOCAL ROLE NONE")
            yield

    def find(self, mark: str) -> set[object]:
        """Return the virtual IDs of the transactions that wait."""
        if not self.backend.query_rows(_FIND_MARK, mark):
            # After a COMMIT, the migration may need this very slot of a small pooler.
            raise errors.Declined(_NOT_FOUND)
        # A transaction would otherwise see the same pg_stat_activity every time.
        self.backend.execute("SELECT pg_stat_clear_snapshot()")
        return set(self.backend.query_values(_FIND_WAITERS, mark))

    def roll_back(self, mark: str) -> None:
        """End the session that's running the marked transaction."""
        if not self.backend.query_value(_TERMINATE, mark):
            raise errors.Declined(_NOT_FOUND)
