"""Run concurrent ``migrate`` processes on one database, and the servers they need."""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.settings import DATABASES
from tests.support.plugin import require_program
from tests.support.processes import Process, wait_until
from tests.support.project import Project
from tests.support.servers import free_port, is_listening, running

# This migration logs the ID of the process that runs it, waits for as long as a file
# named "hold" exists, and then fails if a file named "fail" exists.
MIGRATION = """
import os, time
from pathlib import Path
from django.db import migrations

HERE = Path(__file__).parent

def run(apps, schema_editor):
    with (HERE / "runs").open("a") as file:
        print(os.getpid(), file=file)
    while (HERE / "hold").exists():
        time.sleep(0.02)
    if (HERE / "fail").exists():
        raise LookupError("The shelf is empty.")

class Migration(migrations.Migration):
    initial = True
    operations = [migrations.RunPython(run, migrations.RunPython.noop)]
"""
POOLER = """
[databases]
* = host={HOST} port={PORT} user={USER} password='{PASSWORD}'
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {listen}
auth_type = any
pool_mode = {mode}
default_pool_size = {size}
ignore_startup_parameters = extra_float_digits,options
unix_socket_dir =
"""


class Migrate:
    """A running ``manage.py migrate``."""

    def __init__(self, process: Process, log: Path) -> None:
        self._process, self._log = process, log
        self.pid, self.end = process.pid, process.end

    @property
    def output(self) -> str:
        return self._log.read_text()

    def says(self, text: str) -> None:
        """Wait until the process prints ``text``, and fail if it exits first."""
        wait_until(lambda: text in self.output or self._process.is_over())
        assert text in self.output, self.output

    def kill(self) -> None:
        self._process.signal(signal.SIGKILL)

    def stop(self) -> None:
        """Send SIGTERM and wait for the process to exit.

        With most drivers, the signal kills the process outright if it arrives during a
        statement.
        """
        self._process.signal(signal.SIGTERM)
        assert self.end() in {1, -signal.SIGTERM}, self.output

    def interrupt(self, number: signal.Signals) -> str:
        """Send a signal and return what the process prints from then until it exits."""
        before = len(self.output)
        self._process.signal(number)
        # Exiting takes less than a second unless the machine is busy.
        assert self.end(5) == 1, self.output
        return self.output[before:]


class Clusters:
    """Start ``migrate`` processes that share one database."""

    def __init__(self, project: Project) -> None:
        self._project = project
        project.write("shop", "0001_initial", MIGRATION)
        self._folder = project.path("shop", "").parent
        self._processes: list[Migrate] = []

    def start(self, *options: str, **settings: object) -> Migrate:
        """Start ``migrate`` in a new process, overriding the given settings."""
        number = len(self._processes)
        # Install as few apps as possible so that the process starts faster.
        settings = {"INSTALLED_APPS": ["syzygy", "tests.shop"], **settings}
        lines = [
            "from tests.settings import *",
            *(f"{k} = {v!r}" for k, v in settings.items()),
        ]
        (self._project.folder / f"settings_{number}.py").write_text("\n".join(lines))
        environment = self._project.environment(
            DJANGO_SETTINGS_MODULE=f"settings_{number}"
        )
        log = self._project.folder / f"{number}.log"
        start = self._project.processes.start
        process = start(
            "migrate", *options, environment=environment, outputs=(log, log)
        )
        self._processes.append(Migrate(process, log))
        return self._processes[-1]

    def mark(self, name: str) -> Path:
        """Create the "hold" or "fail" file and return its path.

        The migration waits or fails, respectively, until the file is removed.
        """
        path = self._folder / name
        path.touch()
        return path

    @property
    def runs(self) -> list[int]:
        """The IDs of the processes that ran the migration, in order."""
        path = self._folder / "runs"
        return [int(line) for line in path.read_text().split()] if path.exists() else []

    def close(self) -> None:
        """Kill the processes and print their output for pytest to show on failure."""
        for process in self._processes:
            process.kill()
            sys.stdout.write(
                f"{process.pid} ended with {process.end()}:\n{process.output}\n"
            )


@contextmanager
def server(port: int, program: str, *arguments: str) -> Iterator[None]:
    """Run a server such as Redis on ``port`` for the duration of the block."""
    with running([require_program(program), *arguments], lambda: is_listening(port)):
        yield


@contextmanager
def pgbouncer(
    folder: Path, mode: str = "transaction", size: int = 20
) -> Iterator[dict[str, object]]:
    """Run PgBouncer and yield the database settings for connecting through it."""
    port = free_port()
    file = folder / "pgbouncer.ini"
    file.write_text(
        POOLER.format(listen=port, mode=mode, size=size, **DATABASES["default"])
    )
    file.chmod(0o644)
    user = ["-u", "nobody"] if os.getuid() == 0 else []
    with server(port, "pgbouncer", *user, str(file)):
        yield {"HOST": "127.0.0.1", "PORT": port, "DISABLE_SERVER_SIDE_CURSORS": True}
