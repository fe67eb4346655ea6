"""A command that has lost its lock, or is frozen, does no harm."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import BigAutoField, F, Index, IntegerField
from django.db.models.signals import post_migrate

from syzygy.database.backends import get_backend
from syzygy.database.journal.loader import History
from syzygy.database.journal.migration_lock import claim, migration_lock
from syzygy.operations import Backfill, ConvertFields
from syzygy.signals import post_step, pre_step
from syzygy.stages.ordering.split import get_first_part_key
from tests.settings import DATABASES, VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.interference import before, client
from tests.support.marks import only_postgresql
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

SHOW_IDLE_TIMEOUT = "SHOW idle_in_transaction_session_timeout"


@pytest.fixture
def two_books_with_null_n(books: Books) -> Iterator[None]:
    """Deploy two books whose integer column "n" is NULL."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="b", n=None)
    yield
    connection.close()


def lose_migration_lock() -> None:
    """Take the migration lock away from the running command."""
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
    """Return the schema and the rows of the books, the history and the journal."""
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


@pytest.mark.usefixtures("two_books_with_null_n")
def test_migration_that_another_process_has_applied_does_not_run_again(
    books: Books,
) -> None:
    """The migration is recorded as applied just before this command would run it."""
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
@pytest.mark.usefixtures("two_books_with_null_n")
def test_nothing_changes_after_the_step_that_loses_the_lock(
    books: Books, last_step: str
) -> None:
    """The lock is taken away after the step whose description starts with
    ``last_step``. The schema, books, history and journal must stay as they were at that
    moment, and a second ``migrate`` finishes the job.
    """
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(Backfill("Book", "n", 1), atomic=False)
    snapshots = []

    def lose(description: str, **arguments: Any) -> None:
        if description.startswith(last_step):
            snapshots.append(read_everything())
            lose_migration_lock()

    post_step.connect(lose)
    try:
        with refused_with("lost-lock"):
            migrate()
    finally:
        post_step.disconnect(lose)

    assert snapshots == [read_everything()]

    migrate()
    assert column("n") == [1, 1]


@pytest.mark.usefixtures("two_books_with_null_n")
def test_command_without_its_lock_can_only_read() -> None:
    recorder = History(connection).recorder

    with migration_lock(connection, print):
        lose_migration_lock()
        assert [record.name for record in recorder.migration_qs] == ["0001_step"]
        assert get_backend(connection).query_value("SELECT 1") == 1
        for _ in range(2):
            with refused_with("lost-lock"):
                execute("UPDATE shop_book SET n = 1")

    assert column("n") == [None, None]


@pytest.mark.usefixtures("two_books_with_null_n")
def test_transaction_that_loses_the_lock_is_not_committed() -> None:
    def write() -> None:
        with transaction.atomic():
            execute("UPDATE shop_book SET n = 1")
            lose_migration_lock()

    with migration_lock(connection, print), suppress(CommandError):
        write()

    assert column("n") == [None, None]


@pytest.mark.usefixtures("two_books_with_null_n")
def test_error_before_the_loss_of_the_lock_is_reported_too() -> None:
    """The first DELETE fails because there's no table "missing". The second is refused
    because the lock is gone, and that error must mention the first one too.
    """

    def fail_and_clean_up() -> None:
        try:
            execute("DELETE FROM missing")
        finally:
            lose_migration_lock()
            execute("DELETE FROM shop_book")

    with migration_lock(connection, print), refused_with("lost-lock") as error:
        fail_and_clean_up()

    assert "missing" in str(error.value)


def must_not_run(*arguments: object) -> None:
    pytest.fail("Python code ran without the lock.")


@pytest.mark.usefixtures("two_books_with_null_n")
def test_python_code_does_not_begin_without_the_lock(books: Books) -> None:
    """The lock is taken away after the AddField. ``must_not_run()`` fails the test if
    the next migration calls it anyway.
    """
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(migrations.RunPython(must_not_run))

    with after_step("Add field", lose_migration_lock), refused_with("lost-lock"):
        migrate()


@pytest.mark.usefixtures("two_books_with_null_n")
def test_migration_that_another_process_has_unapplied_is_not_reversed_again(
    books: Books,
) -> None:
    """While this command unapplies 0003, another one records 0002 as unapplied."""
    books.add(migrations.RunSQL(migrations.RunSQL.noop, "UPDATE shop_book SET n = 1"))
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    migrate()

    def record() -> None:
        MigrationRecorder(connection).record_unapplied("shop", "0002_step")

    with (
        after_step("stock", record),
        refused_with("concurrent-migration"),
    ):
        migrate("shop", "0001")

    assert column("n") == [None, None]


