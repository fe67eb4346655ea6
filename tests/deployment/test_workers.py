"""``backfill --enqueue``, with real worker processes of django-tasks-db."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.db import connection
from django.db.migrations import CreateModel, RunSQL
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import BinaryField, CompositePrimaryKey, IntegerField, UUIDField

from syzygy.deployment import workers
from syzygy.journal.records import RangeStatus
from syzygy.journal.tables import Journal
from syzygy.operations import Backfill
from syzygy.rows.ranges import EnqueuedBackfill
from tests.settings import VENDOR
from tests.support.books import (
    Books,
    applied,
    column,
    execute,
    migrate,
    only_postgresql,
    only_servers,
    query,
)
from tests.support.processes import Process, wait_until

APPS = "syzygy django_tasks_db tests.shop tests.press"
ROWS = 250  # Three ranges.
# The test controls each row by a file: "wait-KEY" keeps it waiting, "fail-KEY" lets it
# fail.
MIGRATION = """
import time
from pathlib import Path
from django.db import migrations
from syzygy.operations import Backfill

FOLDER = Path({folder!r})

def compute(book):
    with open(FOLDER / "calls", "a") as calls:
        print(book.pk, file=calls)
    while (FOLDER / f"wait-{{book.pk}}").exists():
        time.sleep(0.01)
    assert not (FOLDER / f"fail-{{book.pk}}").exists()
    return book.pk * 2

class Migration(migrations.Migration):
    atomic = False
    dependencies = [("shop", "0001_step")]
    operations = [Backfill("Book", "n", from_row=compute)]
