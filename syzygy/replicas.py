"""Read replicas: which aliases they are, waiting for them, and slowing down while they lag.

A replica is an alias whose ``TEST["MIRROR"]`` names the database. Its lag is measured
in the same way on every server: note the position of the primary's log, and ask whether
the replica has replayed it. A replica that doesn't answer gets one warning, and is left
out.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass, field
from threading import Thread
from typing import TypeVar

from django.core import mail
from django.core.management import CommandError
from django.db import DatabaseError, Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder
from django.utils.module_loading import import_string

from syzygy import conf
from syzygy.backends import get_backend
from syzygy.backends.base import Backend, LogPosition
from syzygy.backends.errors import get_reason
from syzygy.output import say

T = TypeVar("T")

# Seconds in which a replica has to accept a connection and answer.
ANSWER_SECONDS = 10
# Seconds for which a replica is left out after it has failed to.
RETRY_SECONDS = 60
# Seconds between two questions to a replica that is behind.
POLL_SECONDS = 0.25
# A backfill slows down while a replica is further behind than this many seconds.
MAX_LAG_SECONDS = 5
# Then it pauses for so many seconds before each batch. A batch takes about 0.1 seconds.
PAUSE_SECONDS = 2

# The settings that select a server and a database. OPTIONS may have a service or a
# socket.
_ADDRESS = ("HOST", "PORT", "NAME", "OPTIONS")


class Unavailable(Exception):
    """A replica is down, or can't answer a question. The warning has been printed."""


def find_replicas(connection: BaseDatabaseWrapper) -> list[str]:
    """Return the aliases that mirror a database from another address. Sends no query.

    A test run has no replicas.
    """
    # Django's setup_test_environment() creates it.
    is_test_run = hasattr(mail, "outbox")
    if is_test_run or not get_backend(connection).has_replication:
        return []
    return [
        alias
        for alias, database in connections.settings.items()
        if database.get("TEST", {}).get("MIRROR") == connection.alias
        and any(database[key] != connection.settings_dict[key] for key in _ADDRESS)
    ]


# Asking a replica.

# When each alias has last failed, by time.monotonic(). It has had its warning.
_failed_at: dict[str, float] = {}


def query(alias: str, read: Callable[[Backend], T]) -> T:
    """Return what ``read`` returns for a new connection to a replica.

    Raises :class:`Unavailable` after an error of the database, or after
    ``ANSWER_SECONDS``.
    """
    if alias in _failed_at and time.monotonic() < _failed_at[alias] + RETRY_SECONDS:
        raise Unavailable(alias)
    # The timeouts of the drivers don't cover every way to hang, such as a name server
    # that doesn't answer, or a pooler that accepts connections for a dead server. A
    # thread can be left behind.
    answer: Future[T] = Future()
    Thread(target=_read_into, args=(answer, alias, read), daemon=True).start()
    try:
        return answer.result(ANSWER_SECONDS)
    except (Error, TimeoutError) as error:
        reason = get_reason(error) or f"no answer within {ANSWER_SECONDS} seconds"
        _warn_once(alias, f'Continuing without the replica "{alias}": {reason}')
        raise Unavailable(alias) from error


def _read_into(answer: Future[T], alias: str, read: Callable[[Backend], T]) -> None:
    try:
        connection = connections[alias].copy()
        # A pool keeps reconnecting.
        connection.settings_dict["OPTIONS"].pop("pool", None)
        with closing(connection):
            result = read(get_backend(connection))
        answer.set_result(result)
    except Exception as error:  # noqa: BLE001 - the waiting thread raises it
        answer.set_exception(error)
    finally:
        # Receivers of connection_created may have opened this thread's.
        connections.close_all()


def _warn_once(alias: str, message: str) -> None:
    if alias not in _failed_at:
        say(f"WARNING: {message}")
    _failed_at[alias] = time.monotonic()


def _select(aliases: list[str], condition: Callable[[Backend], bool]) -> list[str]:
    """Return the replicas that are available, and for which a condition holds."""
    selected = []
    for alias in aliases:
        with suppress(Unavailable):
            if query(alias, condition):
                selected.append(alias)
    return selected


@dataclass(frozen=True)
class _Checkpoint:
    """A ``position`` in the primary's log, and the ``replicas`` that have to replay it."""

    replicas: list[str]
    position: LogPosition = ""
    taken_at: float = field(default_factory=time.monotonic)

    def is_missing_on(self, replica: Backend) -> bool:
        return not replica.has_replayed(self.position)


