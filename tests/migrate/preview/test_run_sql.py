"""The plan, lock timeouts and ``check_migrations`` agree on what a ``RunSQL`` locks."""

from contextlib import closing
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import IntegerField

from syzygy import Stage
from syzygy.database.backends.timeouts import LockNotGranted
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.marks import copies_online, is_mariadb, only_mysql, only_postgresql
from tests.support.planned import read_document, read_plan
from tests.support.sql import applied, column, query


def deploy_two_books_and_refuse_long_locks(books: Books, settings: Any) -> None:
    """Deploy books with an integer ``n``, in a table too large for a long lock."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        "ALTER TABLE shop_book ADD CONSTRAINT c CHECK (n > 0) NOT VALID, "
        "VALIDATE CONSTRAINT c",
        'ALTER TABLE shop_book ADD "concurrently" integer',
        "DO $$ BEGIN PERFORM 1; END $$; CLUSTER shop_book USING shop_book_pkey",
        r"SELECT E'\''; ALTER TABLE shop_book ADD x text DEFAULT ''",
        "VACUUM FULL shop_book",
    ],
)
def test_statement_that_blocks_clients_has_a_lock_timeout(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch, sql: str
) -> None:
    """``migrate`` gives up while a client is reading, and succeeds once it has gone."""
    deploy_two_books_and_refuse_long_locks(books, settings)
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    books.add(migrations.RunSQL(sql), atomic=False, allow_long_locks=True)

    with closing(connection.copy()) as client, client.cursor() as cursor:
        # Without a lock timeout, the migration gets its lock after this time.
        cursor.execute("SET idle_in_transaction_session_timeout = '20s'")
        cursor.execute("BEGIN; SELECT * FROM shop_book")
        with pytest.raises(LockNotGranted):
            migrate()
    migrate()

    assert applied() == ["0001", "0002"]
    assert query("SHOW lock_timeout") == [("0",)]


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        "-- It's midnight.\n"
        "ALTER TABLE shop_book ADD d date DEFAULT date_trunc('day', now());",
        "/* a /* nested */ one's */ "
        "ALTER TABLE shop_book ADD x text DEFAULT lower('A; -- B')",
        r"ALTER TABLE shop_book ADD x text DEFAULT lower('\'); "
        "ALTER TABLE shop_book ADD y int DEFAULT abs(1 # 2)",
        "DO $$ BEGIN IF true THEN "
        "ALTER TABLE shop_book ADD x text DEFAULT lower('THEN'); "
        "END IF; END $$",
        "/* a /* nested */ comment */ CREATE INDEX CONCURRENTLY ON shop_book (n)",
    ],
)
def test_strings_and_comments_make_no_long_lock(
    books: Books, settings: Any, sql: str
) -> None:
    """These statements are all harmless, as long as they're parsed correctly."""
    deploy_two_books_and_refuse_long_locks(books, settings)
    books.add(migrations.RunSQL(sql), atomic=False)

    migrate()

    assert applied() == ["0001", "0002"]


@only_mysql
def test_strings_and_comments_of_mysql_make_no_long_lock(
    books: Books, settings: Any
) -> None:
    """The comment and the quoted "; #" mustn't make the new column look like a lock."""
    deploy_two_books_and_refuse_long_locks(books, settings)
    sql = "# It's new.\nALTER TABLE shop_book ADD x char(9) DEFAULT 'it\\'s; #1'"
    books.add(migrations.RunSQL([sql]))

    migrate()

    assert query("SELECT DISTINCT x FROM shop_book") == [("it's; #1",)]


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        "ALTER TABLE shop_book ADD x int; "
        "DO $$ BEGIN EXECUTE 'UPDATE shop_book SET x = 1'; END $$",
        "DO $$BEGIN ALTER TABLE shop_book ALTER n TYPE bigint; END$$",
        "CREATE TRIGGER t BEFORE UPDATE ON shop_book FOR EACH ROW EXECUTE FUNCTION "
        "suppress_redundant_updates_trigger(); CREATE INDEX ON shop_book (n)",
    ],
)
def test_long_lock_is_found_anywhere_in_a_script(
    books: Books, settings: Any, sql: str
) -> None:
    """Each script scans or rewrites the large table under a lock, so it's refused."""
    deploy_two_books_and_refuse_long_locks(books, settings)
    books.add(migrations.RunSQL(sql))

    with refused_with("long-lock") as error:
        migrate()

    assert "shop_book is locked while it is" in str(error.value)


