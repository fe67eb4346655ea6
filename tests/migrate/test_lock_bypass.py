"""Only the live release passes the lock, and only a newer release's --pre-deploy."""

import re
import shutil
import uuid
from pathlib import Path
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import IntegerField, UUIDField

from syzygy.operations import Backfill
from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.books import Books
from tests.support.clusters import Clusters, Migrate
from tests.support.commands import migrate
from tests.support.interference import before_statement, press_ctrl_c
from tests.support.processes import MANAGE, wait_until
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, query

PASSES = "No need to keep waiting"
# A command that looks at the journal at once, and exits with 9 if it keeps waiting.
IMPATIENT = """
import os, runpy
from syzygy.database.journal import migration_lock
from syzygy.migrate import lock_bypass

lock_bypass.SLOW_SECONDS = migration_lock._RETRY_INTERVAL = 0
looks = iter(range(3))
can_pass = lock_bypass.LockWatcher.can_pass
lock_bypass.LockWatcher.can_pass = lambda self: (
    os._exit(9) if next(looks, None) is None else can_pass(self)
)
runpy.run_path({manage!r}, run_name="__main__")
"""
# Planning fails as it can if a column appears between two queries of the catalog.
FAILING_PLAN = """
from syzygy.management.migrate_handler import MigrateHandler

MigrateHandler._has_nothing_to_do = lambda self: {}["token"]
"""
batches: list[None] = []


def stall_after_one_batch(connection: Any) -> float:
    """Run one batch, and let the others take for ever."""
    batches.append(None)
    return 0.05 if len(batches) > 1 else 0


def deploy_books(books: Books, count: int) -> None:
    """Deploy the old release, whose migrations are then in the package "old"."""
    books.deploy(*["'a', 1"] * count, pages=IntegerField(default=1))
    folder = books.project.path("shop", "").parent
    shutil.copytree(folder, books.project.folder / "old")


def add_tokens(books: Books) -> None:
    """Deploy the old release, and write a migration that fills a column early."""
    deploy_books(books, 1)
    books.add(
        migrations.AddField("Book", "token", UUIDField(default=uuid.uuid4, unique=True))
    )


def add_backfill(books: Books) -> None:
    books.add(migrations.AddField("Book", "place", IntegerField(null=True)))
    books.add(Backfill("Book", "place", 7), atomic=False)
    books.add(migrations.RemoveField("Book", "pages"))


def passes(books: Books, *arguments: str, is_old: bool, preamble: str = "") -> bool:
    """Return whether a command succeeds, although this process has the lock."""
    script = books.project.folder / "impatient.py"
    script.write_text(preamble + IMPATIENT.format(manage=MANAGE))
    environment = {"SYZYGY_TEST_APPS": "syzygy tests.shop"}
    if is_old:
        environment["SYZYGY_TEST_MIGRATIONS"] = '{"shop": "old"}'
    done = books.project.run("migrate", *arguments, script=str(script), **environment)
    assert done.returncode == 9 or PASSES in done.stdout, done.stderr
    return done.returncode == 0


def find_passing(books: Books, *arguments: str) -> list[set[str]]:
    """Run a command, and return who passes it at each of its lasting changes."""
    commands = {
        "old pre": ["--pre-deploy"],
        "old post": [],
        "new pre": ["--pre-deploy"],
        "new post": [],
    }
    passing = []

    def arrive(run: Any, sql: str, *others: Any) -> Any:
        is_change = re.match(r"(ALTER|CREATE|DROP|UPDATE)\b.*shop_book\b", sql)
        # On PostgreSQL, even a plan has to wait for the lock of an altered table.
        if is_change and not (VENDOR == "postgresql" and query(OWN_LOCKS)):
            passing.append(
                {
                    name
                    for name, options in commands.items()
                    if passes(books, *options, is_old=name.startswith("old"))
                }
            )
        return run(sql, *others)

    with connection.execute_wrapper(arrive):
        migrate(*arguments)
    assert passing
    return passing


OWN_LOCKS = (
    "SELECT 1 FROM pg_locks "
    "WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'"
)


@pytest.mark.skipif(VENDOR == "sqlite", reason="It starts dozens of processes.")
def test_command_arrives_at_each_statement_of_another(books: Books) -> None:
    add_tokens(books)
    add_backfill(books)
    assert all(
        each == {"old pre", "old post"} for each in find_passing(books, "--pre-deploy")
    )
    assert not any(find_passing(books))
    assert not any(find_passing(books, "--pre-deploy", "--rollback-to", old_release()))
    assert not any(find_passing(books, "--rollback-to", old_release()))