def _take_checkpoint(connection: BaseDatabaseWrapper) -> _Checkpoint:
    primary = get_backend(connection)
    primary_id = primary.read_server_id()
    # Another address may still lead to the primary.
    aliases = _select(
        find_replicas(connection), lambda other: other.read_server_id() != primary_id
    )
    if not aliases:
        return _Checkpoint([])
    try:
        return _Checkpoint(aliases, primary.read_log_position())
    except DatabaseError as error:
        if not connection.is_usable():
            raise
        reason = f"the position of the primary's log is unknown: {get_reason(error)}"
        _warn_once(
            connection.alias, f"Continuing without the replicas, because {reason}"
        )
        return _Checkpoint([])


def format_aliases(aliases: list[str]) -> str:
    """Return a phrase such as 'the replicas "east", "west"'."""
    noun = "replica" if len(aliases) == 1 else "replicas"
    names = ", ".join(f'"{alias}"' for alias in aliases)
    return f"the {noun} {names}"


# Waiting after "migrate --pre-deploy".


def wait_until_replayed(connection: BaseDatabaseWrapper, limit: float) -> None:
    """Wait until the replicas have replayed all that the primary has committed so far.

    Raises ``CommandError`` if a replica is up, and still behind after ``limit``
    seconds.
    """
    checkpoint = _take_checkpoint(connection)
    _wait_while(checkpoint.is_missing_on, checkpoint.replicas, limit)


def wait_until_migrated(connection: BaseDatabaseWrapper, limit: float) -> None:
    """Like :func:`wait_until_replayed`, but a replica may lag if it has the same migrations."""
    checkpoint = _take_checkpoint(connection)
    applied = _read_applied_migrations(connection)

    def is_behind(replica: Backend) -> bool:
        if not checkpoint.is_missing_on(replica):
            return False
        return _read_applied_migrations(replica.connection) != applied

    _wait_while(is_behind, checkpoint.replicas, limit)


def _read_applied_migrations(connection: BaseDatabaseWrapper) -> set[tuple[str, str]]:
    table = MigrationRecorder.Migration._meta.db_table
    if table not in connection.introspection.table_names():
        return set()
    # Not with the ORM, which would use the alias instead of this connection.
    return set(get_backend(connection).query_rows(f"SELECT app, name FROM {table}"))


def _wait_while(
    is_behind: Callable[[Backend], bool], aliases: list[str], limit: float
) -> None:
    deadline = time.monotonic() + limit
    while aliases := _select(aliases, is_behind):
        if time.monotonic() > deadline:
            raise CommandError(
                f"Gave up waiting for {format_aliases(aliases)} after {limit:g} seconds. The "
                "changes are complete on the primary, but queries of the next release may fail on "
                "a replica until it has replayed them.\n"
                "Let replication catch up, and run the command again before the rollout. To "
                'continue anyway, add "--wait 0".'
            )
        time.sleep(POLL_SECONDS)


# Slowing down backfills.


class _Throttle:
    """Tells a backfill to pause while a replica hasn't reached a checkpoint that is too old."""

    def __init__(self, checkpoint: _Checkpoint) -> None:
        self.checkpoint = checkpoint
        self.has_paused = False
        self.is_announced = False

    def get_pause(self, connection: BaseDatabaseWrapper) -> float:
        # One batch follows each pause, so that a replica that is stuck can't stop the
        # backfill.
        if self.has_paused:
            self.has_paused = False
            return 0
        if time.monotonic() < self.checkpoint.taken_at + MAX_LAG_SECONDS:
            return 0
        lagging = _select(self.checkpoint.replicas, self.checkpoint.is_missing_on)
        if not lagging:
            self.checkpoint = _take_checkpoint(connection)
            return 0
        if not self.is_announced:
            say(
                f"Slowing down for {format_aliases(lagging)}: the lag is over {MAX_LAG_SECONDS} s."
            )
            self.is_announced = True
        self.has_paused = True
        return PAUSE_SECONDS


# By the alias of the primary. They hold no connection, so a forked process can also use
# them.
_throttles: dict[str, _Throttle] = {}


def get_pause(connection: BaseDatabaseWrapper) -> float:
    """Return for how many seconds a backfill has to sleep before it asks again; 0 to run a batch.

    ``MIGRATION_BACKFILL_PAUSE`` decides if it is set, and otherwise the lag of the
    replicas. Call this before each batch, outside of the batch's transaction. Most
    calls send no query.
    """
    if conf.is_set("MIGRATION_BACKFILL_PAUSE"):
        path = conf.get("MIGRATION_BACKFILL_PAUSE")
        return import_string(path)(connection) if path else 0
    # In a transaction, a pause would only prolong the locks.
    if connection.in_atomic_block or not find_replicas(connection):
        return 0
    if connection.alias not in _throttles:
        _throttles[connection.alias] = _Throttle(_take_checkpoint(connection))
    return _throttles[connection.alias].get_pause(connection)
