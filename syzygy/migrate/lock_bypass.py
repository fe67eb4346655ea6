"""Let the live release's ``migrate`` skip the lock during a slow pre-deploy stage.

A newer release's ``migrate --pre-deploy`` is meant to run alongside the live release.
So if the live release's ``migrate`` has nothing to do, it can finish without waiting
for the migration lock.

If any other command holds the lock, wait even when no migrations are pending. That
command may be dropping a column or may not have sent ``post_migrate`` yet. The journal
tells the two cases apart, since every command records its intent there before changing
anything.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder

from syzygy.analysis.graph import MigrationKey
from syzygy.database.journal.loader import Loader
from syzygy.database.journal.records import DeploymentRecord, Entry, Status
from syzygy.database.journal.tables import Journal

# Treat the lock holder as slow once it has recorded no progress for this long. Until
# then, just wait for it.
SLOW_SECONDS = 3.0


class _Records(NamedTuple):
    """A snapshot of the journal and ``django_migrations``."""

    open_deployments: list[DeploymentRecord]
    pending_rollbacks: list[Entry]
    entries: list[Entry]
    applied: set[MigrationKey]


class LockWatcher:
    """Decides whether a command that's waiting for the migration lock can skip it.

    ``has_nothing_to_do`` should plan the waiting command and return whether it would
    change nothing. It may raise an error if the command would refuse to run.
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
            # The lock holder may be changing the schema while we plan, so any kind of
            # error is possible.
            return False
        finally:
            self.connection.close()  # The server might drop an idle connection.
            self._next_look = time.monotonic() + SLOW_SECONDS

    def _judge_records(self) -> bool:
        records = self._read_records()
        is_slow = records == self._last_seen
        self._last_seen = records
        if not is_slow or records == self._last_judged:
            return False
        self._last_judged = records
        if records.pending_rollbacks or not records.open_deployments:
            return False
        known = Loader(None).get_known()
        deployments = records.open_deployments
        if not all(_is_newer_pre_deploy(record, known) for record in deployments):
            return False
        return self.has_nothing_to_do() and self._read_records() == records

    def _read_records(self) -> _Records:
        journal = Journal(self.connection)
        return _Records(
            open_deployments=journal.get_open(),
            pending_rollbacks=journal.get_pending_rollbacks(),
            entries=journal.get_entries(),
            applied=set(MigrationRecorder(self.connection).applied_migrations()),
        )


def _is_newer_pre_deploy(record: DeploymentRecord, known: set[MigrationKey]) -> bool:
    """Return whether a deployment is running a newer release's pre-deploy stage.

    It counts as newer if none of its migrations are in ``known``, the migrations that
    this release has.
    """
    return record.status is Status.EXPANDING and known.isdisjoint(record.migrations)
