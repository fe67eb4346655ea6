"""A command that has lost its lock, or is frozen, does no harm."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import F, Index, IntegerField
from django.db.models.signals import post_migrate

from syzygy.database.backends import get_backend
from syzygy.database.journal.loader import History
from syzygy.database.journal.migration_lock import claim, migration_lock
from syzygy.operations import Backfill, ConvertFields
from syzygy.signals import post_step, pre_step
from syzygy.stages.ordering.split import get_first_part_key
from tests.settings import DATABASES, VENDOR
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.interference import before, client
from tests.support.marks import only_postgresql
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

ADD_STOCK = migrations.AddField("Book", "stock", IntegerField(null=True))
LOST = "has lost the (migration )?lock"
SHOW_LIMIT = "SHOW idle_in_transaction_session_timeout"


@pytest.fixture(autouse=True)
def _deployed(books: Books) -> Iterator[None]:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="b", n=None)
    yield
    connection.close()


def lose_locks() -> None:
    if VENDOR == "sqlite":
        Path(f"{DATABASES['default']['NAME']}-migrate-lock").unlink()
    elif VENDOR == "mysql":
        connection.close()  # As Django does after an error. It reconnects by itself.
    else:
        # The function waits until the session has ended.
        with client(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_locks "
            "JOIN pg_database d ON d.oid = database "
            "WHERE locktype = 'advisory' AND datname = current_database()"
        ):
            pass


def read_everything() -> list[object]:
    tables = ["shop_book", "django_migrations"]
    tables += [name for name in connection.introspection.table_names() if "syz" in name]
    return [schema(), *(query(f"SELECT * FROM {name} ORDER BY id") for name in tables)]


@contextmanager
def after_step(words: str, act: Callable[[], None]) -> Iterator[None]:
    """Call ``act`` after each step whose description has these words."""

    def receive(description: str, **arguments: Any) -> None:
        if words in description:
            act()

    post_step.connect(receive)
    try:
        yield
    finally:
        post_step.disconnect(receive)


def test_migration_that_another_process_has_applied_does_not_run_again(
    books: Books,
) -> None:
    books.add(migrations.RunSQL("UPDATE shop_book SET n = 1"))

    def record(description: str, **arguments: Any) -> None:
        if description.startswith("Raw SQL"):
            MigrationRecorder(connection).record_applied("shop", "0002_step")

    pre_step.connect(record)
    try:
        with refused_with("concurrent-migration"):
            migrate()
    finally:
        pre_step.disconnect(record)
    assert column("n") == [None, None]


@pytest.mark.parametrize(
    "last_step", ["Create Syzygy's journal", "Add field", "Backfill"]
)
def test_nothing_changes_after_the_step_that_loses_the_lock(
    books: Books, last_step: str
) -> None:
    books.add(ADD_STOCK)
    books.add(Backfill("Book", "n", 1), atomic=False)
    snapshots = []

    def lose(description: str, **arguments: Any) -> None:
        if description.startswith(last_step):
            snapshots.append(read_everything())
            lose_locks()

    post_step.connect(lose)
    try:
        with refused_with("lost-lock"):
            migrate()
    finally:
        post_step.disconnect(lose)
    assert snapshots == [read_everything()]
    migrate()
    assert column("n") == [1, 1]


def test_command_without_its_lock_can_only_read() -> None:
    recorder = History(connection).recorder
    with migration_lock(connection, print):
        lose_locks()
        assert [record.name for record in recorder.migration_qs] == ["0001_step"]
        assert get_backend(connection).query_value("SELECT 1") == 1
        for _ in range(2):
            with refused_with("lost-lock"):
                execute("UPDATE shop_book SET n = 1")
    assert column("n") == [None, None]


def test_transaction_that_loses_the_lock_is_not_committed() -> None:
    def write() -> None:
        with transaction.atomic():
            execute("UPDATE shop_book SET n = 1")
            lose_locks()

    with migration_lock(connection, print), suppress(CommandError):
        write()
    assert column("n") == [None, None]


def test_error_before_the_loss_of_the_lock_is_reported_too() -> None:
    def fail_and_clean_up() -> None:
        try:
            execute("DELETE FROM missing")
        finally:
            lose_locks()
            execute("DELETE FROM shop_book")

    with migration_lock(connection, print), refused_with("lost-lock") as error:
        fail_and_clean_up()
    assert "missing" in str(error.value)


def must_not_run(*arguments: object) -> None:
    pytest.fail("No rollback can revert this.")


def test_python_code_does_not_begin_without_the_lock(books: Books) -> None:
    books.add(ADD_STOCK)
    books.add(migrations.RunPython(must_not_run))
    with after_step("Add field", lose_locks), refused_with("lost-lock"):
        migrate()


def test_migration_that_another_process_has_reverted_does_not_run_again(
    books: Books,
) -> None:
    books.add(migrations.RunSQL(migrations.RunSQL.noop, "UPDATE shop_book SET n = 1"))
    books.add(ADD_STOCK)
    migrate()

    def record() -> None:
        MigrationRecorder(connection).record_unapplied("shop", "0002_step")

    with (
        after_step("stock", record),
        refused_with("concurrent-migration"),
    ):
        migrate("shop", "0001")
    assert column("n") == [None, None]


def test_squashed_migration_is_not_applied_after_one_that_it_replaces() -> None:
    squashed = migrations.Migration("0001_squashed", "shop")
    squashed.replaces = [("shop", "0001_step"), ("shop", "0002_step")]
    with refused_with("concurrent-migration"):
        claim(History(connection).recorder, squashed, is_applied=False)


def test_first_part_is_not_applied_twice() -> None:
    recorder = History(connection).recorder
    key = "shop", "0002_step"
    recorder.journal.set_first_part(key, {0: "AddField"})
    app_label, name = get_first_part_key(key)
    with refused_with("concurrent-migration"):
        claim(recorder, migrations.Migration(name, app_label), is_applied=False)


@only_postgresql
@pytest.mark.parametrize(
    ("operation", "statement"),
    [
        (Backfill("Book", "n", 1), "UPDATE .shop_book"),
        (migrations.RunSQL("UPDATE shop_book SET n = 1"), "UPDATE shop_book"),
        (ADD_STOCK, "ALTER TABLE .shop_book"),
        (migrations.RunSQL(migrations.RunSQL.noop), "INSERT INTO .django_migrations"),
    ],
)
def test_statement_that_was_under_way_is_rolled_back(
    books: Books, operation: Any, statement: str
) -> None:
    books.add(operation, atomic=False)
    with before(statement, lose_locks), refused_with("lost-lock"):
        migrate()
    assert column("n") == [None, None]
    assert schema() == schema("other")
    assert applied() == ["0001"]


@only_postgresql
def test_script_that_begins_with_a_setting_does_not_run(books: Books) -> None:
    script = "SET lock_timeout = '1s'; UPDATE shop_book SET n = 1"
    books.add(migrations.RunSQL("SELECT 7"), migrations.RunSQL(script), atomic=False)
    with before("SELECT 7", lose_locks), refused_with("lost-lock"):
        migrate()
    assert column("n") == [None, None]


@only_postgresql
def test_script_that_looks_like_a_read_of_the_catalog_does_not_run(
    books: Books,
) -> None:
    script = "\n    SELECT lo_create(0) FROM pg_class LIMIT 1"
    books.add(migrations.RunSQL("SELECT 7"), migrations.RunSQL([script]), atomic=False)
    with before("SELECT 7", lose_locks), refused_with("lost-lock"):
        migrate()
    assert query("SELECT oid FROM pg_largeobject_metadata") == []


@only_postgresql
def test_cleanup_leaves_the_objects_to_the_next_command(books: Books) -> None:
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    with (
        before("ALTER INDEX", lose_locks),
        pytest.raises(CommandError, match=f"(?s){LOST}.*couldn't be dropped"),
    ):
        migrate()
    assert any("syzygy_ahead_" in line for line in schema())
    migrate()
    books.assert_same_as_django()


@only_postgresql
def test_transaction_that_a_migration_begins_is_not_committed(books: Books) -> None:
    operation = migrations.RunSQL(["BEGIN", "UPDATE shop_book SET n = 1", "ROLLBACK"])
    books.add(operation, atomic=False)
    migrate()
    assert column("n") == [None, None]


# Frozen commands.


def read_limit_at(statement: str, *arguments: str) -> str:
    """Return the limit on idle time with which "migrate" sends a statement."""
    limits = []
    with before(statement, lambda: limits.extend(query(SHOW_LIMIT))):
        migrate(*arguments)
    [(limit,)] = limits
    return str(limit)


def make_stock() -> int:
    return 1


def do_nothing(*arguments: object) -> None:
    pass


@only_postgresql
def test_server_ends_a_frozen_command(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.add(ADD_STOCK)

    def wait_for_the_table() -> None:
        with client("SET lock_timeout = '60s'", "SELECT * FROM shop_book"):
            pass

    with (
        monkeypatch.context() as patch,
        before("INSERT INTO .django_migrations", wait_for_the_table),
    ):
        patch.setattr("syzygy.database.backends.timeouts.IDLE_SECONDS", 2)
        with pytest.raises(CommandError, match=r"idle-in-transaction|closed the conn"):
            migrate()
    assert applied() == ["0001"]
    migrate()
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    ("own", "expected"), [("0", "25s"), ("1min", "25s"), ("20500ms", "20500ms")]
)
def test_shorter_idle_limit_stays(books: Books, own: str, expected: str) -> None:
    books.add(ADD_STOCK)
    execute(f"SET idle_in_transaction_session_timeout = '{own}'")
    assert read_limit_at("ALTER TABLE .shop_book") == expected
    assert query(SHOW_LIMIT) == [(own,)]


@only_postgresql
def test_own_steps_have_the_idle_limit(books: Books) -> None:
    conversion = ConvertFields("Book", {"stock": F("n")}, {"n": F("stock")})
    books.add(ADD_STOCK)
    books.add(conversion, migrations.RemoveField("Book", "n"))
    assert read_limit_at("CREATE .*TRIGGER", "--pre-deploy") == "25s"


@only_postgresql
@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunPython(do_nothing),
        migrations.SeparateDatabaseAndState([migrations.RunPython(do_nothing)]),
        migrations.AddField("Book", "copies", IntegerField(default=make_stock)),
    ],
)
def test_python_code_has_no_idle_limit(books: Books, operation: Any) -> None:
    books.add(ADD_STOCK, operation)
    assert read_limit_at("ALTER TABLE .shop_book") == "0"


@only_postgresql
def test_transaction_of_a_receiver_gets_no_idle_limit(settings: Any) -> None:
    # Django sends the signal only for apps that have models.
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    limits = []

    def lock_table(**arguments: Any) -> None:
        with transaction.atomic():
            execute("LOCK TABLE shop_book")
            limits.extend(query(SHOW_LIMIT))

    post_migrate.connect(lock_table)
    try:
        migrate()
    finally:
        post_migrate.disconnect(lock_table)
    assert set(limits) == {("0",)}


@only_postgresql
def test_transaction_of_the_caller_gets_no_idle_limit(books: Books) -> None:
    books.add(ADD_STOCK)
    with transaction.atomic():
        migrate()
        assert query(SHOW_LIMIT) == [("0",)]
