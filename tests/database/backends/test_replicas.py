"""Deployments to a real primary and a real replica, which the tests can pause."""

import json
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
from django.db import connection, connections, migrations
from django.db.models import BigAutoField, IntegerField

from syzygy.database.backends import replicas
from syzygy.operations import Backfill, for_each_batch
from tests.settings import VENDOR
from tests.support.commands import migrate
from tests.support.diagnostics import find_warnings, read_warnings
from tests.support.fields import char
from tests.support.marks import only_mysql, only_postgresql, only_servers
from tests.support.own_server import get_server_kind
from tests.support.plugin import leave_out
from tests.support.processes import Process, wait_until
from tests.support.project import Project
from tests.support.servers import (
    HOST,
    Replication,
    ServerUnavailable,
    free_port,
    replicated_servers,
)

pytestmark = only_servers

WAITING_FOR_REPLICA = 'for the replica "replica" to catch up'
SETTINGS = """
from syzygy.database.backends import replicas
from tests.settings import *

INSTALLED_APPS = ["syzygy", "tests.shop"]
DATABASES = {databases!r}
"""
# With these settings, the replica counts as lagging as soon as it's missing anything.
TOLERATE_NO_LAG = "replicas.MAX_LAG_SECONDS = 0; replicas.PAUSE_SECONDS = 0.01"


@pytest.fixture(scope="module")
def replication(_databases: None) -> Iterator[Replication]:
    """Start a primary and a replica of the same kind as the main test server."""
    try:
        with replicated_servers(get_server_kind()) as servers:
            yield servers
    except ServerUnavailable as error:
        leave_out(f"a server to start ({error})")


class ReplicatedSite:
    """A project with a table of books, and its own database on both servers."""

    def __init__(self, project: Project, replication: Replication) -> None:
        self.project = project
        self.replication = replication
        self.name = project.packages["shop"]
        self.primary = replication.get_settings(replication.primary_port, self.name)
        self.log = project.folder / "log"
        self.write_settings()

    def write_settings(self, more_settings: str = "", **replica: Any) -> None:
        """Write the settings. Keyword arguments override the replica's connection."""
        mirror = {"PORT": self.replication.replica_port, "TEST": {"MIRROR": "default"}}
        databases = {
            "default": self.primary,
            "replica": {**self.primary, **mirror, **replica},
        }
        source = SETTINGS.format(databases=databases) + more_settings
        (self.project.folder / "site_settings.py").write_text(source)
        # Python would reuse the bytecode of a file that has the same size and the same
        # second.
        shutil.rmtree(self.project.folder / "__pycache__", ignore_errors=True)

    def start(self, *arguments: str) -> Process:
        self.log.write_text("")
        environment = self.project.environment(DJANGO_SETTINGS_MODULE="site_settings")
        outputs: tuple[Path, Path] = (self.log, self.log)
        return self.project.processes.start(
            *arguments, environment=environment, outputs=outputs
        )

    def run(self, *arguments: str, status: int = 0) -> str:
        """Run a command, check its exit status, and return its output."""
        assert self.start(*arguments).end(60) == status, self.log.read_text()
        assert "Traceback" not in self.log.read_text()
        return self.log.read_text()

    def on_primary(self, sql: str) -> Any:
        return self.replication.execute(self.replication.primary_port, sql, self.name)

    def on_replica(self, sql: str) -> Any:
        return self.replication.execute(self.replication.replica_port, sql, self.name)


@pytest.fixture
def site(project: Project, replication: Replication) -> Iterator[ReplicatedSite]:
    """Return a project with an empty Book(code) table, on an up-to-date replica."""
    site = ReplicatedSite(project, replication)
    replication.execute(replication.primary_port, f"CREATE DATABASE {site.name}")
    if VENDOR == "postgresql":
        site.on_primary("CREATE EXTENSION pg_stat_statements")
    fields: list[Any] = [
        ("id", BigAutoField(primary_key=True)),
        ("code", char(null=True)),
    ]
    project.add("shop", "0001_initial", [migrations.CreateModel("Book", fields)])
    site.run("migrate")
    wait_until(
        lambda: replication.has_on_replica(site.name, "SELECT 1 FROM django_migrations")
    )
    yield site
    replication.resume()