@pytest.mark.usefixtures("two_books_with_null_n")
def test_squashed_migration_is_not_applied_after_one_that_it_replaces() -> None:
    """``claim()`` checks that a migration is still in the state that the plan assumed.
    Here, the squash should be unapplied, but the fixture has applied 0001_step.
    """
    squashed = migrations.Migration("0001_squashed", "shop")
    squashed.replaces = [("shop", "0001_step"), ("shop", "0002_step")]

    with refused_with("concurrent-migration"):
        claim(History(connection).recorder, squashed, is_applied=False)


def test_squash_is_applied_again_after_going_back_through_it(books: Books) -> None:
    """Unapplying the replaced migrations one at a time leaves the squash's own row."""
    add_pages = migrations.AddField("Book", "pages", IntegerField(null=True))
    add_stock = migrations.AddField("Book", "stock", IntegerField(null=True))
    books.deploy("'Emma'")
    books.add(add_pages, name="pages")
    books.add(add_stock, name="stock")
    run("squashmigrations", "shop", "0002", "0003", "--noinput", "--squashed-name=both")
    migrate()
    migrate("shop", "0002_pages")
    migrate("shop", "0001")

    migrate()

    books.assert_same_as_django()


def test_two_files_may_replace_the_same_migration(books: Books) -> None:
    """A history is reset by writing it afresh, with the old names in each new file."""
    create = migrations.CreateModel("Book", [("id", BigAutoField(primary_key=True))])
    add_pages = migrations.AddField("Book", "pages", IntegerField(null=True))
    books.add(create, replaces=[("shop", "0001_old")])
    books.add(add_pages, replaces=[("shop", "0001_old")])

    migrate()
    books.assert_same_as_django()

    migrate("shop", "zero")
    assert applied() == []


def test_squash_may_replace_a_namesake_in_another_app(books: Books) -> None:
    """The app "blog" was merged into "shop", and both had a 0001_step."""
    books.deploy("'Emma'")
    add_pages = migrations.AddField("Book", "pages", IntegerField(null=True))
    books.add(add_pages, replaces=[("blog", "0001_step")])

    migrate()

    books.assert_same_as_django()


@pytest.mark.usefixtures("two_books_with_null_n")
def test_first_part_is_not_applied_twice() -> None:
    """``claim()`` checks that a migration is still in the state that the plan assumed.
    Here, the pre-deploy part of a split migration should be unapplied, but the journal
    says that its operation 0, an AddField, has already run.
    """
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
        (
            migrations.AddField("Book", "stock", IntegerField(null=True)),
            "ALTER TABLE .shop_book",
        ),
        (migrations.RunSQL(migrations.RunSQL.noop), "INSERT INTO .django_migrations"),
    ],
)
@pytest.mark.usefixtures("two_books_with_null_n")
def test_statement_that_was_under_way_is_rolled_back(
    books: Books, operation: Any, statement: str
) -> None:
    """The lock is lost after Syzygy's last check, just as ``statement`` is sent."""
    books.add(operation, atomic=False)

    with before(statement, lose_migration_lock), refused_with("lost-lock"):
        migrate()

    assert column("n") == [None, None]
    assert schema() == schema("other")
    assert applied() == ["0001"]


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_script_that_begins_with_a_setting_does_not_run(books: Books) -> None:
    """A plain SET is allowed without the lock, but an UPDATE follows this one."""
    script = "SET lock_timeout = '1s'; UPDATE shop_book SET n = 1"
    books.add(migrations.RunSQL("SELECT 7"), migrations.RunSQL(script), atomic=False)

    with before("SELECT 7", lose_migration_lock), refused_with("lost-lock"):
        migrate()

    assert column("n") == [None, None]


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_script_that_looks_like_a_read_of_the_catalog_does_not_run(
    books: Books,
) -> None:
    """Reads are allowed without the lock, but this SELECT creates a large object."""
    script = "\n    SELECT lo_create(0) FROM pg_class LIMIT 1"
    books.add(migrations.RunSQL("SELECT 7"), migrations.RunSQL([script]), atomic=False)

    with before("SELECT 7", lose_migration_lock), refused_with("lost-lock"):
        migrate()

    assert query("SELECT oid FROM pg_largeobject_metadata") == []


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_cleanup_leaves_the_objects_to_the_next_command(books: Books) -> None:
    """The lock is lost just before the prebuilt index would get its final name."""
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))

    with before("ALTER INDEX", lose_migration_lock), refused_with("lost-lock") as error:
        migrate()

    _, _, rest = str(error.value).partition("has lost the migration lock")
    assert "couldn't be dropped" in rest
    assert any("syzygy_ahead_" in line for line in schema())

    migrate()
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_transaction_that_a_migration_begins_is_not_committed(books: Books) -> None:
    """Checking the lock between statements mustn't commit the migration's own BEGIN."""
    operation = migrations.RunSQL(["BEGIN", "UPDATE shop_book SET n = 1", "ROLLBACK"])
    books.add(operation, atomic=False)

    migrate()

    assert column("n") == [None, None]


