"""Lets a command that has nothing to do pass the slow work of another command.

"Nothing is pending" isn't enough. An old release mustn't start while its column
is being dropped, nor a new one before ``migrate --pre-deploy`` has succeeded. Each
command records what it is about to do before its first change, so the journal decides.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from django.core.management import CommandError
from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder

from syzygy.analysis.graph import MigrationKey
from syzygy.constants import Stage
from syzygy.database.journal.loader import Loader
from syzygy.database.journal.records import Entry, Rollout, Status
from syzygy.database.journal.tables import Journal
from syzygy.exceptions import StageError

# Work is slow if it records nothing for this many seconds. Other work is waited for.
SLOW_SECONDS = 3.0


class _Records(NamedTuple):
    """What the commands have recorded in a database so far."""

    open_rollouts: list[Rollout]
    reversals: list[Entry]
    entries: list[Entry]
    applied: set[MigrationKey]


class LockWatcher:
    """Watches the holder of the migration lock, for a waiting command of a ``stage``.

    ``has_nothing_to_do`` plans the waiting command, and may raise its refusals.
    """

    def __init__(
        self,
        connection: BaseDatabaseWrapper,
        stage: Stage,
        has_nothing_to_do: Callable[[], bool],
    ) -> None:
        self.connection = connection
        self.stage = stage
        self.has_nothing_to_do = has_nothing_to_do
        self._next_look = time.monotonic()
        self._last_seen: _Records | None = None
        self._last_judged: _Records | None = None

    def can_pass(self) -> bool:
        """Return whether the waiting command can succeed now, without the lock."""
        if time.monotonic() < self._next_look or self.connection.in_atomic_block:
            return False
        try:
            return self._judge_records()
        except (CommandError, Error, StageError):
            # The other command's changes may cause this. If they don't, the error is
            # raised again when this command has the lock.
            return False
        finally:
            self.connection.close()  # The server may close it while it is idle.
            self._next_look = time.monotonic() + SLOW_SECONDS

    def _judge_records(self) -> bool:
        records = self._read_records()
        is_slow = records == self._last_seen
        self._last_seen = records
        if not is_slow or records == self._last_judged:
            return False
        self._last_judged = records
        if records.reversals or not records.open_rollouts:
            return False
        known = Loader(None).get_known()
        if not all(self._is_compatible(each, known) for each in records.open_rollouts):
            return False
        return self.has_nothing_to_do() and self._read_records() == records

    def _is_compatible(self, rollout: Rollout, known: set[MigrationKey]) -> bool:
        """Return whether a release with these migrations can ignore a rollout."""
        if rollout.status is Status.EXPANDING:
            # That work is meant to run beside an older release.
            return known.isdisjoint(rollout.migrations)
        if rollout.status is Status.EXPANDED and self.stage is Stage.PRE_DEPLOY:
            # The post-deploy work may drop what an older release uses.
            return known.issuperset(rollout.migrations)
        return False

    def _read_records(self) -> _Records:
        journal = Journal(self.connection)
        return _Records(
            open_rollouts=journal.get_open(),
            reversals=journal.get_reversals(),
            entries=journal.get_entries(),
            applied=set(MigrationRecorder(self.connection).applied_migrations()),
        )
