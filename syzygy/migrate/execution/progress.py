"""Report the progress of a slow SQL statement.

The connection running the statement is busy until it finishes, so a second connection
polls the server.
"""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from contextvars import copy_context
from threading import Event, Thread

from django.db import Error

from syzygy.database.backends import get_backend
from syzygy.database.backends.base import Backend, StatementProgress
from syzygy.database.backends.errors import get_reason
from syzygy.utils.output import format_duration, say, say_once, show_progress

# Seconds between polls. If a step ends before the first poll, no second connection is
# opened.
POLL_SECONDS = 1.0


@contextmanager
def watching(backend: Backend, table: str) -> Iterator[None]:
    """Report the progress of statements that run on ``table`` inside the block.

    A thread polls the server through its own connection.
    """
    watcher = _ProgressWatcher(backend, table)
    # Copy the context so that say() prints to the same stream from the new thread.
    context = copy_context()
    thread = Thread(target=context.run, args=[watcher.run], daemon=True)
    thread.start()
    try:
        yield
    finally:
        watcher.has_ended.set()
        # Use a timeout so that a hung polling connection can't hold up the migration.
        thread.join(POLL_SECONDS)


class _ProgressWatcher:
    def __init__(self, backend: Backend, table: str) -> None:
        self.backend = backend
        self.table = table
        self.work_id = backend.server.find_work_id(table)
        self.started_at = time.monotonic()
        self.has_ended = Event()
        self.reported_blocker_ids: set[int] = set()

    def run(self) -> None:
        if self.has_ended.wait(POLL_SECONDS):
            return
        try:
            with closing(self.backend.server.copy_connection()) as connection:
                while not self.has_ended.is_set():
                    self._poll(get_backend(connection))
                    self.has_ended.wait(POLL_SECONDS)
        except Error as error:
            # Don't report an error once the step is over, since the message says that
            # it's still running. Errors can arrive that late because a connection pool
            # may keep this thread waiting until the step releases its own connection.
            if not self.has_ended.is_set():
                message = "Can't show this step's progress, but it's still running"
                say_once("progress", f"{message}: {get_reason(error)}")

    def _poll(self, observer: Backend) -> None:
        progress = observer.server.read_progress(self.work_id)
        if self.has_ended.is_set():
            return
        blocker_id = progress.blocker_id
        if blocker_id and blocker_id not in self.reported_blocker_ids:
            self.reported_blocker_ids.add(blocker_id)
            say(f"Waiting for an older transaction to finish. {progress.blocker}")
        show_progress(self._describe(progress), progress.fraction)

    def _describe(self, progress: StatementProgress) -> str:
        """Return a line such as "shop_book: building index, 40%, 0:00:12 so far"."""
        clauses = []
        if progress.phase:
            clauses.append(progress.phase)
        if progress.fraction is not None:
            clauses.append(f"{progress.fraction:.0%}")
        elapsed_seconds = time.monotonic() - self.started_at
        clauses.append(f"{format_duration(elapsed_seconds)} so far")
        details = ", ".join(clauses)
        return f"{self.table}: {details}"
