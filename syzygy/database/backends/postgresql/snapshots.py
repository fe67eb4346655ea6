"""Waits for the transactions that would read a shadow column as it was when empty.

A transaction with REPEATABLE READ sees the rows as they were when it began, but always
the current names of the columns. Until it first uses a table, it has no lock that would
delay the swap of two columns. See "Caveats" in the chapter on concurrency control of
PostgreSQL's manual.
"""

import time

from syzygy.database.backends import errors, timeouts
from syzygy.database.backends.base import Backend
from syzygy.utils.output import say, say_once

_POLL_SECONDS = 0.1
# Short transactions end all the time, so only a longer wait is reported.
_REPORT_AFTER_SECONDS = 1
# The other transactions that have a snapshot, the oldest first. The server doesn't tell
# their isolation levels, and shows their age and query only to some roles. Vacuums and
# concurrent index builds return no rows to a client.
_FIND_SNAPSHOTS = """
    SELECT virtualtransaction, concat(
        'Process ', pid, ' of the role ', usename,
        ' (' || nullif(application_name, '') || ')',
        ' has had a transaction open',
        ' for ' || round(extract(epoch FROM now() - xact_start)) || ' seconds',
        ': ' || left(query, 60)
    )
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
    """Wait until each snapshot that another session has now is released.

    Takes no lock, and ends no session. ``table`` is the unquoted name of the table that
    was backfilled. Raises ``LockNotGranted`` after ``GIVE_UP_AFTER`` seconds.
    """
    started = time.monotonic()
    is_reported = False
    try:
        with backend.optional():
            older = _find_snapshots(backend)
    except errors.Declined as reason:  # Some hosts hide pg_stat_activity.
        message = f"Not waiting for older transactions, as they can't be read: {reason}"
        say_once("snapshots", message)
        return
    while older:
        client = next(iter(older.values()))
        seconds = time.monotonic() - started
        if seconds > timeouts.GIVE_UP_AFTER:
            raise timeouts.LockNotGranted(
                f"Gave up waiting for a transaction that is older than the backfill of "
                f"{table}, and could read NULL from the new column. The column wasn't "
                f"changed. {client}\n"
                "Run the command again when that transaction has ended."
            )
        if seconds > _REPORT_AFTER_SECONDS and not is_reported:
            say(f"Waiting for an older transaction to end. {client}")
            is_reported = True
        time.sleep(_POLL_SECONDS)
        current = _find_snapshots(backend)
        older = {key: current[key] for key in current if key in older}


def _find_snapshots(backend: Backend) -> dict[str, str]:
    """Return a description of each transaction with a snapshot, by its virtual ID."""
    rows = backend.query_rows(_FIND_SNAPSHOTS)
    return {key: " ".join(description.split()) for key, description in rows}
