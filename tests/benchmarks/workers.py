"""How much faster four workers are than one process: python -m tests.benchmarks.workers

The function of the ``Backfill`` waits for I/O. SYZYGY_TEST_DB has to be the URL of a running server
of PostgreSQL, MySQL or MariaDB. The times include starting the processes.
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

ROWS, SECONDS_PER_ROW, WORKERS = 4000, 0.025, 4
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


def run(folder: Path, *commands: str) -> float:
    """Run commands at the same time, and return the seconds until the last one has ended."""
    environment = {
        **os.environ,
        "PYTHONPATH": f"{ROOT}{os.pathsep}{folder}",
        "SYZYGY_TEST_APPS": "syzygy django_tasks_db tests.shop",
        "SYZYGY_TEST_MIGRATIONS": '{"shop": "history"}',
    }
    start = time.monotonic()
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", "django", *command.split(), "--verbosity=0"],
            env=environment,
            stdout=subprocess.DEVNULL,
        )
        for command in commands
    ]
    assert [process.wait() for process in processes] == [0] * len(commands)
    return time.monotonic() - start


def measure(folder: Path) -> None:
    from tests.support.books import execute, query

    history = folder / "history"
    history.mkdir()
    (history / "__init__.py").touch()
    (history / "0001_initial.py").write_text(INITIAL)
    run(folder, "migrate")
    execute(f"INSERT INTO shop_book (n) VALUES {', '.join(['(NULL)'] * ROWS)}")
    (history / "0002_fill.py").write_text(FILL)
    run(folder, "migrate --pre-deploy")
    alone = run(folder, "backfill")
    execute("UPDATE shop_book SET n = NULL")
    together = run(folder, "backfill --enqueue")
    together += run(folder, *["db_worker --batch --no-startup-delay --interval=0.1"] * WORKERS)
    assert query("SELECT count(*) FROM shop_book WHERE n = id") == [(ROWS,)]
    sys.stdout.write(
        f"One process: {alone:.1f} s. {WORKERS} workers: {together:.1f} s, which is "
        f"{alone / together:.2f} times as fast.\n"
    )


def main() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    from tests.support.databases import create_database, drop_database

    if connection.vendor == "sqlite":
        sys.exit("SQLite has one writer at a time. Set SYZYGY_TEST_DB to the URL of a server.")
    create_database("default")
    try:
        with TemporaryDirectory() as name:
            measure(Path(name))
    finally:
        drop_database("default")


if __name__ == "__main__":
    main()
