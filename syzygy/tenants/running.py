"""Hands tenants to an executor of django-tenants, and continues with the rest if one fails."""

import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Any

from django.db import connections
from django_tenants import signals, utils

from syzygy.tenants.schema import SchemaFailed
from syzygy.tenants.survey import Schema

_STARTED, _FINISHED = "started", "finished"


@dataclass(frozen=True)
class ProgressFile:
    """Where all processes of an executor note which schemas they have started and finished.

    The executors of django-tenants stop at an error, and don't tell how far they have
    come.
    """

    path: Path

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Note the schemas of this process, and of its forks."""

        def note(signal: Any, schema_name: str, **arguments: Any) -> None:
            event = _FINISHED if signal is signals.schema_migrated else _STARTED
            with self.path.open("a", encoding="utf-8") as file:
                file.write(f"{event} {schema_name}\n")

        signals.schema_pre_migration.connect(note)
        signals.schema_migrated.connect(note)
        try:
            yield
        finally:
            signals.schema_pre_migration.disconnect(note)
            signals.schema_migrated.disconnect(note)

    def read(self, event: str) -> set[str]:
        """Return the names of the schemas that have an event."""
        lines = self.path.read_text(encoding="utf-8").split("\n")
        return {
            line.removeprefix(f"{event} ") for line in lines if line.startswith(event)
        }


@contextmanager
def create_progress_file() -> Iterator[ProgressFile]:
    """Provide an empty progress file, and delete it afterwards."""
    try:
        parent = gettempdir()
    except FileNotFoundError:
        # A container with a read-only file system still has shared memory.
        parent = "/dev/shm"  # noqa: S108 - the folder in it gets a random name
    with TemporaryDirectory(prefix="syzygy-", dir=parent) as folder:
        path = Path(folder, "progress")
        path.touch()
        yield ProgressFile(path)


def run_tenants(
    executor: Any,
    tenants: Sequence[Schema],
    progress: ProgressFile,
    say: Callable[[str], None],
) -> list[Schema]:
    """Migrate all tenants, and return those that have failed.

    Raises the executor's error if no tenant is to blame, and ``DatabaseError`` if the
    server can't be reached any more.
    """
    remaining = list(tenants)
    failed: list[Schema] = []
    while remaining:
        try:
            with progress.recording():
                _execute(executor, remaining)
        except (Exception, SystemExit) as error:
            # The latter tells that a subprocess has failed.
            started = progress.read(_STARTED)
            unfinished = started - progress.read(_FINISHED)
            culprits = [tenant for tenant in remaining if tenant.name in unfinished]
            if not culprits:
                raise
            if not isinstance(error, (SchemaFailed, SystemExit)):
                say(f"{type(error).__name__}: {error}")
            # The frames hold the executor's pool, which only ends its workers when it
            # is released.
            traceback.clear_frames(error.__traceback__)
            failed += culprits
            remaining = [tenant for tenant in remaining if tenant.name not in started]
            _reconnect(executor.options["database"])
        else:
            break
    return failed


def _execute(executor: Any, tenants: Sequence[Schema]) -> None:
    if utils.has_multi_type_tenants():
        executor.run_multi_type_migrations(
            tenants=[(tenant.name, tenant.tenant_type) for tenant in tenants]
        )
    else:
        executor.run_migrations(tenants=[tenant.name for tenant in tenants])


def _reconnect(alias: str) -> None:
    connection: Any = connections[alias]
    connection.set_schema_to_public()
    if not connection.in_atomic_block:
        connection.close()
    connection.ensure_connection()
