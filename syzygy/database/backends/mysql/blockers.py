"""Find the sessions that block a statement, and wait for them outside the lock queue.

While a DDL statement is waiting for a table's lock, any transaction that has read the
table and then writes to it fails with a deadlock. Each retry puts the statement back in
the queue and can break more of the application's transactions, so it's better not to
retry until the blocking session has finished.

Only the Performance Schema knows who holds a metadata lock, and on MariaDB it doesn't
track that by default. Without it, every open transaction on the server is a candidate.
"""

import time
from dataclasses import dataclass, field, replace

from syzygy.analysis.sql import text
from syzygy.database.backends.base import Backend, Blocker
from syzygy.database.backends.mysql import online, server
from syzygy.utils.redaction import describe_query

# Convert the query text to ASCII, since it may contain binary values that the driver
# can't decode.
_FIND_HOLDERS = """
    SELECT processlist_id, owner_event_id, coalesce(processlist_time, 0),
        object_name, true, convert(processlist_info USING ascii)
    FROM performance_schema.metadata_locks
    JOIN performance_schema.threads ON thread_id = owner_thread_id
    WHERE object_type = 'TABLE' AND object_schema = database() AND object_name IN %s
        AND lock_status = 'GRANTED' AND processlist_id <> connection_id()
"""
# Lists open transactions, likeliest blocker first. Requires the PROCESS privilege.
_FIND_TRANSACTIONS = """
    SELECT id, trx_started, timestampdiff(SECOND, trx_started, now()) AS age,
        coalesce(db, 'no database'), coalesce(db = database(), true)
    FROM information_schema.innodb_trx
    JOIN information_schema.processlist ON id = trx_mysql_thread_id
    WHERE id <> connection_id() ORDER BY age = 0, db <=> database() DESC, age DESC
"""
_FIND_TABLES_IN_USE = """
    SHOW OPEN TABLES WHERE `Database` = database() AND `Table` IN %s AND In_use > 0
"""
_SINGLE_DDL = r"^(ALTER|CREATE|DROP|OPTIMIZE|RENAME|TRUNCATE) [^;]*$"
_LISTED_CANDIDATES = 3
_POLL_SECONDS = 0.5
# The longest time to wait for the candidates before retrying, in seconds. There has to
# be a limit, because the real blocker may not be among them.
_MAX_WAIT_FOR_CANDIDATES = 60


@dataclass(frozen=True)
class _Activity:
    """A lock or transaction that belongs to another session.

    Two readings of the same lock or transaction compare equal. ``place`` is the locked
    table, or the transaction's default database. ``is_local`` is false if that database
    isn't the one being migrated.
    """

    process: int
    start: object
    seconds: int = field(compare=False)
    place: str = field(compare=False)
    is_local: bool = field(compare=False)
    query: str | None = field(default=None, compare=False)


@dataclass(frozen=True, kw_only=True)
class _Holders(Blocker):
    """The locks that the server reports on ``tables``, which block the statement.

    All of them have to be released before a retry is worthwhile.
    """

    tables: list[str]
    locks: set[_Activity]

    def wait(self, backend: Backend, attempts: int, deadline: float) -> None:
        remaining = self.locks
        while time.monotonic() < deadline:
            remaining = remaining & _read_locks(backend, self.tables)
            if not remaining:
                return
            time.sleep(_POLL_SECONDS)