# Frozen commands.


def migrate_and_read_idle_timeout_at(statement: str, *arguments: str) -> str:
    """Run ``migrate``, and return the idle timeout that applies to a statement."""
    limits = []
    with before(statement, lambda: limits.extend(query(SHOW_IDLE_TIMEOUT))):
        migrate(*arguments)
    [(limit,)] = limits
    return str(limit)


def make_stock() -> int:
    return 1


def do_nothing(*arguments: object) -> None:
    pass


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_server_ends_a_frozen_command(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command stalls in its transaction until another client can read the table.

    After two idle seconds, the server ends the session and the migration is rolled
    back.
    """
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))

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
    ("session_timeout", "expected"),
    [("0", "25s"), ("1min", "25s"), ("20500ms", "20500ms")],
)
@pytest.mark.usefixtures("two_books_with_null_n")
def test_idle_timeout_is_25_seconds_unless_the_session_has_a_shorter_one(
    books: Books, session_timeout: str, expected: str
) -> None:
    """The session gets its own timeout back afterward. "0" means that there's none."""
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    execute(f"SET idle_in_transaction_session_timeout = '{session_timeout}'")

    assert migrate_and_read_idle_timeout_at("ALTER TABLE .shop_book") == expected
    assert query(SHOW_IDLE_TIMEOUT) == [(session_timeout,)]


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_creating_a_sync_trigger_has_the_idle_timeout(books: Books) -> None:
    conversion = ConvertFields("Book", {"stock": F("n")}, {"n": F("stock")})
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(conversion, migrations.RemoveField("Book", "n"))

    assert migrate_and_read_idle_timeout_at("CREATE .*TRIGGER", "--pre-deploy") == "25s"


@only_postgresql
@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunPython(do_nothing),
        migrations.SeparateDatabaseAndState([migrations.RunPython(do_nothing)]),
        migrations.AddField("Book", "copies", IntegerField(default=make_stock)),
    ],
)
@pytest.mark.usefixtures("two_books_with_null_n")
def test_python_code_has_no_idle_timeout(books: Books, operation: Any) -> None:
    """Python code may leave the transaction idle for long, so the timeout is off."""
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)), operation)

    assert migrate_and_read_idle_timeout_at("ALTER TABLE .shop_book") == "0"


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_transaction_of_a_receiver_gets_no_idle_timeout(settings: Any) -> None:
    """Syzygy limits how long its own transactions may sit idle. In one that a
    post_migrate receiver opens, idle_in_transaction_session_timeout stays "0" (off).
    """
    # Django sends the signal only for apps that have models.
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    limits = []

    def lock_table(**arguments: Any) -> None:
        with transaction.atomic():
            execute("LOCK TABLE shop_book")
            limits.extend(query(SHOW_IDLE_TIMEOUT))

    post_migrate.connect(lock_table)
    try:
        migrate()
    finally:
        post_migrate.disconnect(lock_table)

    assert set(limits) == {("0",)}


@only_postgresql
@pytest.mark.usefixtures("two_books_with_null_n")
def test_transaction_of_the_caller_gets_no_idle_timeout(books: Books) -> None:
    """Syzygy limits how long its own transactions may sit idle. In one that surrounds
    ``migrate``, idle_in_transaction_session_timeout stays "0" (off).
    """
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))

    with transaction.atomic():
        migrate()
        assert query(SHOW_IDLE_TIMEOUT) == [("0",)]