def test_pre_deploy_ends_when_the_replica_has_the_column(site: ReplicatedSite) -> None:
    """The site has an empty Book table on a primary and a replica.

    While replication is paused, pre-deploy keeps waiting. Once it resumes, the command
    succeeds, and the replica can query the new column.
    """
    site.project.add(
        "shop",
        "0002_pages",
        [migrations.AddField("Book", "pages", IntegerField(null=True))],
    )
    site.replication.pause()
    assert f"{WAITING_FOR_REPLICA}\n\nSummary:" in site.run(
        "migrate", "--pre-deploy", "--plan"
    )

    process = site.start("migrate", "--pre-deploy")
    wait_until(lambda: WAITING_FOR_REPLICA in site.log.read_text() or process.is_over())
    assert not process.is_over()
    site.replication.resume()

    assert process.end() == 0
    assert site.on_replica("SELECT count(pages) FROM shop_book") == 0
    assert not find_warnings(site.log.read_text())
    site.run("migrate", "--pre-deploy", "--check")


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(
            migrations.AddField("Book", "pages", IntegerField(null=True)), id="applied"
        ),
        pytest.param(
            migrations.RemoveField("Book", "code"),
            id="postponed",
            marks=only_postgresql,
        ),
    ],
)
def test_each_run_fails_until_the_replica_has_caught_up(
    site: ReplicatedSite, operation: Any
) -> None:
    """The site has Book(code) on a primary and a replica, and replication is paused.

    The second run has nothing left to change, but it must still wait and give up.
    """
    site.project.add("shop", "0002_change", [operation])
    site.replication.pause()

    for _ in range(2):
        output = site.run("migrate", "--pre-deploy", "--wait", "0.1", status=1)
        assert 'Gave up waiting for the replica "replica" after 0.1 seconds.' in output
        assert 'To skip the wait, add "--wait 0".' in output
    assert WAITING_FOR_REPLICA not in site.run("migrate", "--pre-deploy", "--wait", "0")

    site.replication.resume()
    site.run("migrate", "--pre-deploy")


def test_giving_up_on_the_replica_keeps_the_changes_on_the_primary(
    site: ReplicatedSite,
) -> None:
    add_pages = migrations.AddField("Book", "pages", IntegerField(null=True))
    site.project.add("shop", "0002_pages", [add_pages])
    site.replication.pause()
    # The error's code isn't printed, so check it in the process that raises it.
    script = """
        from tests.support.commands import migrate
        from tests.support.diagnostics import refused_with

        with refused_with("lagging-replica"):
            migrate("--pre-deploy", "--wait", "0.1")
    """

    site.run("shell", "--command", dedent(script))

    assert site.on_primary("SELECT count(pages) FROM shop_book") == 0


@only_postgresql
def test_lag_does_not_hold_up_a_deployment_without_migrations(
    site: ReplicatedSite,
) -> None:
    site.replication.pause()
    site.on_primary("INSERT INTO shop_book (code) VALUES ('a')")
    assert f"{WAITING_FOR_REPLICA}... OK" in site.run(
        "migrate", "--pre-deploy", "--wait", "0.1"
    )


def test_mirror_that_is_the_primary_is_not_waited_for(site: ReplicatedSite) -> None:
    """write_settings(PORT=...) points the "replica" alias at the primary itself."""
    site.project.add(
        "shop",
        "0002_pages",
        [migrations.AddField("Book", "pages", IntegerField(null=True))],
    )
    site.write_settings(PORT=site.primary["PORT"])

    assert WAITING_FOR_REPLICA not in site.run("migrate", "--pre-deploy", "--plan")

    # With the port as a string, the settings differ, and only the server can tell.
    site.write_settings(PORT=str(site.primary["PORT"]))
    assert not find_warnings(site.run("migrate", "--pre-deploy", "--wait", "0.1"))


