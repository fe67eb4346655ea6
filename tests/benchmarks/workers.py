"""Measure how much faster a backfill is with four workers than with one process.

    python -m tests.benchmarks.workers

The backfill's function waits for I/O. Set SYZYGY_TEST_DB to the URL of a running
PostgreSQL, MySQL or MariaDB server. As in production, the workers are already running.
Both times include starting the ``backfill`` command.
"""

import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import django
from django.db import connection

from tests.support import ROOT

ROWS, SECONDS_PER_ROW, WORKERS = 3200, 0.05, 4
INITIAL = """
from django.db import migrations, models

class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel("Book", [
            ("id", models.BigAutoField(primary_key=True)),
            ("n", models.IntegerField(null=True)),
        ])
    ]
"""
FILL = f"""
import time
from django.db import migrations
from syzygy.operations import Backfill

def ask_service(book):
    time.sleep({SECONDS_PER_ROW})
    return book.pk

class Migration(migrations.Migration):
    atomic = False
    dependencies = [("shop", "0001_initial")]
    operations = [Backfill("Book", "n", from_row=ask_service)]
"""


def start(folder: Path, command: str) -> subprocess.Popen[bytes]:
    environment = {
        **os.environ,
        "PYTHONPATH": f"{ROOT}{os.pathsep}{folder}",
        "SYZYGY_TEST_APPS": "syzygy django_tasks_db tests.shop",
        "SYZYGY_TEST_MIGRATIONS": '{"shop": "history"}',
    }
    arguments = [sys.executable, "-m", "django", *command.split(), "--verbosity=0"]
    return subprocess.Popen(arguments, env=environment, stdout=subprocess.DEVNULL)


def time_backfill(folder: Path, command: str) -> float:
    """Empty the field, run a command, and return the seconds of the backfill."""
    from tests.support.sql import execute, query

    execute("UPDATE shop_book SET n = NULL")
    beginning = time.monotonic()
    assert start(folder, command).wait() == 0
    while query("SELECT count(*) FROM shop_book WHERE n = id") != [(ROWS,)]:
        assert time.monotonic() < beginning + 2 * ROWS * SECONDS_PER_ROW, (
            "It took too long."
        )
        time.sleep(0.2)
    return time.monotonic() - beginning


def measure_workers(folder: Path) -> None:
    from tests.support.sql import execute

    history = folder / "history"
    history.mkdir()
    (history / "__init__.py").touch()
    (history / "0001_initial.py").write_text(INITIAL)
    assert start(folder, "migrate").wait() == 0
    execute(f"INSERT INTO shop_book (n) VALUES {', '.join(['(NULL)'] * ROWS)}")
    (history / "0002_fill.py").write_text(FILL)
    assert start(folder, "migrate --pre-deploy").wait() == 0
    workers = [start(folder, "db_worker") for _ in range(WORKERS)]
    try:
        alone = time_backfill(folder, "backfill")
        together = time_backfill(folder, "backfill --enqueue")
    finally:
        for worker in workers:
            worker.terminate()
            worker.wait()
    sys.stdout.write(
        f"One process: {alone:.1f} s. {WORKERS} workers: {together:.1f} s, which is "
        f"{alone / together:.2f} times as fast.\n"
    )


def main() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    from tests.support.databases import create_database, drop_database

    if connection.vendor == "sqlite":
        sys.exit(
            "SQLite has one writer at a time. "
            "Set SYZYGY_TEST_DB to the URL of a server."
        )
    create_database("default")
    try:
        with TemporaryDirectory() as name:
            measure_workers(Path(name))
    finally:
        drop_database("default")


if __name__ == "__main__":
    main()
