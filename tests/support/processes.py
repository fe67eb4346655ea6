"""Run management commands in separate processes.

Importing Django takes longer than most commands do, so a single server process imports
it once and then forks for each command. See ``tests.support.fork_server``.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Lock

import django

from tests.settings import DATABASES, VENDOR
from tests.support import ROOT

# Django's __main__.py, which is equivalent to manage.py.
MANAGE = f"{Path(django.__file__).parent}/__main__.py"
FORK_SERVER = Path(__file__).with_name("fork_server.py")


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
        # Without this, a thread could read the answer that another one is waiting for.
        self._lock = Lock()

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
        job = {
            "command": [script, *arguments],
            "environment": environment,
            "folder": str(folder or Path.cwd()),
            "outputs": [str(path) for path in outputs],
            "root": str(ROOT),
        }
        with self._lock:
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
            [python, "-P", FORK_SERVER, codes, *modules],
            env={
                key: value
                for key, value in os.environ.items()
                if not key.startswith("DJANGO")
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