@pytest.mark.parametrize(
    "sql",
    [
        pytest.param(
            "ALTER TABLE shop_book ADD CONSTRAINT c CHECK (n > 0) NOT VALID, "
            "VALIDATE CONSTRAINT c",
            marks=only_postgresql,
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD CONSTRAINT c CHECK (n > 0) NOT VALID; "
            "ALTER TABLE shop_book VALIDATE CONSTRAINT c",
            marks=only_postgresql,
        ),
        pytest.param("ALTER TABLE shop_book MODIFY n bigint", marks=only_mysql),
    ],
)
def test_check_migrations_warns_of_the_long_lock_that_migrate_refuses(
    books: Books, settings: Any, sql: str
) -> None:
    """Each statement scans or rewrites a large table while it's locked.

    ``migrate`` refuses that, except on MariaDB 11.2 and later, which copy the table
    online. ``check_migrations --all`` warns on every server.
    """
    deploy_two_books_and_refuse_long_locks(books, settings)
    books.add(migrations.RunSQL(sql, ""))

    if copies_online():  # MariaDB 11.2 and later
        assert "is locked" not in migrate()
    else:
        with refused_with("long-lock") as error:
            migrate()
        assert "shop_book is locked while it is" in str(error.value)

    # An applied migration has no plan, so its locks are estimated from its text.
    migrate("--allow-long-locks")
    report = run("check_migrations", "--all")

    assert "This can lock shop_book for a long time" in report


@pytest.mark.parametrize(
    ("statement", "deletes_rows"),
    [
        ("DELETE FROM shop_book WHERE id IN (SELECT id FROM last_book)", True),
        ("-- Why.\ndelete from shop_book WHERE id IN (SELECT id FROM last_book)", True),
        (
            "UPDATE shop_book SET title = '(DELETE FROM me)' "
            "WHERE id IN (SELECT id FROM last_book)",
            False,
        ),
        ("SELECT id AS deleted FROM last_book /* DELETE */", False),
    ],
)
def test_statement_after_with_is_destructive_if_it_deletes(
    books: Books, statement: str, deletes_rows: bool
) -> None:
    """Both stages' plans call the SQL destructive only if it really deletes book 2.

    ``read_document()`` and ``read_plan()`` return the JSON plan and its steps.
    """
    if is_mariadb():
        pytest.skip("MariaDB has WITH only for SELECT.")
    sql = f"WITH last_book AS (SELECT 2 AS id) {statement}"
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.add(migrations.RunSQL([sql], ""), stage=Stage.POST_DEPLOY)

    [postponed] = read_document("--pre-deploy")["postponed"]
    steps = read_plan()
    migrate()

    assert postponed["destructive"] == deletes_rows
    assert any(step["destructive"] for step in steps) == deletes_rows
    assert (column("id") != [1, 2]) == deletes_rows


@only_postgresql
@pytest.mark.parametrize(
    ("sql", "deletes_rows"),
    [
        ("WITH gone AS (DELETE FROM shop_book RETURNING id) SELECT id FROM gone", True),
        ("DO $$ BEGIN EXECUTE 'DELETE FROM shop_book'; END $$", True),
        (
            "MERGE INTO shop_book USING (SELECT 2 AS k) s ON id = k "
            "WHEN MATCHED THEN DELETE",
            True,
        ),
        (
            "MERGE INTO shop_book USING (SELECT 2 AS k) s ON id = k "
            "WHEN MATCHED THEN UPDATE SET title = 'DELETE'",
            False,
        ),
        (
            "CREATE TABLE loan (book bigint REFERENCES shop_book ON DELETE CASCADE)",
            False,
        ),
    ],
)
def test_statement_that_contains_delete_is_destructive_if_it_deletes(
    books: Books, sql: str, deletes_rows: bool
) -> None:
    """Both stages' plans call the SQL destructive only if it really deletes a book.

    ``read_document()`` and ``read_plan()`` return the JSON plan and its steps.
    """
    if "MERGE" in sql and connection.get_database_version() < (15,):
        pytest.skip("MERGE needs PostgreSQL 15.")
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.add(migrations.RunSQL([sql], ""), stage=Stage.POST_DEPLOY)

    [postponed] = read_document("--pre-deploy")["postponed"]
    steps = read_plan()
    migrate()

    assert postponed["destructive"] == deletes_rows
    assert any(step["destructive"] for step in steps) == deletes_rows
    assert (column("id") != [1, 2]) == deletes_rows
