"""Measure how long clients wait for a slow loop, and after following Syzygy's advice.

    tox run -e giving-way-postgresql18,giving-way-mysql

One migration adds a field and fills it with the loop from Django's documentation,
slowed down by a millisecond for each row. Four clients read and write random rows. The
benchmark fails if Syzygy loses a write or keeps a client waiting too long, so use a
quiet machine.

On MySQL and MariaDB, pass "undo" to measure how long a rollback takes instead.
"""

import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
os.environ.setdefault("SYZYGY_TEST_DB", "postgresql")
django.setup()

from django.conf import settings  # noqa: E402 - Django has to be set up first
from django.db import connection, migrations, models  # noqa: E402

from tests.support.databases import create_database, drop_database  # noqa: E402
from tests.support.processes import fork_server  # noqa: E402
from tests.support.project import Project  # noqa: E402
from tests.support.servers import database_server  # noqa: E402
from tests.support.sql import execute, query  # noqa: E402

ROWS, CLIENTS = 30_000, 4
LONGEST_WAIT_FOR_LOOP, LONGEST_WAIT_FOR_BATCHES = 12, 1  # Seconds.
CREATE_PERSON = migrations.CreateModel(
    "Person",
    [
        ("id", models.AutoField(primary_key=True)),
        ("first_name", models.CharField(max_length=50)),
        ("last_name", models.CharField(max_length=50)),
        ("visits", models.IntegerField()),
    ],
)
MIGRATION = """
import time
from django.db import migrations, models
from syzygy import Stage
from syzygy.operations import Backfill, for_each_batch

def get_name(person):
    time.sleep(0.001)
    return f"{{person.first_name}} {{person.last_name}}"
{code}
class Migration(migrations.Migration):
    {attributes}
    dependencies = [("shop", "{previous}")]
    operations = [{operations}]
"""
ADD_NAME = """
    migrations.AddField("person", "name", models.CharField(max_length=101, default=""))
"""
RUN_PYTHON = "migrations.RunPython(combine_names, migrations.RunPython.noop)"
LOOP = """
# syzygy: ignore[stale-save]
def combine_names(apps, schema_editor):
    Person = apps.get_model("shop", "Person")
    for person in Person.objects.all():
        person.name = get_name(person)
        person.save()
"""
BATCH_LOOP = """
def combine_names(apps, schema_editor):
    def combine(batch):
        for person in batch:
            person.name = get_name(person)
            person.save()

    Person = apps.get_model("shop", "Person")
    for_each_batch(Person.objects.filter(name=""), combine)
"""
BACKFILL = 'Backfill("person", "name", from_row=get_name, where=models.Q(name=""))'
# The operation and the code for each piece of advice.
ADVICE = {"Backfill": (BACKFILL, ""), "for_each_batch()": (RUN_PYTHON, BATCH_LOOP)}


@dataclass
class Traffic:
    """How long each of the clients' requests took, and how many writes were lost."""

    waits: list[float] = field(default_factory=list)
    lost: int = 0


def count_visits() -> int:
    return int(query("SELECT sum(visits) FROM shop_person")[0][0])


@contextmanager
def serving(title: str) -> Iterator[Traffic]:
    """Run the clients during the block, and then print what they saw."""
    traffic, is_over = Traffic(), Event()

    def visit() -> None:
        with closing(connection):
            if connection.vendor == "mysql":  # Wait for as long as on PostgreSQL.
                execute("SET SESSION innodb_lock_wait_timeout = 3600")
            while not is_over.wait(0.01):
                row = f"id = {random.randint(1, ROWS)}"
                start = time.monotonic()
                query(f"SELECT visits FROM shop_person WHERE {row}")
                execute(f"UPDATE shop_person SET visits = visits + 1 WHERE {row}")
                traffic.waits.append(time.monotonic() - start)

    visits, start = count_visits(), time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(visit) for _ in range(CLIENTS)]
        try:
            yield traffic
        finally:
            is_over.set()
    for client in clients:
        client.result()
    traffic.lost = visits + len(traffic.waits) - count_visits()
    sys.stdout.write(
        f"{title}: took {time.monotonic() - start:.0f} s, longest wait "
        f"{max(traffic.waits):.2f} s, lost {traffic.lost} of {len(traffic.waits)} "
        f"writes, load average {os.getloadavg()[0]:.1f}\n"
    )
    sys.stdout.flush()


