"""Run management commands in separate processes.

Importing Django takes longer than most commands do, so a single server process imports
it once and then forks for each command.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import django

from tests.settings import DATABASES, VENDOR
from tests.support import ROOT

# Django's __main__.py, which is equivalent to manage.py.
MANAGE = f"{Path(django.__file__).parent}/__main__.py"
# The fork server's source code. It prints each child's process ID, and writes the
# child's exit code to a file named after that ID.
PROGRAM = """
import atexit, functools, gc, importlib, json, os, runpy, signal, sys
import django.contrib.auth, django.db.models.sql.compiler, django.urls
import django.views.csrf, sqlparse
for module in sys.argv[2:]:
    importlib.import_module(module)
from syzygy.management.commands import (
    backfill, check_migrations, makemigrations, migrate, rehearse
)
# Preload the modules that the commands only import when they run.
import syzygy.autodetector.announcing, syzygy.autodetector.rewriting
import syzygy.management.migrate_handler
# Repeat this from tests/settings.py, since some projects have their own settings.
from syzygy import conf
conf.NEWEST_TESTED_DJANGO = max(conf.NEWEST_TESTED_DJANGO, django.VERSION[:2])
# Cache parsing as tests/conftest.py does. The first call compiles the lexer's patterns.
sqlparse.parse = functools.cache(sqlparse.parse)
sqlparse.parse("SELECT 1")

def note(*_):
    try:
        while (found := os.waitpid(-1, os.WNOHANG))[0]:
            with open(f"{sys.argv[1]}/{found[0]}", "w") as file:
                print(os.waitstatus_to_exitcode(found[1]), file=file)
    except ChildProcessError:
        pass

# Avoid garbage collections, which would copy all the memory pages that the processes
# share. The collections that run when a process exits take longer than most commands.
gc.freeze()
gc.set_threshold(50_000)
atexit.register(gc.freeze)
signal.signal(signal.SIGCHLD, note)
for line in sys.stdin:
    if child := os.fork():
        print(child, flush=True)
        continue
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    environment, root, folder, outputs, sys.argv = json.loads(line)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for number, path in enumerate(outputs, start=1):
        os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND), number)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    sys.path[:0] = [folder, *environment.get("PYTHONPATH", "").split(os.pathsep)]
    if environment.get("SYZYGY_TEST_TRANSCRIPT"):  # The settings may be a project's.
        sys.path.append(root)
        importlib.import_module("tests.support.transcripts").start()
    runpy.run_path(sys.argv[0], run_name="__main__")
    sys.exit()
"""


def wait_until(condition: Callable[[], object], seconds: float = 60) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "It took too long."
        time.sleep(0.005)


class Process:
    """A process that runs a script, such as ``manage.py``."""

    def __init__(self, pid: int, codes: Path) -> None:
        self.pid, self._path = pid, codes / str(pid)
        self._code = ""

    def is_over(self) -> bool:
        if not self._code and self._path.exists():
            text = self._path.read_text()
            if text.endswith("\n"):
                self._code = text
                # Delete the file, because process IDs get reused in a long test run.
                self._path.unlink()
        return bool(self._code)

    def end(self, seconds: float = 1800) -> int:
        """Wait for the process to exit and return its exit code.

        The default timeout is long because a test that kills a command at every MySQL
        statement takes more than ten minutes on a busy machine.
        """
        wait_until(self.is_over, seconds)
        return int(self._code)

    def signal(self, number: int) -> None:
        if not self.is_over():
            os.kill(self.pid, number)


class ForkServer:
    """Start processes that append their stdout and stderr to the given files."""

    def __init__(self, server: subprocess.Popen[str], codes: Path) -> None:
        self._server, self._codes = server, codes

    def start(
        self,
        *arguments: str,
        environment: dict[str, str],
        outputs: tuple[Path, Path],
        script: str = MANAGE,
        folder: Path | None = None,
    ) -> Process:
        assert self._server.stdin
        assert self._server.stdout
        for path in outputs:
            path.touch()
        job = (
            environment,
            str(ROOT),
            str(folder or Path.cwd()),
            [*map(str, outputs)],
            [script, *arguments],
        )
        print(json.dumps(job), file=self._server.stdin, flush=True)
        return Process(int(self._server.stdout.readline()), self._codes)


@contextmanager
def fork_server() -> Iterator[ForkServer]:
    python = os.environ.get("SYZYGY_TEST_PYTHON", sys.executable)
    modules = [
        f"{DATABASES['default']['ENGINE']}.base",
        f"syzygy.database.backends.{VENDOR}.backend",
    ]
    if python == sys.executable:  # Other environments may not have the "test" extra.
        modules.append("redis")
    with (
        tempfile.TemporaryDirectory() as codes,
        subprocess.Popen(
            [python, "-P", "-c", PROGRAM, codes, *modules],
            env={
                key: value for key, value in os.environ.items() if key[:6] != "DJANGO"
            },
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as server,
    ):
        yield ForkServer(server, Path(codes))


def say(line: str) -> None:
    """Print a line and flush it so that a forked process can't inherit the buffer."""
    print(line, flush=True)  # noqa: T201
