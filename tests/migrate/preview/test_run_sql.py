"""The plan, lock timeouts and ``check_migrations`` agree on what a ``RunSQL`` locks."""

from contextlib import closing
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, migrations
from django.db.models import IntegerField

from syzygy.database.backends.timeouts import LockNotGranted
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.marks import copies_online, is_mariadb, only_mysql, only_postgresql
from tests.support.planned import read_document, read_plan
from tests.support.sql import applied, column, query

ALTER = "ALTER TABLE shop_book"
ADD_AND_VALIDATE = (
    f"{ALTER} ADD CONSTRAINT c CHECK (n > 0) NOT VALID, VALIDATE CONSTRAINT c"
)


@pytest.fixture
def huge(books: Books, settings: Any) -> Books:
    """The books, in a table that counts as larger than any limit."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    return books


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        ADD_AND_VALIDATE,
        f'{ALTER} ADD "concurrently" integer',
        "DO $$ BEGIN PERFORM 1; END $$; CLUSTER shop_book USING shop_book_pkey",
        rf"SELECT E'\''; {ALTER} ADD x text DEFAULT ''",
        "VACUUM FULL shop_book",
    ],
)
def test_statement_that_blocks_clients_has_a_lock_timeout(
    huge: Books, monkeypatch: pytest.MonkeyPatch, sql: str
) -> None:
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    huge.add(migrations.RunSQL(sql), atomic=False, allow_long_locks=True)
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
        f"-- It's midnight.\n{ALTER} ADD d date DEFAULT date_trunc('day', now());",
        f"/* a /* nested */ one's */ {ALTER} ADD x text DEFAULT lower('A; -- B')",
        rf"{ALTER} ADD x text DEFAULT lower('\'); {ALTER} ADD y int DEFAULT abs(1 # 2)",
        f"DO $$ BEGIN IF true THEN {ALTER} ADD x text DEFAULT lower('THEN'); "
        "END IF; END $$",
        "/* a /* nested */ comment */ CREATE INDEX CONCURRENTLY ON shop_book (n)",
    ],
)
def test_strings_and_comments_make_no_long_lock(huge: Books, sql: str) -> None:
    huge.add(migrations.RunSQL(sql), atomic=False)
    migrate()
    assert applied() == ["0001", "0002"]


@only_mysql
def test_strings_and_comments_of_mysql_make_no_long_lock(huge: Books) -> None:
    sql = f"# It's new.\n{ALTER} ADD x char(9) DEFAULT 'it\\'s; #1'"
    huge.add(migrations.RunSQL([sql]))
    migrate()
    assert query("SELECT DISTINCT x FROM shop_book") == [("it's; #1",)]


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        f"{ALTER} ADD x int; DO $$ BEGIN EXECUTE 'UPDATE shop_book SET x = 1'; END $$",
        f"DO $$BEGIN {ALTER} ALTER n TYPE bigint; END$$",
        "CREATE TRIGGER t BEFORE UPDATE ON shop_book FOR EACH ROW EXECUTE FUNCTION "
        "suppress_redundant_updates_trigger(); CREATE INDEX ON shop_book (n)",
    ],
)
def test_long_lock_is_found_anywhere_in_a_script(huge: Books, sql: str) -> None:
    huge.add(migrations.RunSQL(sql))
    with pytest.raises(CommandError, match="shop_book is locked while it is"):
        migrate()


@pytest.mark.parametrize(
    "sql",
    [
        pytest.param(ADD_AND_VALIDATE, marks=only_postgresql),
        pytest.param(
            ADD_AND_VALIDATE.replace(",", f"; {ALTER}"), marks=only_postgresql
        ),
        pytest.param(f"{ALTER} MODIFY n bigint", marks=only_mysql),
    ],
)
def test_check_migrations_warns_of_the_long_lock_that_migrate_refuses(
    huge: Books, sql: str
) -> None:
    huge.add(migrations.RunSQL(sql, ""))
    if copies_online():
        assert "is locked" not in migrate()
    else:
        with pytest.raises(CommandError, match="shop_book is locked while it is"):
            migrate()
    # An applied migration has no plan, so its locks are estimated from its text.
    migrate("--allow-long-locks")
    stdout = StringIO()
    call_command("check_migrations", "--all", stdout=stdout)
    assert "This can lock shop_book for a long time" in stdout.getvalue()


LAST = "WITH last_book AS (SELECT 2 AS id)"
IS_LAST = "WHERE id IN (SELECT id FROM last_book)"
MERGE = "MERGE INTO shop_book USING (SELECT 2 AS k) s ON id = k WHEN MATCHED THEN"


def assert_plan_tells_whether_rows_are_deleted(books: Books, sql: str) -> None:
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.add(migrations.RunSQL([sql], ""), stage="post_deploy")
    [postponed] = read_document("--pre-deploy")["postponed"]
    has_destructive_step = any(step["destructive"] for step in read_plan())
    migrate()
    has_deleted = column("id") != [1, 2]
    assert postponed["destructive"] == has_destructive_step == has_deleted


@pytest.mark.parametrize(
    "sql",
    [
        f"{LAST} DELETE FROM shop_book {IS_LAST}",
        f"{LAST} -- Why.\ndelete from shop_book {IS_LAST}",
        f"{LAST} UPDATE shop_book SET title = '(DELETE FROM me)' {IS_LAST}",
        f"{LAST} SELECT id AS deleted FROM last_book /* DELETE */",
    ],
)
def test_delete_after_with_is_destructive(books: Books, sql: str) -> None:
    if is_mariadb():
        pytest.skip("MariaDB has WITH only for SELECT.")
    assert_plan_tells_whether_rows_are_deleted(books, sql)


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        "WITH gone AS (DELETE FROM shop_book RETURNING id) SELECT id FROM gone",
        "DO $$ BEGIN EXECUTE 'DELETE FROM shop_book'; END $$",
        f"{MERGE} DELETE",
        f"{MERGE} UPDATE SET title = 'DELETE'",
        "CREATE TABLE loan (book bigint REFERENCES shop_book ON DELETE CASCADE)",
    ],
)
def test_delete_inside_a_statement_is_destructive(books: Books, sql: str) -> None:
    if "MERGE" in sql and connection.get_database_version() < (15,):
        pytest.skip("MERGE needs PostgreSQL 15.")
    assert_plan_tells_whether_rows_are_deleted(books, sql)
