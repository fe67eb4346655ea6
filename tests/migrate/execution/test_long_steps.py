"""A long lock is refused or announced, and a slow step shows its progress."""

from contextlib import closing
from io import StringIO
from threading import Thread
from typing import Any

import pytest
from django.core.management import call_command
from django.db import connection, migrations
from django.db.models import BigAutoField, CheckConstraint, Index, IntegerField, Q
from django.db.models.functions import Abs

from syzygy.migrate.execution import progress
from syzygy.operations import Backfill
from syzygy.utils import output
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import find_places, find_warnings, refused_with
from tests.support.fields import char, refer
from tests.support.marks import copies_online, only_postgresql, only_servers
from tests.support.planned import migrate_as_planned, read_plan
from tests.support.processes import wait_until
from tests.support.sql import applied, execute, query


def post_deploy_operation_with_long_lock() -> Any:
    """Return a post-deploy operation that takes a long lock if it isn't atomic."""
    # MariaDB 11.2 and later validate a check online, but not a foreign key.
    if copies_online():
        checked = refer("shop.Book", null=True, db_column="sequel")
        return migrations.AlterField("Book", "sequel", checked)
    positive = CheckConstraint(condition=Q(n__gt=0), name="positive")
    return migrations.AddConstraint("Book", positive)


def deploy_two_books_and_refuse_long_locks(books: Books, settings: Any) -> None:
    """Deploy books with an integer ``n``, in a table too large for a long lock."""
    sequel = refer("shop.Book", null=True, db_column="sequel", db_constraint=False)
    books.deploy(n=IntegerField(null=True), sequel=sequel)
    books.insert(title="a", n=1, sequel=2)
    books.insert(title="b", n=2, sequel=None)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0


@only_servers
def test_long_lock_is_refused_before_anything_is_applied(
    books: Books, settings: Any
) -> None:
    """0003 validates a new constraint while it locks a table that counts as large.

    The harmless 0002 isn't applied either, until ``--allow-long-locks`` is passed.
    """
    deploy_two_books_and_refuse_long_locks(books, settings)
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(post_deploy_operation_with_long_lock(), name="lock", atomic=False)

    assert [step["migration"] for step in read_plan() if step["refused"]] == [
        "shop.0003_lock"
    ]

    with refused_with("long-lock") as error:
        migrate()
    error.match(r"(?s)0003_lock\s+shop_book is locked.*--allow-long")
    assert applied() == ["0001"]

    [warning] = find_warnings(migrate("--allow-long-locks"), "long-lock")
    assert "shop.0003_lock" in warning
    assert "shop_book is locked" in warning
    books.assert_same_as_django()


@only_servers
@pytest.mark.parametrize(
    ("limit", "allow_long_locks"), [(None, False), (10**9, False), (0, True)]
)
def test_long_lock_is_accepted_by_the_limit_or_by_the_migration(
    books: Books, settings: Any, limit: int | None, allow_long_locks: bool
) -> None:
    """The migration validates a constraint under a lock, on a table with two rows.

    It runs with a single warning if there's no limit, if the limit is high enough, or
    if the migration allows it.
    """
    deploy_two_books_and_refuse_long_locks(books, settings)
    settings.MIGRATION_LONG_LOCK_LIMIT = limit
    books.add(
        post_deploy_operation_with_long_lock(),
        atomic=False,
        allow_long_locks=allow_long_locks,
    )

    assert migrate().count("shop_book is locked") == 1


@only_servers
def test_pre_deploy_warns_of_a_postponed_long_lock(books: Books, settings: Any) -> None:
    """0003 will validate a constraint under a lock that ``migrate`` would refuse.

    ``--pre-deploy`` and its plan both warn about that, but 0002 is still applied.
    """
    deploy_two_books_and_refuse_long_locks(books, settings)
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(post_deploy_operation_with_long_lock(), name="lock", atomic=False)

    for arguments in (["--pre-deploy", "--plan"], ["--pre-deploy"]):
        [warning] = find_warnings(migrate(*arguments), "long-lock")
        assert "After the rollout, shop_book is locked" in warning
        assert find_places(warning, "warning", "long-lock") == ["shop.0003_lock"]
        assert "will refuse" in warning
    assert applied() == ["0001", "0002"]


@pytest.mark.skipif(VENDOR != "sqlite", reason="It is about SQLite.")
def test_sqlite_gets_no_warning_about_long_locks(books: Books, settings: Any) -> None:
    deploy_two_books_and_refuse_long_locks(books, settings)
    positive = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.add(migrations.AddConstraint("Book", positive), atomic=False)

    assert not find_warnings(migrate())


@only_postgresql
def test_lock_of_another_table_is_long_while_its_transaction_scans(
    books: Books, settings: Any
) -> None:
    """Adding a column locks ``shop_shelf`` until the DELETE on the large table ends."""
    deploy_two_books_and_refuse_long_locks(books, settings)
    books.add(migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]))
    migrate()
    books.add(
        migrations.AddField("Shelf", "n", IntegerField(null=True)),
        migrations.RunSQL("DELETE FROM shop_book"),
    )

    with refused_with("long-lock") as error:
        migrate()

    assert "shop_shelf is locked while shop_book is scanned" in str(error.value)


