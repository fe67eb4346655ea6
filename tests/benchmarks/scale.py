"""Check that batched work is as fast per row on 3 million rows as on 300,000.

    tox run -e benchmark-scale [-- --rows 30000 --only bigint]

Each kind of work is deployed with both commands, on a table that hasn't been
autovacuumed. The figures are rows per CPU second, counting both the commands and their
server process, so the server must run on this machine. Work that uses an expression is
also compared with a bare loop making the same update. This takes about half an hour.
"""

import argparse
import multiprocessing
import os
import resource
import sys
import tempfile
import time
from io import StringIO
from pathlib import Path
from typing import NamedTuple

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection

SMALLEST_SHARE = 2 / 3
MOST_MEGABYTES = 100
MOST_TIMES_THE_LOOP = 3
LOOP_BATCH = 5000

FILE = """
import uuid
from django.db import migrations
from django.db.migrations import *
from django.db.models import *
from syzygy.operations import Backfill, ConvertFields

def get_pages(book):
    return book.pages

class Migration(migrations.Migration):
    atomic = {atomic}
    dependencies = {dependencies}
    operations = [{operations}]
"""
INITIAL = """
CreateModel("Shelf", [("id", IntegerField(primary_key=True))]),
CreateModel("Book", [
    ("id", BigAutoField(primary_key=True)),
    ("title", CharField(max_length=50)),
    ("number", IntegerField(db_index=True)),
    ("year", IntegerField(db_index=True)),
    ("pages", IntegerField()),
    ("rating", IntegerField(null=True, db_index=True)),
])
"""
FILL = """
    ALTER TABLE shop_book SET (autovacuum_enabled = false);
    INSERT INTO shop_shelf SELECT generate_series(0, 999);
    INSERT INTO shop_book (title, number, year, pages)
    SELECT md5(n::text), n, mod(n, 100), mod(n, 1000) FROM generate_series(1, {}) n;
    ANALYZE
"""
ADD = 'AddField("Book", "a", IntegerField(null=True, db_index=True))'
ADD_KEY = 'AddField("Book", "a", ForeignKey("shop.Shelf", CASCADE, null=True))'
BY_EXPRESSION = 'Backfill("Book", "a", F("pages"))'
BY_FUNCTION = 'Backfill("Book", "a", from_row=get_pages)'
CONVERT = 'ConvertFields("Book", {"a": F("pages")}, {"pages": F("a")})'


class Work(NamedTuple):
    """The operations of each file. The bare loop has one file, and an assignment."""

    files: list[str]
    loop_file: str = ""
    assignment: str = ""


KINDS = {
    "expression": Work([ADD, BY_EXPRESSION], ADD, "a = pages"),
    "from_row": Work([ADD, BY_FUNCTION]),
    "key-expression": Work([ADD_KEY, BY_EXPRESSION], ADD_KEY, "a_id = pages"),
    "key-from_row": Work([ADD_KEY, BY_FUNCTION]),
    "uuid": Work(['AddField("Book", "a", UUIDField(default=uuid.uuid4, unique=True))']),
    "bigint": Work(
        ['AlterField("Book", "pages", BigIntegerField())'],
        'AddField("Book", "a", BigIntegerField(null=True))',
        "a = pages",
    ),
    "conversion": Work(
        [f'{ADD}, {CONVERT}, RemoveField("Book", "pages")'], ADD, "a = pages"
    ),
    "not-null": Work(
        ['AlterField("Book", "rating", IntegerField(default=0, db_index=True))'],
        assignment="rating = 0",
    ),
}


class Throughput(NamedTuple):
    rows_per_second: float
    megabytes: float


def write_migrations(folder: Path, files: list[str]) -> None:
    package = folder / "scale_migrations"
    package.mkdir()
    (package / "__init__.py").touch()
    dependencies: list[tuple[str, str]] = []
    for number, operations in enumerate([INITIAL, *files], start=1):
        atomic = not operations.startswith("Backfill")
        text = FILE.format(
            atomic=atomic, dependencies=dependencies, operations=operations
        )
        (package / f"{number:04}_step.py").write_text(text)
        dependencies = [("shop", f"{number:04}_step")]
    sys.path.append(str(folder))
    settings.MIGRATION_MODULES = {"shop": package.name}


def read_cpu_seconds(server_pid: int) -> float:
    """Return the CPU time of this process and of a server process. See proc(5)."""
    user, system = Path(f"/proc/{server_pid}/stat").read_text().split()[13:15]
    return time.process_time() + (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def deploy_and_time(rows: int, files: list[str], assignment: str) -> Throughput:
    """Deploy some files on a new table, and then run the loop, if any."""
    with tempfile.TemporaryDirectory() as folder, connection.cursor() as cursor:
        write_migrations(Path(folder), files)
        call_command("migrate", "shop", "0001", stdout=StringIO())
        cursor.execute(FILL.format(rows))
        # The time of parallel workers wouldn't be counted.
        cursor.execute("SET max_parallel_workers = 0")
        cursor.execute("SELECT pg_backend_pid()")
        [pid] = cursor.fetchone()
        started = read_cpu_seconds(pid)
        call_command("migrate", "--pre-deploy", stdout=StringIO())
        call_command("migrate", stdout=StringIO())
        if assignment:
            started = read_cpu_seconds(pid)
            update = f"UPDATE shop_book SET {assignment} WHERE id > %s AND id <= %s"
            for key in range(0, rows, LOOP_BATCH):
                cursor.execute(update, [key, key + LOOP_BATCH])
        seconds = read_cpu_seconds(pid) - started
    kilobytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return Throughput(rows / seconds, kilobytes / 1000)


def measure_throughput(rows: int, files: list[str], assignment: str = "") -> Throughput:
    """Deploy in a new database and a new process, which has its own memory."""
    from tests.support.databases import create_database, drop_database

    create_database("default")
    try:
        with multiprocessing.get_context("spawn").Pool(1, django.setup) as pool:
            return pool.apply(deploy_and_time, (rows, files, assignment))
    finally:
        drop_database("default")


def is_within_limits(name: str, rows: int) -> bool:
    """Measure a kind of work, and print its figures."""
    work = KINDS[name]
    small = measure_throughput(rows, work.files)
    large = measure_throughput(rows * 10, work.files)
    line = (
        f"{name}: {small.rows_per_second:,.0f} and {large.rows_per_second:,.0f} rows "
        f"for each CPU second, in {large.megabytes:.0f} MB"
    )
    multiple = 0.0
    if work.assignment:
        loop = measure_throughput(rows * 10, [work.loop_file], work.assignment)
        multiple = loop.rows_per_second / large.rows_per_second
        line += f"; {multiple:.1f} times as long as the loop"
    sys.stdout.write(f"{line}.\n")
    return (
        large.rows_per_second >= SMALLEST_SHARE * small.rows_per_second
        and large.megabytes < MOST_MEGABYTES
        and multiple <= MOST_TIMES_THE_LOOP
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rows", type=int, default=300_000, help="The smaller size.")
    parser.add_argument("--only", nargs="+", choices=KINDS, default=list(KINDS))
    options = parser.parse_args()
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    os.environ["SYZYGY_TEST_APPS"] = "syzygy tests.shop"
    django.setup()
    from tests.support.servers import database_server

    if connection.vendor != "postgresql":
        sys.exit("Set SYZYGY_TEST_DB to postgresql.")
    with database_server():
        failed = [
            name for name in options.only if not is_within_limits(name, options.rows)
        ]
    if failed:
        sys.exit(f"Beyond a limit: {', '.join(failed)}.")


if __name__ == "__main__":
    main()