def test_old_release_does_not_take_migrate_for_a_failed_pre_deploy(
    books: Books,
) -> None:
    add_tokens(books)
    books.add(migrations.RemoveField("Book", "pages"))
    count = "SELECT COUNT.*token"
    with before_statement(count, press_ctrl_c), pytest.raises(KeyboardInterrupt):
        migrate("--pre-deploy")
    answers = []
    with before_statement(
        count, lambda: answers.append(passes(books, "--pre-deploy", is_old=True))
    ):
        migrate()
    assert answers == [False]


def test_error_while_planning_without_the_lock_means_waiting(books: Books) -> None:
    add_tokens(books)
    answers = []

    def arrive() -> None:
        answers.append(passes(books, "--pre-deploy", is_old=True))
        answers.append(
            passes(books, "--pre-deploy", is_old=True, preamble=FAILING_PLAN)
        )

    with before_statement("SELECT COUNT.*token", arrive):
        migrate("--pre-deploy")
    assert answers == [True, False]


@pytest.mark.slow
def test_live_release_passes_in_each_cluster(
    books: Books, clusters: Clusters, tmp_path: Path
) -> None:
    books.project.path("shop", "0001_initial").unlink()
    add_tokens(books)
    cache = "django.core.cache.backends.filebased.FileBasedCache"
    shared = {
        "CACHES": {"default": {"BACKEND": cache, "LOCATION": str(tmp_path / "cache")}},
        "MIGRATION_QUORUM_BACKEND": "syzygy.quorum.backends.cache.CacheQuorum",
        "MIGRATION_MODULES": {"shop": "old"},
    }

    def arrive() -> None:
        fixes = [
            clusters.start("--pre-deploy", "--quorum", "2", **shared) for _ in range(2)
        ]
        for fix in fixes:
            fix.says(PASSES)
            assert fix.end() == 0

    with before_statement("SELECT COUNT.*token", arrive):
        migrate("--pre-deploy")


def start_slow_job(clusters: Clusters) -> Migrate:
    """Start ``migrate``, and return when it has filled one more batch."""
    before = column("place").count(7)
    job = clusters.start(
        "--wait", "0", MIGRATION_BACKFILL_PAUSE=f"{__name__}.stall_after_one_batch"
    )
    wait_until(lambda: column("place").count(7) > before)
    return job


@pytest.fixture
def job(books: Books, clusters: Clusters) -> Migrate:
    """A ``migrate`` whose backfill is under way."""
    books.project.path("shop", "0001_initial").unlink()
    deploy_books(books, 450)
    add_backfill(books)
    migrate("--pre-deploy")
    return start_slow_job(clusters)


@pytest.mark.usefixtures("job")
def test_release_with_the_same_migrations_waits_for_the_job(books: Books) -> None:
    assert not passes(books, "--pre-deploy", is_old=False)


@pytest.mark.slow
def test_pipeline_of_the_manual_deploys_during_a_backfill(
    books: Books, clusters: Clusters, job: Migrate
) -> None:
    page = (ROOT / "docs" / "pipelines.rst").read_text()
    script = page[page.index("./stop-job") :].partition("\n\n")[0]

    def deploy(job: Migrate) -> Migrate:
        for line in script.splitlines():
            match line.partition("#")[0].split():
                case ["./stop-job", _]:
                    job.stop()
                case ["python", "manage.py", "migrate", *options]:
                    assert clusters.start(*options).end() == 0
                case ["./roll-out"]:
                    execute("INSERT INTO shop_book (title, place) VALUES ('new', 1)")
                case ["./start-job", _, "migrate"]:
                    job = start_slow_job(clusters)
                case _:
                    pytest.fail(line)
        return job

    job = deploy(job)  # An urgent fix.
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    job = deploy(job)
    assert applied() == ["0001", "0002", "0005"]
    assert column("place").count(7) == 300
    job.stop()
    assert clusters.start("--wait", "0").end() == 0
    assert column("place") == [7] * 450 + [1, 1]
    assert column("size") == [3] * 452


@pytest.mark.slow
def test_live_release_resumes_its_job_after_a_failed_deployment(
    books: Books, clusters: Clusters, job: Migrate
) -> None:
    job.stop()
    shutil.copytree(
        books.project.path("shop", "").parent, books.project.folder / "live"
    )
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add_pre_deploy(migrations.RunSQL("SELECT * FROM missing_table", ""))
    assert clusters.start("--pre-deploy").end() == 1
    live = clusters.start("--wait", "0", MIGRATION_MODULES={"shop": "live"})
    assert live.end() == 0
    assert column("place") == [7] * 450
