"""A long lock is refused or announced, and a slow step shows its progress."""

from contextlib import closing
from io import StringIO
from threading import Thread
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, migrations
from django.db.models import BigAutoField, CheckConstraint, Index, IntegerField, Q
from django.db.models.functions import Abs

from syzygy.migrate import progress
from syzygy.operations import Backfill
from syzygy.utils import output
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import find_places, find_warnings
from tests.support.fields import char, refer
from tests.support.marks import copies_online, only_postgresql, only_servers
from tests.support.planned import migrate_as_planned, read_plan
from tests.support.processes import wait_until
from tests.support.sql import applied, execute, query

ADD_INDEX = migrations.AddIndex("Book", Index(fields=["n"], name="by_n"))
ADD_STOCK = migrations.AddField("Book", "stock", IntegerField(null=True))
# With atomic = False, only MariaDB 11.2 and later validate it online.
ADD_CHECK = migrations.AddConstraint(
    "Book", CheckConstraint(condition=Q(n__gt=0), name="positive")
)


def get_locking_operation() -> Any:
    """Return a post-deploy operation that takes a long lock if it isn't atomic."""
    if copies_online():
        checked = refer("shop.Book", null=True, db_column="sequel")
        return migrations.AlterField("Book", "sequel", checked)
    return ADD_CHECK


@pytest.fixture
def huge(books: Books, settings: Any) -> Books:
    """The books, in a table that counts as larger than any limit."""
    sequel = refer("shop.Book", null=True, db_column="sequel", db_constraint=False)
    books.deploy(n=IntegerField(null=True), sequel=sequel)
    books.insert(title="a", n=1, sequel=2)
    books.insert(title="b", n=2, sequel=None)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    return books


@only_servers
def test_long_lock_is_refused_before_anything_is_applied(huge: Books) -> None:
    huge.add(ADD_STOCK)
    huge.add(get_locking_operation(), atomic=False)
    assert [step["migration"] for step in read_plan() if step["refused"]] == [
        "shop.0003_step"
    ]
    with pytest.raises(
        CommandError, match=r"(?s)0003_step\s+shop_book is locked.*--allow-long"
    ):
        migrate()
    assert applied() == ["0001"]
    [warning] = find_warnings(migrate("--allow-long-locks"), "long-lock")
    assert "shop.0003_step" in warning
    assert "shop_book is locked" in warning
    huge.assert_same_as_django()


@only_servers
@pytest.mark.parametrize("limit", [None, 10**9, 0])
def test_long_lock_is_accepted_by_the_limit_or_by_the_migration(
    huge: Books, settings: Any, limit: int | None
) -> None:
    settings.MIGRATION_LONG_LOCK_LIMIT = limit
    huge.add(get_locking_operation(), atomic=False, allow_long_locks=limit == 0)
    assert migrate().count("shop_book is locked") == 1


@only_servers
def test_pre_deploy_warns_of_a_postponed_long_lock(huge: Books) -> None:
    huge.add(ADD_STOCK)
    huge.add(get_locking_operation(), atomic=False)
    for arguments in (["--pre-deploy", "--plan"], ["--pre-deploy"]):
        [warning] = find_warnings(migrate(*arguments), "long-lock")
        assert "After the rollout, shop_book is locked" in warning
        assert find_places(warning, "warning", "long-lock") == ["shop.0003_step"]
        assert "will refuse" in warning
    assert applied() == ["0001", "0002"]


@pytest.mark.skipif(VENDOR != "sqlite", reason="It is about SQLite.")
def test_sqlite_is_exempt(huge: Books) -> None:
    huge.add(ADD_CHECK, atomic=False)
    assert not find_warnings(migrate())


@only_postgresql
def test_lock_of_another_table_is_long_while_its_transaction_scans(huge: Books) -> None:
    huge.add(migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]))
    migrate()
    huge.add(
        migrations.AddField("Shelf", "n", IntegerField(null=True)),
        migrations.RunSQL("DELETE FROM shop_book"),
    )
    with pytest.raises(
        CommandError, match="shop_shelf is locked while shop_book is scanned"
    ):
        migrate()


@only_postgresql
def test_longer_column_is_a_long_lock_if_its_check_is_validated_again(
    huge: Books,
) -> None:
    execute("ALTER TABLE shop_book ADD CHECK (title <> '')")
    huge.add(migrations.AlterField("Book", "title", char(30)))
    with pytest.raises(CommandError, match="shop_book is locked while it is scanned"):
        migrate()


@only_postgresql
def test_stalled_index_names_the_process_and_outlasts_the_timeouts(
    huge: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(output, "LOG_PROGRESS_EVERY", 0)
    huge.add(ADD_INDEX)
    stdout = StringIO()
    with closing(connection.copy()) as report:
        report.inc_thread_sharing()
        cursor = report.cursor()
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        cursor.execute("SELECT pg_backend_pid()")
        [process_id] = cursor.fetchone()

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
    assert "shop_book: waiting for old snapshots, " in stdout.getvalue()
    # The build was never started again.
    assert "Waiting for a lock" not in stdout.getvalue()
    assert query("SHOW statement_timeout") == [("2s",)]


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


def test_terminal_gets_one_line_of_progress(
    huge: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "SHOW_PROGRESS_EVERY", 0)
    huge.add(ADD_STOCK)
    huge.add(Backfill("book", "stock", 1), atomic=False)
    stdout = Terminal()
    call_command("migrate", stdout=stdout, no_color=True)
    assert (
        "  [2/2]  Applying shop.0003_step...\n"
        "    [--------------------] shop_book: 0 of 2 rows\r\x1b[K"
        "  [2/2]  Applying shop.0003_step... OK\n"
    ) in stdout.getvalue()


@only_postgresql
def test_index_on_an_expression_gets_statistics(huge: Books) -> None:
    huge.add(migrations.AddIndex("Book", Index(Abs("n"), name="by_abs")))
    migrate_as_planned(verbosity=0)
    assert query("SELECT attname FROM pg_stats WHERE tablename = 'by_abs'") == [
        ("abs",)
    ]


@only_postgresql
def test_long_lock_is_found_in_any_spelling(huge: Books) -> None:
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
        huge.add(*operations)
        assert any(step["refused"] for step in read_plan()), operations
        huge.project.path("shop", f"{huge.count:04}_step").unlink()
