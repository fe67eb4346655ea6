"""The migration lock lets only one process migrate a database at a time."""

import os
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.core.files import locks
from django.db import connection, migrations
from django.db.migrations.recorder import MigrationRecorder

from syzygy.database.backends.sqlite.file_locks import try_to_lock
from syzygy.database.journal.migration_lock import migration_lock
from tests.settings import DATABASES, VENDOR
from tests.support.clusters import Clusters, pgbouncer
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.marks import only_postgresql
from tests.support.processes import wait_until
from tests.support.project import Project
from tests.support.sql import execute

WAITING_FOR_LOCK_MESSAGE = "Another process is migrating this database."


def is_applied() -> bool:
    return ("shop", "0001_initial") in MigrationRecorder(
        connection
    ).applied_migrations()


def test_only_one_of_several_processes_migrates(clusters: Clusters) -> None:
    """Three ``migrate`` processes start with one migration pending. It adds the PID of
    whoever runs it to ``clusters.runs``, and blocks until the "hold" file is removed.

    The other two wait for the lock, find nothing left to apply, and also exit with 0.
    """
    hold = clusters.mark("hold")
    processes = [clusters.start() for _ in range(3)]
    wait_until(lambda: clusters.runs)
    first, *others = sorted(
        processes, key=lambda process: process.pid not in clusters.runs
    )

    for process in others:
        process.says(WAITING_FOR_LOCK_MESSAGE)
    hold.unlink()

    assert [process.end() for process in processes] == [0, 0, 0]
    assert clusters.runs == [first.pid]
    assert WAITING_FOR_LOCK_MESSAGE not in first.output
    for process in others:
        assert "No migrations to apply." in process.output
        assert process.output.count(WAITING_FOR_LOCK_MESSAGE) == 1
    if VENDOR == "sqlite":
        assert not Path(f"{DATABASES['default']['NAME']}-migrate-lock").exists()


def test_lock_of_a_killed_process_goes_to_the_next(clusters: Clusters) -> None:
    """The first process is killed inside the migration while the second one waits.

    ``clusters.start()`` starts a ``migrate`` process. The only migration adds its PID
    to ``clusters.runs``, and blocks until the "hold" file is removed.
    """
    hold = clusters.mark("hold")
    first = clusters.start()
    wait_until(lambda: clusters.runs)
    second = clusters.start()
    second.says(WAITING_FOR_LOCK_MESSAGE)

    first.kill()
    wait_until(lambda: len(clusters.runs) == 2, seconds=5)
    hold.unlink()

    assert second.end() == 0
    assert clusters.runs == [first.pid, second.pid]
    assert is_applied()


def test_waiting_process_stops_cleanly_on_sigint(clusters: Clusters) -> None:
    """This test holds the lock, so a separate ``migrate`` process has to wait.
    ``interrupt()`` signals it and returns what it prints before it exits with 1.
    """
    with migration_lock(connection, print):
        process = clusters.start()
        process.says(WAITING_FOR_LOCK_MESSAGE)
        assert (
            process.interrupt(signal.SIGINT)
            == "\nInterrupted. You can run the command again.\n"
        )


def test_lock_can_be_turned_off(clusters: Clusters) -> None:
    """With MIGRATION_LOCK off, ``migrate`` succeeds while this test holds the lock."""
    with migration_lock(connection, print):
        assert clusters.start(MIGRATION_LOCK=False).end() == 0
    assert is_applied()


def terminate_lock_session() -> None:
    """End the PostgreSQL session that holds the migration lock."""
    execute(
        "SELECT pg_terminate_backend(pid) FROM pg_locks "
        "JOIN pg_database d ON d.oid = database "
        "WHERE locktype = 'advisory' AND datname = current_database()"
    )


@only_postgresql
def test_atomic_migration_is_recorded_once_if_the_lock_is_lost(
    clusters: Clusters,
) -> None:
    """Two ``migrate`` processes run. The first blocks inside the only migration until
    the "hold" file is removed, and loses its lock meanwhile. The second takes the lock
    and waits for the first one's transaction. ``end()`` returns the exit status.
    """
    # With this record, the database isn't new.
    MigrationRecorder(connection).record_applied("shop", "0000_gone")
    hold = clusters.mark("hold")
    first = clusters.start()
    wait_until(lambda: clusters.runs)

    terminate_lock_session()
    second = clusters.start()
    second.says("Waiting for a lock")
    hold.unlink()

    assert first.end() == 1
    assert "has lost the migration lock" in first.output
    assert second.end() == 0
    assert MigrationRecorder.Migration.objects.filter(name="0001_initial").count() == 1


