"""Find out which large tables PostgreSQL scans or rewrites while writes are blocked.

The server announces each scan, rewrite, and index build that DDL causes in a debug
message, so this doesn't rely on Syzygy's own idea of what a statement does.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from django.db import connection

from syzygy.database.backends import base
from syzygy.signals import pre_step

_DDL = re.compile(r"\s*(ALTER|CREATE)\b")
_ONLINE_DDL = re.compile(r"\b(CONCURRENTLY|VALIDATE CONSTRAINT)\b")
_TABLE_MESSAGE = re.compile(
    r'(?:verifying|rewriting|building index ".*" on) table "(.*?)"'
)
_FOREIGN_KEY_MESSAGE = re.compile(r'validating foreign key constraint "(.*)"')
_FIND_LARGE_TABLES = """
    SELECT oid FROM pg_class
    WHERE relkind = 'r' AND relpersistence = 'p' AND relname ~ '^(?!pg_|sql_)'
    AND pg_relation_size(oid) > %(bytes)s
"""
# Of the large tables, find those that the messages name, directly or by a foreign key,
# and whether this session keeps others from writing to them. A partition is reported as
# its partitioned table.
_FIND_SCANNED_TABLES = """
    SELECT
        coalesce(pg_partition_root(oid), oid)::regclass::text,
        EXISTS (
            SELECT FROM pg_locks WHERE relation = t.oid AND pid = pg_backend_pid()
            AND mode ~ '^(Share|ShareRowExclusive|Exclusive|AccessExclusive)Lock'
        )
    FROM pg_class t
    WHERE oid = ANY(%(large)s::oid[]) AND (
        relname = ANY(%(tables)s)
        OR oid IN (SELECT conrelid FROM pg_constraint WHERE conname = ANY(%(keys)s))
    )
"""


class LockedScan(NamedTuple):
    """A statement that read all of a large table while it blocked writes to it."""

    migration: str | None
    table: str
    sql: str


@contextmanager
def recording_locked_scans() -> Iterator[list[LockedScan]]:
    """Yield a list that collects the locked scans of the commands within the block."""
    recorder = _Recorder()
    pre_step.connect(recorder.note_step)
    try:
        with connection.execute_wrapper(recorder.execute):
            yield recorder.scans
    finally:
        pre_step.disconnect(recorder.note_step)


class _Recorder:
    def __init__(self) -> None:
        self.scans: list[LockedScan] = []
        self.migration: str | None = None

    def note_step(self, migration: str | None, **arguments: object) -> None:
        self.migration = migration

    def execute(self, execute: Callable[..., Any], sql: str, *rest: Any) -> Any:
        if not _DDL.match(sql):
            return execute(sql, *rest)
        # Measure the tables first, since a rewrite can shrink one.
        large = _query(_FIND_LARGE_TABLES, bytes=base.LARGE_TABLE_BYTES)
        with _recording_debug_messages() as messages:
            result = execute(sql, *rest)
        text = "\n".join(messages)
        scanned = _query(
            _FIND_SCANNED_TABLES,
            large=[oid for (oid,) in large],
            tables=_TABLE_MESSAGE.findall(text),
            keys=_FOREIGN_KEY_MESSAGE.findall(text),
        )
        # Outside a transaction, the statement's locks are gone by now.
        had_lock = connection.get_autocommit() and not _ONLINE_DDL.search(sql)
        for table, has_lock in scanned:
            if has_lock or had_lock:
                self.scans.append(LockedScan(self.migration, table, sql))
        return result


@contextmanager
def _recording_debug_messages() -> Iterator[list[str]]:
    messages: list[str] = []
    session = connection.connection
    _query("SELECT set_config('client_min_messages', 'debug1', false)")
    if not hasattr(session, "add_notice_handler"):  # psycopg2
        session.notices = messages
        yield messages
        return

    def add_message(notice: Any) -> None:
        messages.append(notice.message_primary)

    session.add_notice_handler(add_message)
    try:
        yield messages
    finally:
        session.remove_notice_handler(add_message)


def _query(sql: str, **parameters: object) -> list[Any]:
    """Run a query on the driver's own cursor, which execute wrappers don't see."""
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return list(cursor.fetchall())