def test_status_names_the_replicas(
    database: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(connections.settings["other"]["TEST"], "MIRROR", "default")

    assert "Replicas:\n  other\n" in migrate("--status")
    assert json.loads(migrate("--status", "--format=json"))["replicas"] == ["other"]


def test_a_test_run_has_no_replicas(
    database: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A database counts as a test database when its NAME is its TEST name."""
    monkeypatch.setitem(connections.settings["other"]["TEST"], "MIRROR", "default")

    assert replicas.find_replicas(connection) == ["other"]

    settings = connection.settings_dict
    monkeypatch.setitem(settings["TEST"], "NAME", settings["NAME"])
    assert replicas.find_replicas(connection) == []


@pytest.mark.parametrize(
    "failure", ["refuses", pytest.param("hangs", marks=only_postgresql)]
)
def test_replica_that_is_down_gives_one_warning(
    site: ReplicatedSite, failure: str
) -> None:
    """The replica's port is either closed, or open but never answers."""
    rows = ", ".join(["(NULL)"] * 500)
    site.on_primary(f"INSERT INTO shop_book (code) VALUES {rows}")
    site.project.add("shop", "0002_fill", [Backfill("Book", "code", "a")], atomic=False)
    site.project.add(
        "shop",
        "0003_remove",
        [migrations.RemoveField("Book", "code")],
        ignore="copy-then-drop",
    )

    with socket.create_server((HOST, 0)) as silent:  # It never accepts a connection.
        port = silent.getsockname()[1] if failure == "hangs" else free_port()
        site.write_settings(
            f"{TOLERATE_NO_LAG}; replicas.ANSWER_SECONDS = 0.2", PORT=port
        )
        pre_deploy = site.run("migrate", "--pre-deploy", "--wait", "0.1")
        backfill = site.run("backfill")
        post_deploy = site.run("migrate", "--wait", "0.1")

    warning = 'Continuing without the replica "replica": '
    for output in (pre_deploy, backfill, post_deploy):
        assert read_warnings(output).count(warning) == 1
    assert "Applying shop.0003_remove" in post_deploy


def test_server_that_is_not_a_replica_gives_a_warning(site: ReplicatedSite) -> None:
    """The "replica" alias points to an unrelated server."""
    site.project.add(
        "shop",
        "0002_pages",
        [migrations.AddField("Book", "pages", IntegerField(null=True))],
    )
    keys = ("HOST", "PORT", "USER", "PASSWORD", "NAME")
    site.write_settings(**{key: connection.settings_dict[key] for key in keys})

    assert "so its lag is unknown" in site.run("migrate", "--pre-deploy")


def test_wait_sees_the_queries_on_the_replica(site: ReplicatedSite) -> None:
    """A report keeps reading the removed column, but only on the replica."""
    site.project.add("shop", "0002_remove", [migrations.RemoveField("Book", "code")])
    report = f"SELECT count({connection.ops.quote_name('code')}) FROM shop_book"
    site.on_replica(report)

    process = site.start("migrate", "--wait", "1")

    def is_over_despite_report() -> bool:
        site.on_replica(report)
        time.sleep(0.05)
        return process.is_over()

    wait_until(is_over_despite_report)
    assert process.end() == 1
    assert (
        'shop_book.code is still in use on the replica "replica": '
        in site.log.read_text()
    )


def test_backfill_slows_down_while_the_replica_lags_and_still_ends(
    site: ReplicatedSite,
) -> None:
    """With replication paused and no lag tolerated, all 500 codes are still filled.

    The command reports slowing down once, or never if MIGRATION_BACKFILL_PAUSE is None.
    """
    site.replication.pause()
    rows = ", ".join(["(NULL)"] * 500)
    site.on_primary(f"INSERT INTO shop_book (code) VALUES {rows}")
    site.project.add("shop", "0002_fill", [Backfill("Book", "code", "a")], atomic=False)
    site.write_settings(TOLERATE_NO_LAG)
    site.run("migrate", "--pre-deploy", "--wait", "0")
    assert site.run("backfill").count('Slowing down for the replica "replica"') == 1
    assert site.on_primary("SELECT count(code) FROM shop_book") == 500

    site.on_primary("UPDATE shop_book SET code = NULL")
    site.write_settings(f"{TOLERATE_NO_LAG}; MIGRATION_BACKFILL_PAUSE = None")
    assert "Slowing down" not in site.run("backfill")


def fill_codes_with_for_each_batch(apps: Any, schema_editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects
    for_each_batch(books.filter(code=None), lambda batch: batch.update(code="a"))


def test_loop_in_batches_slows_down_while_the_replica_lags(
    site: ReplicatedSite,
) -> None:
    """for_each_batch() fills 500 NULL codes while replication is paused."""
    site.replication.pause()
    rows = ", ".join(["(NULL)"] * 500)
    site.on_primary(f"INSERT INTO shop_book (code) VALUES {rows}")
    site.project.add(
        "shop",
        "0002_fill",
        [migrations.RunPython(fill_codes_with_for_each_batch)],
        atomic=False,
    )
    site.write_settings(TOLERATE_NO_LAG)

    output = site.run("migrate", "--wait", "0")

    assert 'Slowing down for the replica "replica"' in output
    assert site.on_primary("SELECT count(code) FROM shop_book") == 500


@only_postgresql
def test_pauses_alternate_with_batches_until_the_replica_has_caught_up(
    site: ReplicatedSite,
) -> None:
    """poll_pause() returns the 0.01 seconds to sleep, or 0 to allow a batch.

    The program's loop ends when it gets two zeros in a row.
    """
    site.write_settings(TOLERATE_NO_LAG)
    site.replication.pause()
    site.on_primary("INSERT INTO shop_book (code) VALUES ('a')")
    program = (
        "from django.db import connection\n"
        "from syzygy.database.backends.replicas import poll_pause\n"
        "print([poll_pause(connection) for _ in range(4)], flush=True)\n"
        "while poll_pause(connection) or poll_pause(connection): pass"
    )

    process = site.start("shell", "--command", program)
    wait_until(lambda: "]" in site.log.read_text() or process.is_over())
    site.replication.resume()
    assert process.end(60) == 0
    assert "[0.01, 0, 0.01, 0]" in site.log.read_text()


@only_postgresql
def test_waiting_needs_no_privilege(site: ReplicatedSite) -> None:
    """An ordinary role can tell that the replica is behind."""
    site.project.add(
        "shop",
        "0002_pages",
        [migrations.AddField("Book", "pages", IntegerField(null=True))],
    )
    site.on_primary(
        f"CREATE ROLE {site.name} LOGIN; GRANT ALL ON SCHEMA public TO {site.name}"
    )
    for table in ("shop_book", "django_migrations"):
        site.on_primary(f"ALTER TABLE {table} OWNER TO {site.name}")
    wait_until(lambda: site.on_replica(f"SELECT to_regrole('{site.name}')"))
    site.primary["USER"] = site.name
    site.write_settings()
    site.replication.pause()

    assert "Gave up waiting" in site.run(
        "migrate", "--pre-deploy", "--wait", "0.1", status=1
    )


@only_mysql
def test_wait_works_with_global_transaction_ids(site: ReplicatedSite) -> None:
    """Pre-deploy gives up on a paused replica, and succeeds once it resumes."""
    replication = site.replication
    if replication.kind == "mysql":  # MariaDB always has them.
        replication.enable_gtids()
    site.project.add(
        "shop",
        "0002_pages",
        [migrations.AddField("Book", "pages", IntegerField(null=True))],
    )
    replication.pause()

    assert "Gave up waiting" in site.run(
        "migrate", "--pre-deploy", "--wait", "0.1", status=1
    )

    replication.resume()
    assert not find_warnings(site.run("migrate", "--pre-deploy"))
    assert site.on_replica("SELECT count(pages) FROM shop_book") == 0


MAKE_RECORDER_MODEL_A_PROPERTY = """
from django.db.migrations.recorder import MigrationRecorder

model = MigrationRecorder.Migration
MigrationRecorder.Migration = property(lambda self: model)
"""


def test_recorder_may_have_its_model_as_a_property(site: ReplicatedSite) -> None:
    """The replica is still checked if MigrationRecorder.Migration has been patched."""
    site.project.write("shop", "__init__", MAKE_RECORDER_MODEL_A_PROPERTY)
    site.project.add(
        "shop",
        "0002_pages",
        [migrations.AddField("Book", "pages", IntegerField(null=True))],
    )

    site.run("migrate", "--pre-deploy")
    # Without pending migrations, the command compares what both servers have applied.
    site.run("migrate", "--pre-deploy")

    assert site.on_replica("SELECT count(pages) FROM shop_book") == 0
