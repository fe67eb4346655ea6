"""Deploy three pull requests at once, while the previous release keeps serving.

    python docs/demo/run.py

A shop takes orders. Release 2 replaces release 1: both are real processes on one SQLite
database, and clients send them requests all the time. The deployment happens twice,
with Syzygy and with plain Django. The exit status is 0 if no request failed with
Syzygy, and some did without.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

HERE = Path(__file__).resolve().parent
# Each release answers that many in each step.
REQUESTS = 20
# Ctrl+C sets it. An exception at any moment could leave a process behind.
interrupted = threading.Event()


def give_up(reason: str = "") -> NoReturn:
    sys.exit("\nInterrupted." if interrupted.is_set() else f"\n{reason}")


class Client(threading.Thread):
    """Sends requests to a release, one after the other."""

    def __init__(self, port: int) -> None:
        super().__init__(daemon=True)
        self.connection = HTTPConnection("127.0.0.1", port, timeout=60)
        self.stopping = threading.Event()
        # What went wrong with each request; nothing, if it is empty.
        self.results: list[str] = []
        self.start()

    def run(self) -> None:
        # Place two orders, list them all, change the oldest one, and cancel it.
        methods = itertools.cycle(["POST", "POST", "GET", "PUT", "DELETE"])
        # The pause leaves the commands most of the processor.
        while not self.stopping.wait(0.03):
            try:
                self.connection.request(next(methods), "/orders")
                response = self.connection.getresponse()
                text = response.read().decode()
            except (OSError, HTTPException) as error:
                self.results.append(f"No answer: {error!r}")
                return
            self.results.append("" if response.status == 200 else text)

    def stop(self) -> None:
        self.stopping.set()
        self.join()


class Shop:
    """Both releases, their database, and their clients."""

    def __init__(self, folder: str, apps: str) -> None:
        self.environment = os.environ | {
            "DEMO_APPS": apps,
            "DEMO_DATABASE": f"{folder}/shop.db",
            "DJANGO_SETTINGS_MODULE": "settings",
            # The first path is this folder, and the last one has Syzygy, if it isn't
            # installed.
            "PYTHONPATH": os.pathsep.join([*sys.path, str(HERE.parents[1])]),
            "PYTHONUNBUFFERED": "1",
        }
        self.servers: dict[int, subprocess.Popen[str]] = {}
        self.clients: dict[int, Client] = {}
        self.errors: list[str] = []
        print(f"\n{'Failed requests to':>62}\n{'release 1':>55}{'release 2':>14}")

    def close(self) -> None:
        for server in self.servers.values():
            server.kill()
            server.communicate()

    def start(self, release: int, *arguments: str) -> subprocess.Popen[str]:
        """Start a command of ``manage.py`` with the code of a release."""
        return subprocess.Popen(
            [sys.executable, "-m", "django", *arguments],
            cwd=HERE / f"release_{release}",
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def command(self, release: int, *arguments: str) -> str:
        """Run a command to its end, and return what it says."""
        process = self.start(release, *arguments)
        output, _ = process.communicate()
        if process.returncode:
            give_up(f"{' '.join(arguments)} failed:\n{output}")
        return output

    def migrate(self, release: int, *options: str) -> None:
        """Run ``migrate`` while the clients go on."""
        with self.step(" ".join(["$ python manage.py migrate", *options])):
            output = self.command(release, "migrate", *options)
        print(output.partition("Running migrations:\n")[2], end="")

    def serve(self, release: int) -> None:
        """Start a server and its client."""
        with self.step(f"Release {release} starts"):
            if release == 1:
                self.command(1, "migrate")
            server = self.start(
                release, "runserver", "--noreload", "--skip-checks", "127.0.0.1:0"
            )
            self.servers[release] = server
            output = ""
            for line in server.stdout or ():
                output += line
                if address := re.search(r"http://127\.0\.0\.1:(\d+)", line):
                    self.clients[release] = Client(int(address[1]))
                    return
            give_up(f"Release {release} didn't start:\n{output}")

    def stop(self, release: int) -> None:
        """Send a release no more requests, and stop its server."""
        with self.step(f"Release {release} stops"):
            self.clients[release].stop()
            self.servers[release].terminate()
        del self.clients[release]

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Print the step, then how many requests failed during it and just after."""
        print(f"{name:<43}", end="", flush=True)
        yield
        cells = ["", ""]
        for release, client in self.clients.items():
            enough = len(client.results) + REQUESTS
            while client.is_alive() and len(client.results) < enough:
                if interrupted.wait(0.01):
                    give_up()
            results = client.results.copy()
            del client.results[: len(results)]
            errors = [result for result in results if result]
            self.errors += errors
            cells[release - 1] = f"{len(errors)} of {len(results)}"
        print(f"{cells[0]:>12}{cells[1]:>14}".rstrip(), flush=True)


def with_syzygy(shop: Shop) -> None:
    shop.serve(1)
    shop.migrate(2, "--pre-deploy")
    shop.serve(2)
    shop.stop(1)
    shop.migrate(2)


def with_django(shop: Shop) -> None:
    shop.serve(1)
    shop.migrate(2)
    shop.serve(2)
    shop.stop(1)


def deploy(apps: str, steps: Callable[[Shop], None]) -> int:
    """Deploy to a new shop, and return how many requests failed."""
    with tempfile.TemporaryDirectory() as folder, closing(Shop(folder, apps)) as shop:
        steps(shop)
    print(
        f"\n{len(shop.errors)} requests failed.", *sorted(set(shop.errors)), sep="\n  "
    )
    return len(shop.errors)


def main() -> int:
    if find_spec("django") is None:
        sys.exit(f"Django isn't installed. Run: {sys.executable} -m pip install Django")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: interrupted.set())
    print(
        "Release 1 of a shop is running. "
        "Release 2 has three more pull requests, each with a\n"
        "migration: orders get a currency, lose their coupon, and can be gifts."
    )
    print("\nWITH SYZYGY")
    failed = deploy("syzygy shop", with_syzygy)
    print("\nWITH PLAIN DJANGO")
    return 0 if deploy("shop", with_django) and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