def write(project: Project, name: str, **parts: str) -> None:
    parts = {"previous": "0001_initial", "attributes": "", "code": "", **parts}
    project.write("shop", name, MIGRATION.format(**parts))
    project.forget("shop", name)


def migrate(project: Project, *options: str, status: int = 0, **variables: str) -> str:
    # Don't use the fork server, which has already registered Syzygy's checks.
    command = [sys.executable, "-m", "django", "migrate", *options]
    environment = project.environment(**variables)
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stderr


def prepare(project: Project) -> None:
    """Deploy the old release with its rows, and write the migration with the loop."""
    for path in project.path("shop", "").parent.glob("000[23]*.py"):
        path.unlink()
    create_database("default")
    migrate(project)
    people = ", ".join(f"('First {n}', 'Last {n}', 0)" for n in range(ROWS))
    execute(f"INSERT INTO shop_person (first_name, last_name, visits) VALUES {people}")
    write(
        project,
        "0002_name",
        operations=f"{ADD_NAME}, {RUN_PYTHON}",
        attributes="stage = Stage.PRE_DEPLOY",
        code=LOOP,
    )


def measure_django(project: Project) -> None:
    prepare(project)
    apps = [app for app in settings.INSTALLED_APPS if app != "syzygy"]
    source = f"from tests.settings import *\nINSTALLED_APPS = {apps}"
    (project.folder / "plain_settings.py").write_text(source)
    with serving("Django alone, the loop"):
        migrate(project, DJANGO_SETTINGS_MODULE="plain_settings")


def measure_syzygy(project: Project, advice: str) -> bool:
    """Let the loop give way, follow the advice, and return whether clients were OK."""
    prepare(project)
    with serving("Syzygy, the loop") as loop:
        assert advice in migrate(project, "--pre-deploy", status=1)

    operation, code = ADVICE[advice]
    write(project, "0002_name", operations=ADD_NAME)
    write(
        project,
        "0003_fill",
        previous="0002_name",
        operations=operation,
        attributes="stage = Stage.POST_DEPLOY; atomic = False",
        code=code,
    )
    with serving(f"Syzygy, both stages with {advice}") as batches:
        migrate(project, "--pre-deploy")
        migrate(project, "--wait", "0")

    is_filled = "name = concat(first_name, ' ', last_name)"
    assert query(f"SELECT count(*) FROM shop_person WHERE {is_filled}") == [(ROWS,)]
    return (
        max(loop.waits) <= LONGEST_WAIT_FOR_LOOP
        and max(batches.waits) <= LONGEST_WAIT_FOR_BATCHES
        and loop.lost == batches.lost == 0
    )


def time_statement(sql: str) -> float:
    start = time.monotonic()
    execute(sql)
    return time.monotonic() - start


def measure_undoing() -> None:
    """Print how long it takes to change rows and to restore them."""
    create_database("default")
    execute("CREATE TABLE t (id serial, a int, b int, c int, d int, note char(100))")
    execute("INSERT INTO t (a, b, c, d, note) VALUES (1, 1, 1, 1, 'note')")
    values = ", ".join(["floor(rand() * 1e9)"] * 4)
    for _ in range(19):
        execute(f"INSERT INTO t (a, b, c, d, note) SELECT {values}, note FROM t")
    for indexes in [0, 4]:
        for name in "abcd"[:indexes]:
            execute(f"CREATE INDEX by_{name} ON t ({name})")
        for rows in [10_000, 100_000]:
            change = "a = a + 1, b = b + 1, c = c + 1, d = d + 1"
            execute("BEGIN")
            changing = time_statement(f"UPDATE t SET {change} LIMIT {rows}")
            undoing = time_statement("ROLLBACK")
            sys.stdout.write(
                f"{rows} rows, {indexes} indexes changed: UPDATE {changing:.1f} s, "
                f"ROLLBACK {undoing:.1f} s, load average {os.getloadavg()[0]:.1f}\n"
            )


def main() -> None:
    with (
        database_server(),
        tempfile.TemporaryDirectory() as folder,
        fork_server() as processes,
    ):
        project = Project(Path(folder), settings, processes)
        project.add("shop", "0001_initial", [CREATE_PERSON])
        try:
            if "undo" in sys.argv:
                measure_undoing()
                return
            measure_django(project)
            results = [measure_syzygy(project, advice) for advice in ADVICE]
        finally:
            drop_database("default")
    if not all(results):
        sys.exit("A client waited too long, or lost a write.")


if __name__ == "__main__":
    main()