@only_postgresql
def test_longer_column_is_a_long_lock_if_its_check_is_validated_again(
    books: Books,
    settings: Any,
) -> None:
    deploy_two_books_and_refuse_long_locks(books, settings)
    execute("ALTER TABLE shop_book ADD CHECK (title <> '')")
    books.add(migrations.AlterField("Book", "title", char(30)))

    with refused_with("long-lock") as error:
        migrate()

    assert "shop_book is locked while it is scanned" in str(error.value)


@only_postgresql
def test_stalled_index_names_the_process_and_outlasts_the_timeouts(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A report's open transaction stalls a concurrent index build for three seconds.

    That's longer than both of the session's timeouts, which mustn't cancel the build.
    """
    deploy_two_books_and_refuse_long_locks(books, settings)
    monkeypatch.setattr(progress, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(output, "LOG_PROGRESS_EVERY", 0)
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    stdout = StringIO()

    with closing(connection.copy()) as report:
        report.inc_thread_sharing()
        cursor = report.cursor()
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        cursor.execute("SELECT pg_backend_pid()")
        [process_id] = cursor.fetchone()
        cursor.execute("SELECT md5('hunter2')")

        def end_report() -> None:
            try:
                wait_until(lambda: "0:00:03 so far" in stdout.getvalue(), seconds=30)
            finally:
                cursor.execute("COMMIT")

        thread = Thread(target=end_report)
        thread.start()
        execute("SET statement_timeout = '2s'; SET lock_timeout = '1s'")
        call_command("migrate", stdout=stdout)
        thread.join()

    assert stdout.getvalue().count(f"Process {process_id} has had it open") == 1
    assert " seconds: SELECT md5(?)" in stdout.getvalue()
    assert "hunter2" not in stdout.getvalue()
    assert "shop_book: waiting for old snapshots, " in stdout.getvalue()
    # The build was never started again.
    assert "Waiting for a lock" not in stdout.getvalue()
    assert query("SHOW statement_timeout") == [("2s",)]


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


def test_terminal_gets_one_line_of_progress(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The progress bar is erased once the migration has finished."""
    deploy_two_books_and_refuse_long_locks(books, settings)
    monkeypatch.setattr(output, "SHOW_PROGRESS_EVERY", 0)
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(Backfill("book", "stock", 1), atomic=False)
    stdout = Terminal()

    call_command("migrate", stdout=stdout, no_color=True)

    assert (
        "  [2/2]  Applying shop.0003_step...\n"
        "    [--------------------] shop_book: 0 of 2 rows\r\x1b[K"
        "  [2/2]  Applying shop.0003_step... OK\n"
    ) in stdout.getvalue()


@only_postgresql
def test_index_on_an_expression_gets_statistics(books: Books, settings: Any) -> None:
    deploy_two_books_and_refuse_long_locks(books, settings)
    books.add(migrations.AddIndex("Book", Index(Abs("n"), name="by_abs")))

    migrate_as_planned(verbosity=0)

    assert query("SELECT attname FROM pg_stats WHERE tablename = 'by_abs'") == [
        ("abs",)
    ]


@only_postgresql
def test_long_lock_is_found_in_any_spelling(books: Books, settings: Any) -> None:
    """Each list in turn becomes 0002, and locks the large table during a slow step.

    The plan must mark one of its steps as refused.
    """
    deploy_two_books_and_refuse_long_locks(books, settings)
    add_column = "ALTER TABLE shop_book ADD stock integer"
    operation_lists: list[list[Any]] = [
        [
            migrations.RenameModel("Book", "Tome"),
            migrations.AddIndex("Tome", Index(fields=["n"], name="by_n")),
        ],
        [migrations.RunSQL("CREATE INDEX ON public.SHOP_BOOK (n)")],
        [migrations.RunSQL("REINDEX INDEX shop_book_pkey")],
        [migrations.RunSQL("CLUSTER shop_book USING shop_book_pkey")],
        [migrations.RunSQL("LOCK shop_book; UPDATE shop_book SET n = 1")],
        [
            migrations.RunSQL(
                "ALTER TABLE shop_book ALTER n SET NOT NULL, "
                "ADD CHECK (n > 0) NOT VALID"
            )
        ],
        [
            migrations.RunSQL(
                f"{add_column}; WITH a AS (SELECT 1) UPDATE shop_book SET stock = 1"
            )
        ],
        [
            migrations.RunSQL(
                f"{add_column}; CREATE TABLE copy AS SELECT * FROM shop_book"
            )
        ],
    ]

    for operations in operation_lists:
        books.add(*operations)
        assert any(step["refused"] for step in read_plan()), operations
        books.delete("0002_step")
