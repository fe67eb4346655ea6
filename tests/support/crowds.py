"""Clients that wait for a data migration's locks. Its code calls these functions."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any

from django.db import connection

WRITE = "UPDATE shop_book SET pages = pages + 1 WHERE id = 1"
# Replacements for the constants in giving_way.py. InnoDB only refreshes its list of
# transactions if nobody has read it for 0.1 seconds.
SHORT_TIMES = {"LIMIT_SECONDS": 0.3, "POLL_SECONDS": 0.12}
# Put this at the top of a migration that runs in another process.
USE_SHORT_TIMES = """
from syzygy.migrate.steps import giving_way
from tests.support.crowds import SHORT_TIMES, send, work
vars(giving_way).update(SHORT_TIMES)
"""

_clients: list[Future[None]] = []


def send(count: int, *statements: str, **settings: Any) -> None:
    """Start ``count`` clients that each run the statements, and don't wait for them.

    They use the driver, since a migration that uses a second Django connection doesn't
    give way. ``settings`` replace the driver's arguments.
    """
    parameters = connection.get_connection_params() | settings
    driver: Any = connection.Database

    def run() -> None:
        with closing(driver.connect(**parameters)) as client:
            cursor = client.cursor()
            for statement in statements:
                cursor.execute(statement)
            client.commit()

    pool = ThreadPoolExecutor(count)
    _clients.extend(pool.submit(run) for _ in range(count))
    pool.shutdown(wait=False)


def wait_for_clients() -> None:
    """Wait until every client has finished, and raise the error of any that failed."""
    while _clients:
        _clients.pop().result(timeout=60)


def ticks(seconds: float) -> Iterator[None]:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        time.sleep(0.02)
        yield


def work(seconds: float) -> None:
    """Keep sending statements on the migration's connection."""
    for _ in ticks(seconds):
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
