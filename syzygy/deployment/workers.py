"""``backfill --enqueue``: backfill a field in workers, with one task per key range.

The module isn't called ``tasks``, because Celery and Huey import the ``tasks`` module
of every installed app, and Django 5.2 has no ``django.tasks``.
"""

import inspect
import sys
import time
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, cast

import django
from django.core.management import CommandError
from django.db import connections
from django.db.migrations import Migration
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from syzygy.backends import get_backend
from syzygy.backends.timeouts import lock_timeouts
from syzygy.journal.loader import Loader
from syzygy.journal.lock import try_work_locks
from syzygy.journal.records import RangeStatus
from syzygy.journal.tables import Journal
from syzygy.operations import Backfill
from syzygy.rows.batches import KeyRange
from syzygy.rows.ranges import EnqueuedBackfill, find_enqueued_backfill
from syzygy.stages.split import get_key

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import default_task_backend, task, task_backends
    from django.tasks.backends.dummy import DummyBackend
    from django.tasks.backends.immediate import ImmediateBackend
else:
    from django_tasks import default_task_backend, task, task_backends
    from django_tasks.backends.dummy import DummyBackend
    from django_tasks.backends.immediate import ImmediateBackend

# For how many seconds a task tries to get the lock of its range. One attempt isn't
# enough: a process that waits for the locks of all ranges may take this lock briefly on
# each of its own attempts.
LOCK_SECONDS = 2
# Seconds between two attempts to get that lock.
POLL_SECONDS = 0.1


class CodeMismatch(Exception):
    """A worker's source of a migration differs from the source that was enqueued."""


def check_backend(queue: str) -> None:
    """Raise ``CommandError`` unless workers are going to run the tasks of a queue."""
    backend = task_backends["default"]
    if isinstance(backend, (DummyBackend, ImmediateBackend)):
        backend_name = type(backend).__name__
        raise CommandError(
            f"--enqueue needs workers, and the {backend_name} has none. Set another "
            'default backend in TASKS, or run "backfill" without --enqueue.',
            returncode=2,
        )
    if backend.queues and queue not in backend.queues:
        queues = ", ".join(sorted(backend.queues))
        message = f'TASKS has no queue "{queue}", only: {queues}.'
        raise CommandError(message, returncode=2)


def enqueue(
    journal: Journal,
    migration: Migration,
    position: int,
    state: ProjectState,
    queue: str,
) -> int:
    """Enqueue a task for each unfinished range of a ``Backfill``. Return their number.

    ``position`` is the index of the operation, and ``state`` is the state before the
    migration. The first call divides the rows into ranges, and records the ranges in
    the journal.
    """
    operation = cast("Backfill", migration.operations[position])
    owner = get_key(migration)
    digest = get_source_digest(migration, operation)
    enqueued = find_enqueued_backfill(journal, owner, position)
    # If the source has changed, start again: the new version may backfill rows that the
    # earlier version skipped.
    if enqueued is not None and enqueued.digest != digest:
        journal.delete_entry(enqueued.entry)
        enqueued = None
    if enqueued is None:
        rows = operation.find_rows(journal.connection, migration.app_label, state)
        if rows is None or not rows.exists():
            return 0
        enqueued = EnqueuedBackfill.create(
            journal,
            owner=owner,
            position=position,
            digest=digest,
            rows=rows,
            field_name=operation.name,
        )
    _enqueue_unfinished_ranges(journal, enqueued, queue)
    return len(enqueued.unfinished)


def _enqueue_unfinished_ranges(
    journal: Journal, enqueued: EnqueuedBackfill, queue: str
) -> None:
    for index in enqueued.unfinished:
        if enqueued.statuses[index] is RangeStatus.FAILED:
            enqueued.set_status(journal, index, RangeStatus.QUEUED)
        backfill_range.using(queue_name=queue).enqueue(
            database=journal.connection.alias,
            migration=".".join(enqueued.entry.owner),
            position=enqueued.position,
            digest=enqueued.digest,
            keys=list(enqueued.ranges[index]),
        )


def get_source_digest(migration: Migration, operation: Backfill) -> str:
    """Return a digest of a migration's file, and of the function of a ``Backfill``."""
    module = sys.modules[migration.__module__]
    function = operation.get_function()
    digest = sha256()
    for definition in (module, function):
        # getsource() fails for None and builtins, and if only compiled files are
        # deployed.
        with suppress(OSError, TypeError):
            source = inspect.getsource(definition)
            digest.update(source.encode())
    return digest.hexdigest()[:16]