@dataclass(frozen=True, kw_only=True)
class _Candidates(Blocker):
    """The open transactions that might be blocking the statement.

    This is used when the server doesn't report who holds the lock. Any of these
    transactions could be the holder, so a retry may succeed as soon as one ends.
    """

    tables: list[str]
    transactions: list[_Activity]
    # Whether SHOW OPEN TABLES reported the tables as in use when the candidates were
    # found. This detects LOCK TABLES, which can block without an open transaction.
    was_in_use: bool

    def wait(self, backend: Backend, attempts: int, deadline: float) -> None:
        if attempts == 1:
            # Candidates are picked by age, but after only one attempt, the blocking
            # transaction may not be noticeably older than the others. Retry without
            # waiting, since the caller has already paused briefly.
            return
        # Our statement waited for the whole lock timeout, so watch the transactions
        # that are older than that. A newer one may have been open only because it was
        # stuck behind our statement, so watch it only if it's still open now that the
        # statement has stopped waiting.
        min_age = max(1, backend.locks.get_lock_timeout() or 0) + 1
        watched = {txn for txn in self.transactions if txn.seconds >= min_age}
        if not watched:
            return
        watched |= set(self.transactions) & set(_read_transactions(backend))
        has_likely_holder = self.was_in_use or any(txn.is_local for txn in watched)
        began = time.monotonic()
        seconds = min(2**attempts, _MAX_WAIT_FOR_CANDIDATES)
        while time.monotonic() < min(began + seconds, deadline):
            transactions = set(_read_transactions(backend))
            if not watched.issubset(transactions):
                return
            if self.was_in_use and not _is_in_use(backend, self.tables):
                return
            has_clients = any(txn.is_local for txn in transactions - watched)
            if has_likely_holder and has_clients:
                # The lock is probably still held, and other transactions are running in
                # this database. A retry would likely fail and could make them deadlock
                # while it waits for the lock, so put it off for longer.
                seconds = _MAX_WAIT_FOR_CANDIDATES
            time.sleep(_POLL_SECONDS)


def find_blocker(backend: Backend, statement: str) -> Blocker:
    """Return the sessions blocking a statement, or likely candidates if unknown."""
    is_ddl = online.matches(statement, _SINGLE_DDL)
    tables = _find_tables(backend, statement) if is_ddl else []
    transactions = _read_transactions(backend)
    locks = _read_locks(backend, tables)
    if locks:
        # When our statement timed out, the queries waiting behind it got their locks.
        # They didn't block it and will soon finish, so look again after a moment and
        # keep only the locks that are still held.
        time.sleep(_POLL_SECONDS)
        locks &= _read_locks(backend, tables)
    if locks:
        return _Holders(_describe_holder(locks), tables=tables, locks=locks)
    description = _describe_candidates(transactions)
    if not is_ddl:
        return Blocker(description)
    return _Candidates(
        description,
        tables=tables,
        transactions=transactions,
        was_in_use=_is_in_use(backend, tables),
    )


def _find_tables(backend: Backend, ddl: str) -> list[str]:
    """Return the tables that a DDL statement names and has to lock exclusively."""
    names = [text.find_table(ddl, "mysql")]
    if not server.is_mariadb(backend.connection):
        pattern = rf"\bREFERENCES ({text.QUALIFIED_NAME})"
        names += text.find_captures(ddl, pattern, "mysql")
    return [text.unquote(name) for name in names]


def _read_locks(backend: Backend, tables: list[str]) -> set[_Activity]:
    rows = backend.query_if_permitted(_FIND_HOLDERS, tables) if tables else []
    if not rows:
        return set()
    transactions = {txn.process: txn for txn in _read_transactions(backend)}
    locks = set()
    for row in rows:
        lock = _Activity(*row)
        if transaction := transactions.get(lock.process):
            # Use the start time and age of the transaction that holds the lock, since
            # the lock's own values are less reliable. Its "start" is an event ID, which
            # only advances if the server records statements. Its age only covers the
            # session's last statement.
            lock = replace(lock, start=transaction.start, seconds=transaction.seconds)
        locks.add(lock)
    return locks


def _read_transactions(backend: Backend) -> list[_Activity]:
    return [_Activity(*row) for row in backend.query_if_permitted(_FIND_TRANSACTIONS)]


def _is_in_use(backend: Backend, tables: list[str]) -> bool:
    return bool(backend.query_if_permitted(_FIND_TABLES_IN_USE, tables))


def _describe_holder(locks: set[_Activity]) -> str:
    oldest = max(locks, key=lambda lock: lock.seconds)
    query = describe_query(oldest.query or "(idle)", "mysql")
    return f"Process {oldest.process} holds a lock on {oldest.place}: {query}"


def _describe_candidates(transactions: list[_Activity]) -> str:
    unknown = "Couldn't tell which session holds the lock."
    if not transactions:
        return f"{unknown} Look for an open transaction that has used the table."
    candidates = ", ".join(
        f"process {txn.process} ({txn.seconds} seconds, in {txn.place})"
        for txn in transactions[:_LISTED_CANDIDATES]
    )
    return f"{unknown} It may be one of these open transactions: {candidates}."
