"""Lets the live release pass the slow ``migrate --pre-deploy`` of a newer release.

That work is meant to run beside the live release. Any other command is waited for, even
if nothing is pending: it may drop a column, or have ``post_migrate`` still to send.
Each command records what it is about to do before its first change, so the journal
decides.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder

from syzygy.analysis.graph import MigrationKey
from syzygy.database.journal.loader import Loader
from syzygy.database.journal.records import Entry, Rollout, Status
from syzygy.database.journal.tables import Journal

# Work is slow if it records nothing for this many seconds. Other work is waited for.
SLOW_SECONDS = 3.0


class _Records(NamedTuple):
    """What the commands have recorded in a database so far."""

    open_rollouts: list[Rollout]
    reversals: list[Entry]
    entries: list[Entry]
    applied: set[MigrationKey]


class LockWatcher:
    """Watches the holder of the migration lock, for a command that waits for it.

    ``has_nothing_to_do`` plans the waiting command, and may raise its refusals.
    """

    def __init__(
        self,
        connection: BaseDatabaseWrapper,
        has_nothing_to_do: Callable[[], bool],
    ) -> None:
        self.connection = connection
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
        except Exception:  # noqa: BLE001 - a real error is raised again under the lock
            # The other command changes the schema while this command plans, which can
            # cause any error.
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
        if not all(_is_newer_pre_deploy(each, known) for each in records.open_rollouts):
            return False
        return self.has_nothing_to_do() and self._read_records() == records

    def _read_records(self) -> _Records:
        journal = Journal(self.connection)
        return _Records(
            open_rollouts=journal.get_open(),
            reversals=journal.get_reversals(),
            entries=journal.get_entries(),
            applied=set(MigrationRecorder(self.connection).applied_migrations()),
        )


def _is_newer_pre_deploy(rollout: Rollout, known: set[MigrationKey]) -> bool:
    """Return whether a rollout is in its pre-deploy stage, with unknown migrations."""
    return rollout.status is Status.EXPANDING and known.isdisjoint(rollout.migrations)
