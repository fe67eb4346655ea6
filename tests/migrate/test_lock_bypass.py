"""The live release can skip the migration lock during a newer ``--pre-deploy``.

Every other command has to wait for the lock.
"""

import re
import shutil
import uuid
from pathlib import Path
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import IntegerField, UUIDField

from syzygy import Stage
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

# Run manage.py without any delays, and exit with status 9 if it keeps waiting.
IMPATIENT_MANAGE_PY = """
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
# Make planning fail, as it can if a column appears between two catalog queries.
MAKE_PLANNING_FAIL = """
from syzygy.management.migrate_handler import MigrateHandler

MigrateHandler._has_nothing_to_do = lambda self: {}["token"]
"""
batches: list[None] = []


def stall_after_one_batch(connection: Any) -> float:
    """Let a backfill run one batch, and then pause it indefinitely."""
    batches.append(None)
    return 0.05 if len(batches) > 1 else 0


def deploy_old_release(books: Books, rows: int) -> None:
    """Deploy books with ``pages``, and copy the migrations to the package "old"."""
    books.deploy(*["'a', 1"] * rows, pages=IntegerField(default=1))
    folder = books.project.path("shop", "").parent
    shutil.copytree(folder, books.project.folder / "old")


def skips_lock(books: Books, *arguments: str, release: str, preamble: str = "") -> bool:
    """Return whether ``migrate`` succeeds while another process holds the lock.

    It runs in a new process, with the code of the "old" or the "new" ``release``.
    """
    script = books.project.folder / "impatient.py"
    script.write_text(preamble + IMPATIENT_MANAGE_PY.format(manage=MANAGE))
    environment = {"SYZYGY_TEST_APPS": "syzygy tests.shop"}
    if release == "old":
        environment["SYZYGY_TEST_MIGRATIONS"] = '{"shop": "old"}'
    done = books.project.run("migrate", *arguments, script=str(script), **environment)
    assert done.returncode == 9 or "No need to keep waiting" in done.stdout, done.stderr
    return done.returncode == 0


def find_commands_that_skip_lock(books: Books, *arguments: str) -> list[set[str]]:
    """Run ``migrate``, trying both releases' commands before each change to the table.

    Return the commands that skipped the lock, with one set for each change.
    """
    commands = {
        "old: migrate --pre-deploy": ("old", ["--pre-deploy"]),
        "old: migrate": ("old", []),
        "new: migrate --pre-deploy": ("new", ["--pre-deploy"]),
        "new: migrate": ("new", []),
    }
    own_table_locks = (
        "SELECT 1 FROM pg_locks "
        "WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'"
    )
    skipping = []

    def try_commands(run: Any, sql: str, *others: Any) -> Any:
        is_change = re.match(r"(ALTER|CREATE|DROP|UPDATE)\b.*shop_book\b", sql)
        # On PostgreSQL, even planning has to wait for the lock on an altered table.
        if is_change and not (VENDOR == "postgresql" and query(own_table_locks)):
            skipping.append(
                {
                    name
                    for name, (release, options) in commands.items()
                    if skips_lock(books, *options, release=release)
                }
            )
        return run(sql, *others)

    with connection.execute_wrapper(try_commands):
        migrate(*arguments)
    assert skipping
    return skipping


@pytest.mark.skipif(VENDOR == "sqlite", reason="It starts dozens of processes.")
def test_only_the_old_release_skips_the_lock_and_only_during_pre_deploy(
    books: Books,
) -> None:
    """Both releases try both stages at each statement of a deployment and rollback.

    ``find_commands_that_skip_lock()`` runs ``migrate`` with the given arguments. Before
    each change to the table, it starts the four commands in other processes, and
    collects the set of those that finish without waiting for the lock.
    """
    deploy_old_release(books, rows=1)
    token = UUIDField(default=uuid.uuid4, unique=True)
    books.add(migrations.AddField("Book", "token", token))
    books.add(migrations.AddField("Book", "place", IntegerField(null=True)))
    books.add(Backfill("Book", "place", 7), atomic=False)
    books.add(migrations.RemoveField("Book", "pages"))

    during_pre_deploy = find_commands_that_skip_lock(books, "--pre-deploy")
    during_post_deploy = find_commands_that_skip_lock(books)
    during_rollback = find_commands_that_skip_lock(
        books, "--pre-deploy", "--rollback-to", old_release()
    )
    during_rollback += find_commands_that_skip_lock(
        books, "--rollback-to", old_release()
    )

    for commands in during_pre_deploy:
        assert commands == {"old: migrate --pre-deploy", "old: migrate"}
    assert not any(during_post_deploy)
    assert not any(during_rollback)


def test_old_release_waits_for_a_plain_migrate_after_a_failed_pre_deploy(
    books: Books,
) -> None:
    """It mustn't assume that the interrupted ``--pre-deploy`` still holds the lock.

    "SELECT COUNT" is sent while the tokens are being filled. At that point,
    ``skips_lock()`` runs the old code's ``migrate --pre-deploy`` in another process,
    and returns whether it finished without waiting.
    """
    deploy_old_release(books, rows=1)
    token = UUIDField(default=uuid.uuid4, unique=True)
    books.add(migrations.AddField("Book", "token", token))
    books.add(migrations.RemoveField("Book", "pages"))
    with (
        before_statement("SELECT COUNT.*token", press_ctrl_c),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate("--pre-deploy")
    skipped = []

    def start_old_release() -> None:
        skipped.append(skips_lock(books, "--pre-deploy", release="old"))

    with before_statement("SELECT COUNT.*token", start_old_release):
        migrate()

    assert skipped == [False]


def test_error_while_planning_without_the_lock_means_waiting(books: Books) -> None:
    """The old release runs twice while the new one is filling the tokens.

    ``skips_lock()`` runs its ``migrate --pre-deploy`` in another process, and returns
    whether it finished without the lock. The preamble makes planning raise KeyError.
    """
    deploy_old_release(books, rows=1)
    token = UUIDField(default=uuid.uuid4, unique=True)
    books.add(migrations.AddField("Book", "token", token))
    skipped = {}

    def start_old_release() -> None:
        skipped["normally"] = skips_lock(books, "--pre-deploy", release="old")
        skipped["after an error"] = skips_lock(
            books, "--pre-deploy", release="old", preamble=MAKE_PLANNING_FAIL
        )

    with before_statement("SELECT COUNT.*token", start_old_release):
        migrate("--pre-deploy")

    assert skipped == {"normally": True, "after an error": False}


@pytest.mark.slow
def test_live_release_skips_the_lock_in_each_cluster(
    books: Books, clusters: Clusters, tmp_path: Path
) -> None:
    """The old release runs with a quorum while the new one is filling the tokens.

    Both of its processes must stop waiting for the lock and exit with status 0.
    """
    books.delete("0001_initial")  # The clusters fixture wrote this.
    deploy_old_release(books, rows=1)
    token = UUIDField(default=uuid.uuid4, unique=True)
    books.add(migrations.AddField("Book", "token", token))
    cache = "django.core.cache.backends.filebased.FileBasedCache"
    old_settings = {
        "CACHES": {"default": {"BACKEND": cache, "LOCATION": str(tmp_path / "cache")}},
        "MIGRATION_QUORUM_BACKEND": "syzygy.quorum.backends.cache.CacheQuorum",
        "MIGRATION_MODULES": {"shop": "old"},
    }

    def start_old_release_in_two_clusters() -> None:
        commands = [
            clusters.start("--pre-deploy", "--quorum", "2", **old_settings)
            for _ in range(2)
        ]
        for command in commands:
            command.says("No need to keep waiting")
            assert command.end() == 0

    with before_statement("SELECT COUNT.*token", start_old_release_in_two_clusters):
        migrate("--pre-deploy")


def start_slow_job(clusters: Clusters) -> Migrate:
    """Start ``migrate``, and return once it has filled one more batch and stalled."""
    before = column("place").count(7)
    job = clusters.start(
        "--wait", "0", MIGRATION_BACKFILL_PAUSE=f"{__name__}.stall_after_one_batch"
    )
    wait_until(lambda: column("place").count(7) > before)
    return job


def postpone_backfill_of_place_with_7(books: Books, rows: int) -> None:
    """Add ``place`` (0002), postponing its backfill (0003) and a removal (0004)."""
    books.delete("0001_initial")  # The clusters fixture wrote this.
    deploy_old_release(books, rows)
    books.add(migrations.AddField("Book", "place", IntegerField(null=True)))
    books.add(Backfill("Book", "place", 7), atomic=False)
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--pre-deploy")


def test_release_with_the_same_migrations_waits_for_the_job(
    books: Books, clusters: Clusters
) -> None:
    """The job is a ``migrate`` process that holds the lock while it backfills.

    ``skips_lock()`` runs ``migrate --pre-deploy`` in another process with the same
    files, and returns whether it finished without waiting.
    """
    postpone_backfill_of_place_with_7(books, rows=450)
    start_slow_job(clusters)

    assert not skips_lock(books, "--pre-deploy", release="new")


@pytest.mark.slow
def test_documented_pipeline_deploys_during_a_backfill(
    books: Books, clusters: Clusters
) -> None:
    """Run the script in docs/pipelines.rst twice while ``migrate`` is backfilling.

    Each of the three jobs fills 100 rows before it stalls, and each rollout inserts a
    book.

    At the start, 0002 has added ``place``, and its backfill (0003) and a removal (0004)
    are postponed. The last ``migrate`` fills the remaining 150 rows.
    """
    postpone_backfill_of_place_with_7(books, rows=450)
    job = start_slow_job(clusters)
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

    job = deploy(job)  # An urgent fix, without any new migrations.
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
    books: Books, clusters: Clusters
) -> None:
    """A backfill is stopped to deploy a release whose ``--pre-deploy`` fails.

    The live release's migrations are copied to the package "live" beforehand. Running
    ``migrate`` with that copy fills the rest of the 450 rows.
    """
    postpone_backfill_of_place_with_7(books, rows=450)
    job = start_slow_job(clusters)
    job.stop()
    shutil.copytree(
        books.project.path("shop", "").parent, books.project.folder / "live"
    )
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add(
        migrations.RunSQL("SELECT * FROM missing_table", ""), stage=Stage.PRE_DEPLOY
    )
    assert clusters.start("--pre-deploy").end() == 1

    live = clusters.start("--wait", "0", MIGRATION_MODULES={"shop": "live"})

    assert live.end() == 0
    assert column("place") == [7] * 450
