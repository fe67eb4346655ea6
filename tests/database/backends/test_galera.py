"""The migration lock on a Galera cluster, where ``GET_LOCK()`` only covers one node.

Run these with ``tox run -e galera``. The test's own connection goes to the first node.
The ``clusters`` fixture has one migration, which logs each run in ``clusters.runs``.
"""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import pytest
from django.db import connection, connections, migrations, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import IntegerField
from django.db.utils import ConnectionHandler

from syzygy.database.backends import get_backend
from syzygy.database.journal.migration_lock import migration_lock
from tests.settings import DATABASES, get_database
from tests.support.books import Books
from tests.support.clusters import Clusters, Migrate
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import find_statements
from tests.support.logins import as_user
from tests.support.plugin import leave_out
from tests.support.processes import wait_until
from tests.support.servers import (
    HOST,
    PASSWORD,
    USER,
    ServerUnavailable,
    galera_cluster,
)
from tests.support.sql import applied, column, execute, query, run_advised_sql

pytestmark = pytest.mark.skipif(
    "SYZYGY_TEST_GALERA" not in os.environ, reason="It needs a Galera cluster."
)

WAITING = "Another process is migrating this database."
ADVICE = "If it has died"
RECORDS = "SELECT app, name FROM django_migrations"
RSU = "SET wsrep_OSU_method = 'RSU'"


@dataclass
class Node:
    """One node of the cluster."""

    port: int

    def get_settings(self) -> dict[str, Any]:
        url = f"mysql://{USER}:{PASSWORD}@{HOST}:{self.port}"
        return get_database(url, DATABASES["default"]["NAME"])

    def start(self, clusters: Clusters, *options: str) -> Migrate:
        """Start ``migrate`` on this node."""
        return clusters.start(*options, DATABASES={"default": self.get_settings()})

    def query(self, *statements: str, catch_up: bool = True) -> list[Any]:
        """Run the statements, and return the last one's rows."""
        database = ConnectionHandler({"default": self.get_settings()})["default"]
        with closing(database), database.cursor() as cursor:
            cursor.execute("SET wsrep_sync_wait = %s", [15 if catch_up else 0])
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def find_claims(self) -> list[str]:
        return [name for (name,) in self.query("SHOW TABLES LIKE 'syzygy_lock%'")]

    def count_replicated(self) -> int:
        """Return how many changes this node has sent to the cluster."""
        [(_, count)] = self.query("SHOW STATUS LIKE 'wsrep_replicated'")
        return int(count)


@pytest.fixture(scope="module", autouse=True)
def ports(_databases: None) -> Iterator[tuple[int, int]]:
    with ExitStack() as stack:
        try:
            ports = stack.enter_context(galera_cluster())
        except ServerUnavailable as error:
            leave_out(f"a Galera cluster ({error})")
        address = {"HOST": HOST, "PORT": ports[0], "USER": USER, "PASSWORD": PASSWORD}
        connections.close_all()
        for alias in connections:
            stack.enter_context(patch.dict(connections[alias].settings_dict, address))
        stack.callback(connections.close_all)
        yield ports


@pytest.fixture
def first(ports: tuple[int, int], database: None) -> Node:
    return Node(ports[0])


@pytest.fixture
def second(ports: tuple[int, int], database: None) -> Node:
    # Wait for the test's new database to reach this node, as DDL there does.
    node = Node(ports[1])
    settings = {**node.get_settings(), "NAME": ""}
    server = ConnectionHandler({"default": settings})["default"]
    with closing(server), server.cursor() as cursor:
        cursor.execute("DROP DATABASE IF EXISTS missing")
    return node


def kill_during_the_migration(clusters: Clusters, node: Node) -> Migrate:
    hold = clusters.mark("hold")
    killed = node.start(clusters)
    wait_until(lambda: clusters.runs)
    killed.kill()
    killed.end()
    hold.unlink()
    return killed


def test_command_waits_for_one_on_another_node(
    clusters: Clusters, first: Node, second: Node
) -> None:
    hold = clusters.mark("hold")
    holder = first.start(clusters)
    wait_until(lambda: clusters.runs)
    sent = second.count_replicated()

    waiter = second.start(clusters)
    wait_until(lambda: ADVICE in waiter.output or len(clusters.runs) > 1)
    time.sleep(1)

    assert clusters.runs == [holder.pid]
    # The command has tried several times, but hasn't sent any DDL or repeated itself.
    assert second.count_replicated() == sent
    assert waiter.output.count(ADVICE) == 1
    hold.unlink()
    assert (holder.end(), waiter.end()) == (0, 0)
    assert clusters.runs == [holder.pid]
    assert second.query(RECORDS) == [("shop", "0001_initial")]
    assert second.find_claims() == []


