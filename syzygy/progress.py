"""Reports the progress of a slow statement.

The session that runs the statement is busy until it ends, so a second connection polls
the server.
"""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from contextvars import copy_context
from threading import Event, Thread

from django.db import Error

from syzygy.backends import get_backend
from syzygy.backends.base import Backend
from syzygy.backends.errors import get_reason
from syzygy.output import format_duration, say, show_progress

# Seconds between polls. If a step ends before the first poll, no second connection is
# opened.
POLL_SECONDS = 1.0


@contextmanager
def watching(
    backend: Backend, table: str, expected_seconds: float | None
) -> Iterator[None]:
    """Report the progress of the statements in the block, from a thread with its own connection."""
    watcher = _Watcher(backend, table, expected_seconds)
    thread = Thread(target=copy_context().run, args=[watcher.run], daemon=True)
    thread.start()
    try:
        yield
    finally:
        watcher.has_ended.set()
        # A connection that hangs must not hold up the migration.
        thread.join(POLL_SECONDS)


class _Watcher:
    def __init__(
        self, backend: Backend, table: str, expected_seconds: float | None
    ) -> None:
        self.backend = backend
        self.table = table
        self.expected_seconds = expected_seconds
        self.work_id = backend.find_work_id(table)
        self.start = time.monotonic()
        self.has_ended = Event()
        self.named_blockers: set[int] = set()

    def run(self) -> None:
        if self.has_ended.wait(POLL_SECONDS):
            return
        try:
            with closing(self.backend.copy_connection()) as connection:
                while not self.has_ended.is_set():
                    self._report(get_backend(connection))
                    self.has_ended.wait(POLL_SECONDS)
        except Error as error:
            say(
                f"The step continues, but its progress can't be read: {get_reason(error)}"
            )

    def _report(self, observer: Backend) -> None:
        progress = observer.read_progress(self.work_id)
        if self.has_ended.is_set():
            return
        if progress.blocker_id and progress.blocker_id not in self.named_blockers:
            self.named_blockers.add(progress.blocker_id)
            say(f"Waiting for an older transaction to end. {progress.blocker}")
        clauses = [progress.phase] if progress.phase else []
        if progress.fraction is not None:
            clauses.append(f"{progress.fraction:.0%}")
        elapsed = f"{format_duration(time.monotonic() - self.start)} so far"
        if self.expected_seconds:
            elapsed += f" of about {format_duration(self.expected_seconds)}"
        show_progress(f"{self.table}: {', '.join([*clauses, elapsed])}")