# @task requires an existing queue. Any will do, because enqueue() overrides the queue.
@task(queue_name=min(default_task_backend.queues, default="default"))
def backfill_range(
    database: str, migration: str, position: int, digest: str, keys: list[object]
) -> str:
    """Backfill the rows with ``keys[0] < pk <= keys[1]``, and describe the outcome.

    ``migration`` is "app_label.name", and ``position`` is the index of its
    ``Backfill``. Raises :class:`CodeMismatch` if ``digest`` differs from this worker's
    :func:`get_source_digest`.
    """
    worker = _Worker(database, migration, position, digest)
    enqueued = worker.read_enqueued()
    key_range = KeyRange(*keys)
    if enqueued is None or key_range not in enqueued.ranges:
        return "Nothing to do: the migration was applied, withdrawn or enqueued again."
    index = enqueued.ranges.index(key_range)
    is_backfilled = worker.try_backfill(enqueued, index, timeout=LOCK_SECONDS)
    worker.backfill_abandoned_ranges()
    if not is_backfilled:
        return "Nothing to do: this range is taken, or no longer needed."
    return "Backfilled."


class _Worker:
    """Backfills ranges of one ``Backfill``."""

    def __init__(
        self, database: str, migration: str, position: int, digest: str
    ) -> None:
        self.connection = connections[database]
        self.journal = Journal(self.connection)
        app_label, _, name = migration.partition(".")
        self.app_label = app_label
        self.migration_key = (app_label, name)
        self.migration_label = migration
        self.position = position
        self.digest = digest

    def read_enqueued(self) -> EnqueuedBackfill | None:
        """Return the enqueued backfill, or ``None`` if this task is out of date."""
        if self._is_migration_applied():
            return None
        if self.migration_key not in self.journal.get_postponed_by_deployed():
            return None
        enqueued = find_enqueued_backfill(
            self.journal, self.migration_key, self.position
        )
        if enqueued is None or enqueued.digest != self.digest:
            return None
        return enqueued

    def _is_migration_applied(self) -> bool:
        app_label, name = self.migration_key
        records = MigrationRecorder(self.connection).migration_qs
        return records.filter(app=app_label, name=name).exists()

    def try_backfill(
        self, enqueued: EnqueuedBackfill, index: int, timeout: float
    ) -> bool:
        """Backfill a range while holding its lock, and return ``True``.

        Return ``False`` if the lock isn't free within ``timeout`` seconds, if the range
        is already done, or if this task is out of date.
        """
        deadline = time.monotonic() + timeout
        lock_name = enqueued.get_lock_name(index)
        with try_work_locks(self.connection, [lock_name]) as try_lock:
            while not try_lock():
                if time.monotonic() >= deadline:
                    return False
                time.sleep(POLL_SECONDS)
            if not self._is_still_needed(enqueued, index):
                return False
            self._backfill(enqueued, index)
        return True

    def _backfill(self, enqueued: EnqueuedBackfill, index: int) -> None:
        """Backfill a range, and record its status before and afterwards."""
        journal = self.journal
        enqueued.set_status(journal, index, RangeStatus.STARTED)
        try:
            self._run_operation(enqueued.ranges[index])
        except Exception:
            enqueued.set_status(journal, index, RangeStatus.FAILED)
            raise
        enqueued.set_status(journal, index, RangeStatus.DONE)

    def backfill_abandoned_ranges(self) -> None:
        """Backfill the ranges of killed workers, whose tasks few backends retry."""
        enqueued = self.read_enqueued()
        if enqueued is None:
            return
        for index, status in enumerate(enqueued.statuses):
            # If the range's worker is still alive, it holds the lock, and
            # try_backfill() skips the range.
            if status is RangeStatus.STARTED:
                self.try_backfill(enqueued, index, timeout=0)

    def _is_still_needed(self, enqueued: EnqueuedBackfill, index: int) -> bool:
        """Return whether the journal still has the entry, with the range unfinished."""
        current = self.read_enqueued()
        if current is None:
            return False
        was_enqueued_again = current.entry.id != enqueued.entry.id
        return not was_enqueued_again and index in current.unfinished

    def _run_operation(self, key_range: KeyRange) -> None:
        loader = Loader(self.connection)
        operation = self._find_operation(loader)
        if operation is None:
            raise CodeMismatch(
                f"This worker doesn't have {self.migration_label}, or its code "
                "differs from that of the release that enqueued the task. No row was "
                'changed. When all workers run that release, run "backfill --enqueue" '
                "again."
            )
        state = loader.project_state(self.migration_key, at_end=False)
        with lock_timeouts(get_backend(self.connection)):
            operation.update_rows(self.connection, self.app_label, state, key_range)

    def _find_operation(self, loader: Loader) -> Backfill | None:
        """Return the operation, if this worker has the source that was enqueued."""
        migration = loader.graph.nodes.get(self.migration_key)
        if migration is None:
            return None
        if self.position >= len(migration.operations):
            return None
        operation = migration.operations[self.position]
        if not isinstance(operation, Backfill):
            return None
        if get_source_digest(migration, operation) != self.digest:
            return None
        return operation