def test_six_commands_that_start_together_run_a_migration_once(
    clusters: Clusters, first: Node, second: Node
) -> None:
    hold = clusters.mark("hold")
    commands = [node.start(clusters) for node in [first, second] * 3]
    wait_until(lambda: clusters.runs)
    time.sleep(2)
    hold.unlink()

    assert [command.end() for command in commands] == [0] * 6
    assert len(clusters.runs) == 1
    assert second.query(RECORDS) == [("shop", "0001_initial")]
    assert second.find_claims() == []


def test_command_gives_way_to_a_claim_made_just_before_its_own(
    clusters: Clusters, first: Node, second: Node
) -> None:
    """Another command claims the cluster after this one has seen that it's free."""
    hold = clusters.mark("hold")
    rivals: list[Migrate] = []

    def start_rival(run_query: Any, sql: str, *arguments: Any) -> Any:
        if sql == "SHOW GRANTS" and not rivals:
            rivals.append(second.start(clusters))
            wait_until(lambda: clusters.runs)
        return run_query(sql, *arguments)

    attempts = get_backend(connection).migration_lock.attempt()
    with closing(attempts), connection.execute_wrapper(start_rival):
        assert not next(attempts)
        assert len(second.find_claims()) == 1
        hold.unlink()
        assert rivals[0].end() == 0
        wait_until(lambda: next(attempts))


def test_quorum_on_two_nodes_runs_a_migration_once(
    clusters: Clusters, first: Node, second: Node
) -> None:
    hold = clusters.mark("hold")
    commands = [node.start(clusters, "--quorum=2") for node in (first, second)]
    wait_until(lambda: clusters.runs)
    time.sleep(2)
    hold.unlink()

    assert [command.end() for command in commands] == [0, 0]
    assert len(clusters.runs) == 1
    assert second.query(RECORDS) == [("shop", "0001_initial")]


def test_quorum_on_two_nodes_does_not_repeat_a_failed_migration(
    clusters: Clusters, first: Node, second: Node
) -> None:
    hold = clusters.mark("hold")
    clusters.mark("fail")
    commands = [node.start(clusters, "--quorum=2") for node in (first, second)]
    wait_until(lambda: clusters.runs)
    time.sleep(2)
    hold.unlink()

    assert [command.end() for command in commands] == [4, 4]
    assert len(clusters.runs) == 1
    assert second.find_claims() == []


def test_node_that_is_behind_catches_up_before_it_plans(
    clusters: Clusters, first: Node, second: Node
) -> None:
    MigrationRecorder(connection).ensure_schema()
    execute("CREATE TABLE slow (id int PRIMARY KEY)")
    # Only the second node has these rows, so it takes seconds longer to add the column.
    second.query(
        "SELECT * FROM slow",
        "SET wsrep_on = OFF",
        "INSERT INTO slow SELECT seq FROM seq_1_to_200",
    )
    execute("ALTER TABLE slow ADD h text AS (sha2(repeat(id, 5000000), 512)) STORED")
    earlier = first.start(clusters)
    assert earlier.end() == 0

    later = second.start(clusters)
    time.sleep(1)

    assert second.query(RECORDS, catch_up=False) == []
    assert later.end() == 0
    assert clusters.runs == [earlier.pid]


def test_retry_on_the_same_node_takes_over_from_a_killed_command(
    clusters: Clusters, first: Node, second: Node
) -> None:
    killed = kill_during_the_migration(clusters, first)
    assert len(second.find_claims()) == 1

    retry = first.start(clusters)

    assert retry.end() == 0
    assert clusters.runs == [killed.pid, retry.pid]
    assert second.query(RECORDS) == [("shop", "0001_initial")]
    assert second.find_claims() == []


def test_retry_on_another_node_says_how_to_free_the_lock(
    clusters: Clusters, first: Node, second: Node
) -> None:
    killed = kill_during_the_migration(clusters, second)

    retry = first.start(clusters)
    retry.says(ADVICE)

    assert f":{second.port})" in retry.output
    assert clusters.runs == [killed.pid]
    run_advised_sql(retry.output)
    assert retry.end() == 0
    assert clusters.runs == [killed.pid, retry.pid]
    assert second.query(RECORDS) == [("shop", "0001_initial")]
    assert second.find_claims() == []