"""
only_sqlite = pytest.mark.skipif(
    VENDOR != "sqlite", reason="The database makes no difference."
)
FILLED = [key * 2 for key in range(1, ROWS + 1)]


class Queue:
    """A project whose ``Backfill`` is postponed, and its processes."""

    def __init__(self, books: Books) -> None:
        self.project = books.project
        self.folder = books.project.folder
        self.started: list[Process] = []
        # Creating the table of the tasks without its twenty migrations saves seconds.
        self.project.packages["django_tasks_database"] = None  # type: ignore[assignment]
        self.run("migrate", "--run-syncdb")

    def run(self, *arguments: str) -> str:
        result = self.project.run(*arguments, SYZYGY_TEST_APPS=APPS)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def work(self, *arguments: str) -> None:
        self.run(
            "db_worker", "--batch", "--no-startup-delay", "--interval=0.01", *arguments
        )

    def start(self, *arguments: str) -> tuple[Process, Path]:
        output = self.folder / f"{arguments[0]}-{len(self.started)}.out"
        environment = self.project.environment(SYZYGY_TEST_APPS=APPS)
        start = self.project.processes.start
        self.started.append(
            start(*arguments, environment=environment, outputs=(output, output))
        )
        return self.started[-1], output

    def start_worker_that_waits(self, key: int) -> Process:
        (self.folder / f"wait-{key}").touch()
        worker, _ = self.start("db_worker", "--max-tasks=1", "--no-startup-delay")
        wait_until(lambda: key in self.get_calls())
        return worker

    def get_calls(self) -> list[int]:
        return list(map(int, (self.folder / "calls").read_text().split()))


@pytest.fixture
def queue(books: Books) -> Iterator[Queue]:
    books.deploy(*["'a', NULL"] * ROWS, n=IntegerField(null=True))
    queue = Queue(books)
    (queue.folder / "calls").touch()
    books.project.write("shop", "0002_fill", MIGRATION.format(folder=str(queue.folder)))
    migrate("--pre-deploy")
    assert "enqueued 3 tasks" in queue.run("backfill", "--enqueue")
    yield queue
    for process in queue.started:
        process.signal(signal.SIGKILL)


def read_progress() -> dict[str, int]:
    [entry] = json.loads(migrate("--status", "--format", "json"))["enqueued"]
    return {status: count for status, count in entry["ranges"].items() if count}


def test_range_of_a_killed_worker_is_filled_by_another(queue: Queue) -> None:
    worker = queue.start_worker_that_waits(50)
    assert "shop_book.n, for shop.0002_fill: 0 of 3 ranges done, 1 started" in migrate(
        "--status"
    )
    worker.signal(signal.SIGKILL)
    worker.end()
    (queue.folder / "wait-50").unlink()
    queue.work()
    assert column("n") == FILLED
    assert read_progress() == {"done": 3}
    migrate()
    assert applied() == ["0001", "0002"]
    assert "Enqueued" not in migrate("--status")


@only_servers
def test_no_other_process_works_on_the_range_of_a_live_worker(queue: Queue) -> None:
    worker = queue.start_worker_that_waits(50)
    queue.work()
    assert read_progress() == {"started": 1, "done": 2}
    migrating, output = queue.start("migrate")
    wait_until(lambda: "is working on range 1 of shop_book.n" in output.read_text())
    (queue.folder / "wait-50").unlink()
    assert (worker.end(), migrating.end()) == (0, 0)
    assert sorted(queue.get_calls()) == list(range(1, ROWS + 1))


@only_servers
def test_ranges_of_composite_keys_cover_every_row(books: Books) -> None:
    fields: list[Any] = [
        ("pk", CompositePrimaryKey("id", "part")),
        ("id", UUIDField()),
        ("part", IntegerField()),
        ("n", IntegerField(null=True)),
    ]
    books.add(CreateModel("Book", fields))
    queue = Queue(books)
    rows = ", ".join(f"('{uuid4().hex}', 1)" for _ in range(ROWS))
    execute(f"INSERT INTO shop_book (id, part) VALUES {rows}")
    books.add(Backfill("Book", "n", 7), atomic=False)
    migrate("--pre-deploy")
    assert "enqueued 3 tasks" in queue.run("backfill", "--enqueue")
    queue.work()
    assert column("n") == [7] * ROWS


@only_sqlite
def test_only_the_ranges_that_have_failed_are_enqueued_again(queue: Queue) -> None:
    (queue.folder / "fail-150").touch()
    queue.work()
    assert read_progress() == {"failed": 1, "done": 2}
    (queue.folder / "fail-150").unlink()
    assert "enqueued 1 task." in queue.run("backfill", "--enqueue")
    queue.work()
    assert column("n") == FILLED


@only_sqlite
def test_worker_with_other_code_fails_and_changes_nothing(queue: Queue) -> None:
    source = MIGRATION.format(folder=str(queue.folder))
    queue.project.write("shop", "0002_fill", source.replace("* 2", "* 30"))
    queue.work("--max-tasks=1")
    queue.project.path("shop", "0002_fill").unlink()
    queue.work()
    results = query("SELECT status, traceback FROM django_tasks_database_dbtaskresult")
    assert [status for status, _ in results] == ["FAILED"] * 3
    assert all(
        "doesn't have shop.0002_fill, or its code differs" in text
        for _, text in results
    )
    assert set(column("n")) == {None}


@only_sqlite
def test_tasks_do_nothing_after_a_rollback(queue: Queue) -> None:
    migrate("--pre-deploy", "--undo")
    assert "Enqueued" not in migrate("--status")
    queue.work()
    assert set(query("SELECT status FROM django_tasks_database_dbtaskresult")) == {
        ("SUCCESSFUL",)
    }
    assert queue.get_calls() == []


@only_sqlite
def test_backend_without_workers_is_refused(books: Books) -> None:
    result = books.project.run("backfill", "--enqueue")
    assert result.returncode == 2
    assert "the ImmediateBackend has none" in result.stderr


@only_sqlite
def test_unknown_queue_is_refused(books: Books) -> None:
    result = books.project.run("backfill", "--enqueue=slow", SYZYGY_TEST_APPS=APPS)
    assert result.returncode == 2
    assert 'TASKS has no queue "slow"' in result.stderr


@only_postgresql
def test_worker_that_has_lost_its_lock_changes_no_row(queue: Queue) -> None:
    worker = queue.start_worker_that_waits(1)
    execute(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_locks "
        "JOIN pg_database d ON d.oid = database "
        "WHERE locktype = 'advisory' AND datname = current_database()"
    )
    (queue.folder / "wait-1").unlink()
    worker.end()
    assert set(column("n")) == {None}
    queue.work()
    assert column("n") == FILLED


# Tasks that run in this process, without a queue.

STEP = "shop", "0002_step"


def record_ranges(books: Books) -> EnqueuedBackfill:
    """Postpone a backfill of the books, and record its ranges as --enqueue does."""
    operation = Backfill("Book", "n", 7)
    books.add(operation, atomic=False)
    migrate("--pre-deploy")
    loader = MigrationLoader(connection)
    return EnqueuedBackfill.create(
        Journal(connection),
        owner=STEP,
        position=0,
        digest=workers.get_source_digest(loader.get_migration(*STEP), operation),
        rows=loader.project_state().apps.get_model("shop", "Book").objects.all(),
        field_name="n",
    )


def run_task(digest: str) -> None:
    workers.backfill_range.func("default", "shop.0002_step", 0, digest, [None, None])


@only_sqlite
@pytest.mark.parametrize("event", ["none", "applied", "undoing", "done", "edited"])
def test_task_that_is_out_of_date_changes_no_row(books: Books, event: str) -> None:
    books.deploy("'a', NULL", n=IntegerField(null=True))
    enqueued = record_ranges(books)
    digest = enqueued.digest
    if event == "applied":
        MigrationRecorder(connection).record_applied(*STEP)
    elif event == "undoing":
        execute("UPDATE syzygy_rollout SET status = 'undoing'")
    elif event == "done":
        enqueued.set_status(Journal(connection), 0, RangeStatus.DONE)
    elif event == "edited":
        digest = "of an earlier version"
    run_task(digest)
    assert column("n") == ([7] if event == "none" else [None])


@only_sqlite
@pytest.mark.parametrize("operations", [[], [RunSQL("")]], ids=["none", "other"])
def test_worker_whose_migration_has_no_backfill_says_so(
    books: Books, operations: list[Any]
) -> None:
    books.deploy("'a', NULL", n=IntegerField(null=True))
    enqueued = record_ranges(books)
    books.correct(*operations)
    with pytest.raises(workers.CodeMismatch, match="its code differs"):
        run_task(enqueued.digest)


@only_sqlite
def test_keys_that_a_task_cannot_carry_are_refused(books: Books) -> None:
    books.deploy(id=BinaryField(primary_key=True), n=IntegerField(null=True))
    rows = ", ".join(f"(x'{key:02x}', 'a')" for key in range(ROWS))
    execute(f"INSERT INTO shop_book (id, title) VALUES {rows}")
    with pytest.raises(CommandError, match="can't carry the primary keys"):
        record_ranges(books)
