"""Measure how long writes to a busy table wait while a release's migrations run.

This takes a few minutes, and the machine should otherwise be idle. To run only part
of it, pass "syzygy" or "plain", and "idle" or "long" (which adds a long transaction).
On PostgreSQL, pass "partitioned" to give the large table ten partitions.
"""

import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
os.environ.setdefault("SYZYGY_TEST_DB", "postgresql")
sys.path.insert(0, str(Path(__file__).parents[2]))
django.setup()

from django.conf import settings  # noqa: E402 - Django has to be set up first
from django.db import (  # noqa: E402
    DatabaseError,
    connection,
    migrations,
    transaction,
)
from django.db.migrations.loader import MigrationLoader  # noqa: E402
from django.db.models import (  # noqa: E402
    CASCADE,
    BigAutoField,
    CharField,
    F,
    ForeignKey,
    Index,
    IntegerField,
    UniqueConstraint,
)

from tests.generative.simulator.partitions import get_partition_sql  # noqa: E402
from tests.support.databases import create_database, drop_database  # noqa: E402
from tests.support.processes import fork_server  # noqa: E402
from tests.support.project import Project  # noqa: E402
from tests.support.servers import database_server  # noqa: E402

ROWS, WRITERS, LONG = 500_000, 4, 20
ARGUMENTS = [("idle", "long"), ("syzygy", "plain")]
IS_PARTITIONED = "partitioned" in sys.argv
# A unique constraint of a partitioned table has to include the key by which it is
# partitioned.
UNIQUE_FIELDS = ["number", "id"] if IS_PARTITIONED else ["number"]
KEY = ("id", BigAutoField(primary_key=True))
OLD = [
    migrations.CreateModel("Customer", [KEY, ("visits", IntegerField())]),
    migrations.CreateModel(
        "Order",
        [
            KEY,
            ("number", IntegerField()),
            ("stock", IntegerField()),
            ("old", IntegerField(default=1)),
            ("note", CharField(max_length=20, null=True)),
        ],
    ),
    migrations.CreateModel("Line", [KEY, ("order", ForeignKey("shop.Order", CASCADE))]),
    migrations.CreateModel(
        "Draft", [KEY, ("order", ForeignKey("shop.Order", CASCADE))]
    ),
]
ADDITIONS = [
    migrations.AddField("Order", "size", IntegerField(default=0)),
    migrations.AddField(
        "Order", "customer", ForeignKey("shop.Customer", CASCADE, null=True)
    ),
    migrations.AddIndex("Order", Index(fields=["stock"], name="by_stock")),
]
REST = [
    migrations.RemoveField("Order", "old"),
    migrations.DeleteModel("Draft"),
    migrations.AlterField("Order", "note", CharField(max_length=20, default="-")),
    migrations.AddConstraint(
        "Order", UniqueConstraint(fields=UNIQUE_FIELDS, name="unique_number")
    ),
]


def write_as_release(release: str, *, adds_orders: bool) -> None:
    """Write as a release does, until the input ends.

    Print the longest wait and the errors.
    """
    apps = MigrationLoader(connection).project_state(("shop", release)).apps
    customers, orders, lines = (
        apps.get_model("shop", n) for n in ("Customer", "Order", "Line")
    )
    errors: Counter[str] = Counter()
    longest, count = 0.0, 0
    is_over = threading.Event()

    def wait() -> None:
        sys.stdin.read()
        is_over.set()

    threading.Thread(target=wait).start()
    while not is_over.is_set():
        start = time.monotonic()
        try:
            with transaction.atomic():
                key = random.randint(1, ROWS)
                orders.objects.filter(pk=key).update(stock=F("stock") + 1)
                lines.objects.create(order_id=key)
                if adds_orders:
                    orders.objects.create(
                        number=random.randint(ROWS, 2**31 - 1), stock=1
                    )
                customers.objects.filter(pk=key % 1000 + 1).update(
                    visits=F("visits") + 1
                )
        except DatabaseError as error:
            errors[f"{type(error).__name__} {str(error)[:60]}"] += 1
        longest = max(longest, time.monotonic() - start)
        count += 1
        time.sleep(0.005)
    sys.stdout.write(json.dumps([longest, count, errors]))


