"""Wait for transactions that started before a shadow column was backfilled.

A shadow column is a column of a new type that's filled in and then takes the original
column's name. A REPEATABLE READ transaction sees rows as they were when it began, but
always sees the current column names. So after the columns are swapped, an older
transaction would read the NULLs from before the backfill. Locks don't prevent this,
since a transaction holds no lock on a table until it first uses it. See "Caveats" in
the "Concurrency Control" chapter of the PostgreSQL manual.
"""

import time

from syzygy.database.backends import errors, timeouts
from syzygy.database.backends.base import Backend
from syzygy.utils.output import say, say_once
from syzygy.utils.redaction import describe_query

_POLL_SECONDS = 0.1
# There are nearly always short transactions to wait for, so only report longer waits.
_REPORT_AFTER_SECONDS = 1
# Find all other transactions that hold a snapshot, oldest first. They can't be filtered
# by isolation level, since PostgreSQL doesn't expose it. Vacuums and concurrent index
# builds are skipped because they don't return rows to a client. If the current role
# isn't allowed to see a transaction's details, its description has no age and shows
# "<insufficient privilege>" in place of the query.
_FIND_SNAPSHOTS = """
    SELECT virtualtransaction, concat(
        'Process ', pid, ' running as ', usename,
        ' (' || nullif(application_name, '') || ')',
        ' has had a transaction open',
        ' for ' || round(extract(epoch FROM now() - xact_start)) || ' seconds'
    ), coalesce(query, '')
    FROM pg_stat_activity JOIN pg_locks USING (pid)
    WHERE datname = current_database() AND pid <> pg_backend_pid()
        AND backend_xmin IS NOT NULL AND usename IS NOT NULL
        AND virtualxid = virtualtransaction
        AND pid NOT IN (
            SELECT pid FROM pg_stat_progress_vacuum
            UNION ALL
            SELECT pid FROM pg_stat_progress_create_index
            WHERE command LIKE '% CONCURRENTLY'
        )
    ORDER BY age(backend_xmin) DESC, xact_start
"""


def wait_for_older_transactions(backend: Backend, table: str) -> None:
    """Wait until all snapshots currently held by other sessions are released.

    This doesn't take any locks or terminate any sessions. Raise ``LockNotGranted``
    after ``GIVE_UP_AFTER`` seconds. ``table`` is only used in that error's message.
    It's the unquoted name of the table that was just backfilled.
    """
    started = time.monotonic()
    is_reported = False
    try:
        with backend.optional():
            older = _find_snapshots(backend)
    except errors.Declined as reason:  # Some hosting providers hide pg_stat_activity.
        message = f"Can't check for older transactions, so not waiting: {reason}"
        say_once("snapshots", message)
        return
    while older:
        client = next(iter(older.values()))
        seconds = time.monotonic() - started
        if seconds > timeouts.GIVE_UP_AFTER:
            raise timeouts.LockNotGranted(
                f"Gave up waiting for a transaction that started before {table} was "
                "backfilled and could read NULL from the new column. The column wasn't "
                f"changed. {client}\n"
                "Rerun the command once that transaction has ended."
            )
        if seconds > _REPORT_AFTER_SECONDS and not is_reported:
            say(f"Waiting for an older transaction to end. {client}")
            is_reported = True
        time.sleep(_POLL_SECONDS)
        current = _find_snapshots(backend)
        older = {key: current[key] for key in current if key in older}


def _find_snapshots(backend: Backend) -> dict[str, str]:
    """Return a description of each transaction with a snapshot, keyed by virtual ID."""
    rows = backend.query_rows(_FIND_SNAPSHOTS)
    return {
        key: f"{description}: {describe_query(query, 'postgresql')}"
        for key, description, query in rows
    }
