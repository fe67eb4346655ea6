"""``backfill --enqueue``: backfills a field in the project's workers, one task per key range.

The module isn't called ``tasks``, because Celery and Huey import the ``tasks`` module
of every installed app, and Django 5.2 has no ``django.tasks``.
"""

import inspect
import sys
import time
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Any

import django
from django.core.management import CommandError
from django.db import connections
from django.db.migrations import Migration
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from syzygy.backends import get_backend
from syzygy.backends.timeouts import lock_timeouts
from syzygy.journal import Journal
from syzygy.loader import Loader
from syzygy.lock import try_work_locks
from syzygy.operations import Backfill
from syzygy.rows.batches import KeyRange
from syzygy.rows.ranges import EnqueuedBackfill, RangeStatus, find_entry
from syzygy.stages.split import get_key

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import default_task_backend, task, task_backends
    from django.tasks.backends.dummy import DummyBackend
    from django.tasks.backends.immediate import ImmediateBackend
else:
    from django_tasks import default_task_backend, task, task_backends
    from django_tasks.backends.dummy import DummyBackend
    from django_tasks.backends.immediate import ImmediateBackend

# For how many seconds a task tries to get the lock of its range. A process that is
# waiting for the locks of all ranges may hold this lock briefly on each of its
# attempts.
LOCK_SECONDS = 2


class CodeMismatch(Exception):
    """A worker doesn't have the code with which a backfill was enqueued."""


def check_backend(queue: str) -> None:
    """Raise ``CommandError`` unless workers are going to run the tasks of a queue."""
    backend = task_backends["default"]
    if isinstance(backend, (DummyBackend, ImmediateBackend)):
        raise CommandError(
            f"--enqueue needs workers, and the {type(backend).__name__} has none. Set another "
            'default backend in TASKS, or run "backfill" without --enqueue.',
            returncode=2,
        )
    if backend.queues and queue not in backend.queues:
        queues = ", ".join(sorted(backend.queues))
        raise CommandError(
            f'TASKS has no queue "{queue}", only: {queues}.', returncode=2
        )


def enqueue(
    journal: Journal,
    migration: Migration,
    position: int,
    state: ProjectState,
    queue: str,
) -> int:
    """Enqueue a task for each range of a ``Backfill`` that isn't done. Return their number.

    ``position`` is the index of the operation, and ``state`` is the state before the
    migration.
    """
    operation: Any = migration.operations[position]
    owner, code = get_key(migration), get_code_digest(migration, operation)
    entry = find_entry(journal, owner, position)
    # If the code has changed, start again: it may backfill rows that the earlier code
    # skipped.
    if entry and entry.code != code:
        journal.delete_change(entry.row)
        entry = None
    if entry is None:
        rows = operation.find_rows(journal.connection, migration.app_label, state)
        if rows is None or not rows.exists():
            return 0
        entry = EnqueuedBackfill.create(
            journal, owner, position, code, rows, operation.name
        )
    for index in entry.unfinished:
        if entry.statuses[index] is RangeStatus.FAILED:
            entry.set_status(journal, index, RangeStatus.QUEUED)
        backfill_range.using(queue_name=queue).enqueue(
            database=journal.connection.alias,
            migration=".".join(owner),
            position=position,
            code=code,
            keys=list(entry.ranges[index]),
        )
    return len(entry.unfinished)


def get_code_digest(migration: Migration, operation: Backfill) -> str:
    """Return a digest of the file of a migration, and of the function that a ``Backfill`` calls."""
    digest = sha256()
    for code in (sys.modules[migration.__module__], operation.get_function()):
        # getsource() fails for None and builtins, and if only compiled files are
        # deployed.
        with suppress(OSError, TypeError):
            digest.update(inspect.getsource(code).encode())
    return digest.hexdigest()[:16]