@only_postgresql
def test_non_atomic_migration_is_recorded_once_if_the_lock_is_lost(
    clusters: Clusters, project: Project
) -> None:
    """Both processes run the migration, but only the one with the lock records it.

    ``clusters.start()`` starts a ``migrate`` process. The migration adds its PID to
    ``clusters.runs``, and blocks until the "hold" file is removed.
    """
    # With this record, the database isn't new.
    MigrationRecorder(connection).record_applied("shop", "0000_gone")
    path = project.path("shop", "0001_initial")
    path.write_text(f"{path.read_text()}    atomic = False\n")
    hold = clusters.mark("hold")
    first = clusters.start()
    wait_until(lambda: clusters.runs)

    terminate_lock_session()
    second = clusters.start()
    wait_until(lambda: len(clusters.runs) == 2)
    hold.unlink()

    assert first.end() == 1
    assert "has lost the migration lock" in first.output
    assert second.end() == 0
    assert MigrationRecorder.Migration.objects.filter(name="0001_initial").count() == 1


@pytest.mark.skipif(VENDOR != "sqlite", reason="about SQLite")
def test_lock_file_that_was_just_removed_is_created_again(
    database: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is deleted between being opened and being locked.

    A lock on the deleted file wouldn't keep out the next process, which would create a
    new one.
    """
    path, lock = Path(f"{DATABASES['default']['NAME']}-migrate-lock"), locks.lock

    def remove_first(*args: Any) -> bool:
        if path.exists():
            monkeypatch.setattr(locks, "lock", lock)
            path.unlink()
        return lock(*args)

    monkeypatch.setattr(locks, "lock", remove_first)
    with migration_lock(connection, print):
        assert path.exists()


@pytest.mark.skipif(VENDOR != "sqlite", reason="Only SQLite has a lock file.")
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("looks", [1, 2])
@pytest.mark.parametrize("arguments", [[], ["--status"]], ids=["migrate", "status"])
def test_lock_file_may_vanish_while_a_command_looks_at_it(
    project: Project, monkeypatch: pytest.MonkeyPatch, arguments: list[str], looks: int
) -> None:
    """The holder finishes just after the command's first or second look at the file.

    The command must still succeed.
    """
    path = Path(f"{connection.settings_dict['NAME']}-migrate-lock")

    def look(original: Callable[..., Any], file: Any, **options: Any) -> Any:
        nonlocal looks
        status = original(file, **options)
        if str(file) == str(path):
            looks -= 1
            if looks == 0:
                holder.close()
        return status

    with ExitStack() as holder:
        assert holder.enter_context(try_to_lock(path))
        monkeypatch.setattr(os, "stat", partial(look, os.stat))
        monkeypatch.setattr(os, "lstat", partial(look, os.lstat))
        migrate(*arguments)


@pytest.mark.skipif(VENDOR != "sqlite", reason="Only SQLite has a lock file.")
def test_symbolic_link_is_refused_as_the_lock_file(
    database: None, tmp_path: Path
) -> None:
    target = tmp_path / "precious"
    target.write_text("precious")
    lock_file = Path(f"{connection.settings_dict['NAME']}-migrate-lock")
    lock_file.symlink_to(target)

    with refused_with("irregular-lock-file"), migration_lock(connection, print):
        pass

    lock_file.unlink()
    assert target.read_text() == "precious"


@pytest.mark.skipif(VENDOR != "sqlite", reason="Only SQLite has a lock file.")
def test_dangling_link_is_refused_as_the_lock_file(
    database: None, tmp_path: Path
) -> None:
    target = tmp_path / "precious"
    lock_file = Path(f"{connection.settings_dict['NAME']}-migrate-lock")
    lock_file.symlink_to(target)

    with refused_with("irregular-lock-file"), migration_lock(connection, print):
        pass

    lock_file.unlink()
    assert not target.exists()


@pytest.mark.skipif(VENDOR != "sqlite", reason="Only SQLite has a lock file.")
def test_hard_linked_lock_file_is_not_overwritten(
    database: None, tmp_path: Path
) -> None:
    target = tmp_path / "precious"
    target.write_text("precious")
    lock_file = Path(f"{connection.settings_dict['NAME']}-migrate-lock")
    lock_file.hardlink_to(target)

    with migration_lock(connection, print):
        pass

    assert target.read_text() == "precious"


def test_each_database_has_its_own_lock(clusters: Clusters) -> None:
    """While this test holds the lock of "default", a separate ``migrate`` process for
    "other" exits with 0 instead of waiting.
    """
    with migration_lock(connection, print):
        assert clusters.start("--database=other").end() == 0


def test_migrate_within_a_migration_does_not_deadlock(
    clusters: Clusters, project: Project
) -> None:
    """``clusters.start()`` runs ``migrate`` in a new process. In the second one, a
    migration calls ``migrate`` again while the lock is held, and it still exits with 0.
    """
    apps = ["syzygy", "tests.shop", "tests.press"]
    assert clusters.start(INSTALLED_APPS=apps).end() == 0
    project.add("press", "0001_initial", [migrations.CreateModel("Article", [])])
    project.write(
        "shop",
        "0002_press",
        """
from django.core.management import call_command
from django.db import connection, migrations

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    # Django refuses DDL in a transaction that can't roll it back.
    atomic = connection.features.can_rollback_ddl
    operations = [migrations.RunPython(lambda *_: call_command("migrate", "press"))]
""",
    )

    assert clusters.start("shop", INSTALLED_APPS=apps).end() == 0


@only_postgresql
def test_concurrent_index_is_not_blocked_by_waiting_processes(
    clusters: Clusters, project: Project
) -> None:
    """CREATE INDEX CONCURRENTLY would wait for any transaction that they left open.

    Of three ``migrate`` processes, one blocks in 0001 until the "hold" file is removed.
    It then builds the index while the others wait for the lock, and all exit with 0.
    """
    sql = "CREATE INDEX CONCURRENTLY app ON django_migrations (app)"
    project.add("shop", "0002_index", [migrations.RunSQL(sql)], atomic=False)

    hold = clusters.mark("hold")
    processes = [clusters.start() for _ in range(3)]
    wait_until(
        lambda: (
            sum(WAITING_FOR_LOCK_MESSAGE in process.output for process in processes)
            == 2
        )
    )
    hold.unlink()

    assert [process.end() for process in processes] == [0, 0, 0]


@only_postgresql
def test_lock_works_through_pgbouncer(clusters: Clusters, tmp_path: Path) -> None:
    """Only one process migrates, even though pooled connections change hands.

    Three ``migrate`` processes start. The only migration adds the PID of whoever runs
    it to ``clusters.runs``, and blocks until the "hold" file is removed.
    """
    with pgbouncer(tmp_path) as pooler:
        databases = {"default": {**DATABASES["default"], **pooler}}
        hold = clusters.mark("hold")
        processes = [clusters.start(DATABASES=databases) for _ in range(3)]
        wait_until(lambda: clusters.runs)
        for process in processes:
            if process.pid not in clusters.runs:
                process.says(WAITING_FOR_LOCK_MESSAGE)
        hold.unlink()
        assert [process.end() for process in processes] == [0, 0, 0]
        assert len(clusters.runs) == 1


@only_postgresql
def test_lock_outlasts_the_timeout_for_idle_transactions(database: None) -> None:
    """The lock is still held after 200 ms, although the server's timeout is 50 ms."""
    name = connection.settings_dict["NAME"]
    with connection.cursor() as cursor:
        cursor.execute(
            f"ALTER DATABASE {name} SET idle_in_transaction_session_timeout = 50"
        )
    connection.close()

    with migration_lock(connection, print):
        time.sleep(0.2)
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT count(*) FROM pg_locks "
                "JOIN pg_database ON database = pg_database.oid "
                "WHERE locktype = 'advisory' AND datname = current_database()"
            )
            assert cursor.fetchone() == (1,)
            cursor.execute(
                f"ALTER DATABASE {name} RESET idle_in_transaction_session_timeout"
            )