def test_command_whose_claim_was_removed_leaves_the_next_one_alone(
    clusters: Clusters, first: Node, second: Node
) -> None:
    """Someone follows the advice, although the lock's holder is still running."""
    clusters.mark("hold")
    with migration_lock(connection, print):
        waiter = second.start(clusters)
        waiter.says(ADVICE)
        second.query(*find_statements(waiter.output))
        wait_until(lambda: clusters.runs)
        [claim] = first.find_claims()

    assert first.find_claims() == [claim]


def test_command_that_lost_its_session_leaves_the_claim_to_its_successor(
    clusters: Clusters, first: Node
) -> None:
    clusters.mark("hold")
    with migration_lock(connection, print):
        connection.close()
        first.start(clusters)
        wait_until(lambda: clusters.runs)
        connection.ensure_connection()

    assert len(first.find_claims()) == 1


def test_status_and_plan_only_read_while_another_node_has_the_lock(
    clusters: Clusters, first: Node, second: Node
) -> None:
    kill_during_the_migration(clusters, second)
    sent = first.count_replicated()

    holder = read_status()["lock"]

    assert f":{second.port})" in holder
    assert "shop.0001_initial" in migrate("--plan")
    assert first.count_replicated() == sent
    _, statement, _ = holder.split('"')
    execute(statement)
    assert read_status()["lock"] is None


def test_lock_covers_the_cluster_in_a_session_that_uses_rsu(
    clusters: Clusters, first: Node, second: Node
) -> None:
    """With a "rolling schema upgrade", a session's DDL only runs on its own node."""
    execute(RSU)

    with migration_lock(connection, print):
        assert query("SELECT @@wsrep_OSU_method") == [("RSU",)]
        waiter = second.start(clusters)
        waiter.says(WAITING)

    assert waiter.end() == 0
    assert query("SELECT @@wsrep_OSU_method") == [("RSU",)]


def test_lock_is_released_on_all_nodes_if_a_migration_leaves_rsu_on(
    books: Books, second: Node
) -> None:
    books.deploy("'Emma'")
    books.add(migrations.RunSQL(RSU))

    migrate()

    assert applied() == ["0001", "0002"]
    assert second.find_claims() == []


def test_releasing_the_lock_does_not_commit_what_was_left_open(books: Books) -> None:
    books.deploy("'Emma'")

    with migration_lock(connection, print):
        execute("BEGIN")
        execute("UPDATE shop_book SET title = 'Unfinished'")
    connection.close()

    assert column("title") == ["Emma"]


def test_command_in_a_transaction_is_refused_without_committing_it(
    books: Books,
) -> None:
    books.deploy("'Emma'")
    books.add(migrations.RunPython(migrations.RunPython.noop))

    with transaction.atomic():
        execute("UPDATE shop_book SET title = 'Uncommitted'")
        output = run("migrate", status=1)
        transaction.set_rollback(True)

    assert "Run migrate outside atomic()" in output
    assert applied() == ["0001"]
    assert column("title") == ["Emma"]


def test_command_in_a_test_case_runs_without_committing_it(books: Books) -> None:
    books.deploy("'Emma'")
    books.count_as_test_database()

    with transaction.atomic():
        execute("UPDATE shop_book SET title = 'Uncommitted'")
        migrate()
        transaction.set_rollback(True)

    assert column("title") == ["Emma"]


def test_user_who_cannot_drop_the_claim_is_told_what_to_grant(
    books: Books, first: Node
) -> None:
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))

    with as_user(books, "SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER, INDEX"):
        output = run("migrate", status=1)
        assert (applied(), first.find_claims()) == (["0001"], [])
        grant = output[output.index("GRANT DROP") : output.index(";")]
        first.query(grant)
        connection.close()
        migrate()

    books.assert_same_as_django()


def test_deployment_leaves_the_same_tables_as_django(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    books.add(migrations.AddField("Book", "year", IntegerField(default=1815)))
    books.add(migrations.RemoveField("Book", "pages"))

    run("rehearse")
    roll_out()

    books.assert_same_as_django()


def test_new_database_counts_as_empty_under_the_lock(first: Node) -> None:
    with migration_lock(connection, print):
        assert len(first.find_claims()) == 1
        assert get_backend(connection).catalog.is_empty()