# @task requires an existing queue. Any will do, because enqueue() overrides the queue.
@task(queue_name=min(default_task_backend.queues, default="default"))
def backfill_range(
    database: str, migration: str, position: int, code: str, keys: list[Any]
) -> str:
    """Backfill the rows with ``keys[0] < pk <= keys[1]``, and return a message with the outcome.

    ``position`` is the index of the ``Backfill`` in the ``migration``. Raises
    :class:`CodeMismatch` if this worker's digest of the migration's code differs from
    ``code``.
    """
    worker = _Worker(database, migration, position, code)
    entry = worker.read_entry()
    if entry is None or KeyRange(*keys) not in entry.ranges:
        return "Nothing to do: the migration was applied, withdrawn or enqueued again."
    is_filled = worker.fill(entry, entry.ranges.index(KeyRange(*keys)), LOCK_SECONDS)
    worker.take_over()
    return (
        "Filled."
        if is_filled
        else "Nothing to do: this range is taken, or no longer needed."
    )


class _Worker:
    """Backfills ranges of one ``Backfill``."""

    def __init__(self, database: str, migration: str, position: int, code: str) -> None:
        self.connection = connections[database]
        self.journal = Journal(self.connection)
        self.app_label, _, self.name = migration.partition(".")
        self.position = position
        self.code = code

    def read_entry(self) -> EnqueuedBackfill | None:
        """Return the entry in the journal, or ``None`` if this task is out of date."""
        key = self.app_label, self.name
        records = MigrationRecorder(self.connection).migration_qs
        is_applied = records.filter(app=self.app_label, name=self.name).exists()
        if is_applied or key not in self.journal.get_postponed_by_deployed():
            return None
        entry = find_entry(self.journal, key, self.position)
        return entry if entry and entry.code == self.code else None

    def fill(self, entry: EnqueuedBackfill, index: int, seconds: float) -> bool:
        """Backfill a range, and return ``True``.

        Return ``False`` if the range's lock isn't free within ``seconds``, if the range
        is already done, or if this task is out of date.
        """
        deadline = time.monotonic() + seconds
        with try_work_locks(self.connection, [entry.get_lock_name(index)]) as attempt:
            while not attempt():
                if time.monotonic() >= deadline:
                    return False
                time.sleep(0.1)
            current = self.read_entry()
            if (
                current is None
                or current.row.id != entry.row.id
                or index not in current.unfinished
            ):
                return False
            entry.set_status(self.journal, index, RangeStatus.STARTED)
            try:
                self._run(entry.ranges[index])
            except Exception:
                entry.set_status(self.journal, index, RangeStatus.FAILED)
                raise
            entry.set_status(self.journal, index, RangeStatus.DONE)
        return True

    def take_over(self) -> None:
        """Backfill the ranges of killed workers, whose tasks most backends never run again."""
        entry = self.read_entry()
        if entry is None:
            return
        for index, status in enumerate(entry.statuses):
            # If the range's worker is still alive, it holds the lock, and fill() skips
            # the range.
            if status is RangeStatus.STARTED:
                self.fill(entry, index, seconds=0)

    def _run(self, keys: KeyRange) -> None:
        loader, key = Loader(self.connection), (self.app_label, self.name)
        operation = self._find_operation(loader)
        if operation is None:
            raise CodeMismatch(
                f"This worker doesn't have {'.'.join(key)}, or its code differs from that of the "
                "release that enqueued the task. No row was changed. When all workers run that "
                'release, run "backfill --enqueue" again.'
            )
        state = loader.project_state(key, at_end=False)
        with lock_timeouts(get_backend(self.connection)):
            operation.fill(self.connection, self.app_label, state, keys)

    def _find_operation(self, loader: Loader) -> Backfill | None:
        """Return the operation, if this process has the same code for it."""
        migration = loader.graph.nodes.get((self.app_label, self.name))
        if migration is None or self.position >= len(migration.operations):
            return None
        operation = migration.operations[self.position]
        if (
            isinstance(operation, Backfill)
            and get_code_digest(migration, operation) == self.code
        ):
            return operation
        return None