@contextmanager
def traffic(project: Project, release: str, *options: str) -> Iterator[dict[str, Any]]:
    """Let writers work meanwhile, and return what they say."""
    command = [sys.executable, __file__, "write", release, *options]
    pipes: dict[str, Any] = {
        "stdin": subprocess.PIPE,
        "stdout": subprocess.PIPE,
        "text": True,
    }
    environment = project.environment()
    writers = [
        subprocess.Popen(command, env=environment, **pipes) for _ in range(WRITERS)
    ]
    found: dict[str, Any] = {}
    time.sleep(5)
    yield found
    time.sleep(1)
    said = [json.loads(writer.communicate()[0]) for writer in writers]
    found["longest"] = max(longest for longest, *_ in said)
    found["count"] = sum(count for _, count, _ in said)
    found["errors"] = dict(sum((Counter(errors) for *_, errors in said), Counter()))


def time_migrate(
    project: Project, options: list[str], *, is_long: bool
) -> tuple[float, str]:
    """Run ``migrate``, and return how long that took, and what it says.

    If ``is_long``, somebody else uses the big table at first, and has a transaction
    open.
    """
    log = project.folder / "log"
    command = [sys.executable, "-m", "django", "migrate", "shop", *options]
    environment = project.environment(DJANGO_SETTINGS_MODULE="own_settings")
    start = time.monotonic()
    with (
        log.open("w") as file,
        closing(connection.copy()) as other,
        other.cursor() as cursor,
    ):
        cursor.execute("BEGIN")
        cursor.execute("SELECT id FROM shop_order WHERE id = 1")
        if not is_long:
            cursor.execute("COMMIT")
        process = subprocess.Popen(
            command, env=environment, stdout=file, stderr=subprocess.STDOUT
        )
        while is_long and "Running" not in log.read_text() and process.poll() is None:
            time.sleep(0.1)
        time.sleep(LONG * is_long)
        cursor.execute("COMMIT")
        assert process.wait() == 0, log.read_text()
    return time.monotonic() - start, log.read_text()


def partition_orders() -> None:
    with connection.cursor() as cursor:
        for statement in get_partition_sql(cursor, "shop_order", count=10):
            cursor.execute(statement)


def fill_tables() -> None:
    numbers = f"generate_series(1, {ROWS}) AS n"
    if connection.vendor == "mysql":
        numbers = f"(SELECT seq AS n FROM seq_1_to_{ROWS}) AS numbers"
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO shop_customer (visits) SELECT 0 FROM {numbers} WHERE n < 1002"
        )
        cursor.execute(
            "INSERT INTO shop_order (number, stock, old) "
            f"SELECT n, mod(n, 100), 1 FROM {numbers}"
        )


def measure_rollout(project: Project, *, is_plain: bool, is_long: bool) -> None:
    """Go through a rollout, or have Django apply all of it at once."""
    create_database("default")
    apps = [
        each for each in settings.INSTALLED_APPS if each != "syzygy" or not is_plain
    ]
    lines = f"from tests.settings import *\nINSTALLED_APPS = {apps}"
    (project.folder / "own_settings.py").write_text(lines)
    project.run("migrate", "shop", "0001_old").check_returncode()
    if IS_PARTITIONED:
        partition_orders()
    fill_tables()
    steps = [("0001_old", ["--pre-deploy"]), ("0003_rest", [])]
    for release, options in [("0001_old", [])] if is_plain else steps:
        with traffic(project, release, *["plain"] * is_plain) as found:
            seconds, said = time_migrate(project, options, is_long=is_long)
        name = "plain Django" if is_plain else " ".join(["migrate", *options])
        long = f", a transaction of {LONG} s open" if is_long else ""
        sys.stdout.write(
            f"{name}{long}: {seconds:.0f} s\n{said}"
            f"    {found['count']} writes, {found['longest']:.2f} s at most, "
            f"{found['errors']}\n"
        )
        sys.stdout.flush()


def main() -> None:
    with (
        database_server(),
        tempfile.TemporaryDirectory() as folder,
        fork_server() as processes,
    ):
        sys.path.insert(0, folder)
        project = Project(Path(folder), settings, processes)
        project.add("shop", "0001_old", OLD)
        project.add("shop", "0002_additions", ADDITIONS)
        project.add("shop", "0003_rest", REST)
        try:
            states, ways = (
                {*pair}.intersection(sys.argv) or {*pair} for pair in ARGUMENTS
            )
            for state, way in itertools.product(sorted(states), sorted(ways)):
                measure_rollout(
                    project, is_plain=way == "plain", is_long=state == "long"
                )
        finally:
            drop_database("default")


if __name__ == "__main__":
    if sys.argv[1:2] == ["write"]:
        write_as_release(sys.argv[2], adds_orders="plain" not in sys.argv)
    else:
        main()
