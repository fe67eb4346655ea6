"""A concurrent build that has failed isn't repeated over its invalid index."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.management import CommandError
from django.db import IntegrityError

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import find_statements
from tests.support.interference import client
from tests.support.marks import only_postgresql
from tests.support.processes import wait_until
from tests.support.sources import write
from tests.support.sql import applied, execute, query, run_advised_sql

pytestmark = only_postgresql

BUILD = "CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS one ON shop_book (title)"
QUOTED = 'create unique index concurrently "One.Title" on public."shop_book"(title)'
HEAD = "from django.contrib.postgres import operations as pg"
# The index fails on a title that isn't a number.
ADD_INDEX = (
    'pg.AddIndexConcurrently("book", models.Index('
    'models.functions.Cast("title", models.IntegerField()), name="one"))'
)
FIND_INVALID = "SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid"
FIND_WAITING_BUILD = """
    SELECT pid FROM pg_stat_progress_create_index
    WHERE datname = current_database() AND phase LIKE 'waiting%'
"""


def run_sql(*statements: str) -> str:
    return f"m.RunSQL({list(statements)!r}, '')"


@pytest.fixture
def shop(books: Books) -> Books:
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    return books


def correct_rows() -> None:
    execute("DELETE FROM shop_book WHERE title = 'a'")


def fail(*arguments: str) -> str:
    with pytest.raises(CommandError) as error:
        migrate(*arguments)
    return str(error.value)


@pytest.mark.parametrize(
    "operation",
    [
        run_sql(BUILD),
        run_sql(BUILD.replace("one", "ONE")),
        run_sql(QUOTED),
        f"m.SeparateDatabaseAndState([{run_sql(BUILD)}])",
        ADD_INDEX,
    ],
    ids=["if not exists", "upper case", "quoted", "nested", "operation"],
)
def test_both_errors_have_the_sql_that_drops_the_index(
    shop: Books, operation: str
) -> None:
    write(shop, 2, operation, "atomic = False", HEAD)
    first = fail()
    correct_rows()
    second = fail()
    assert "Nothing was changed." in second
    assert find_statements(first) == find_statements(second)
    assert query(FIND_INVALID)
    run_advised_sql(first)
    migrate()
    assert not query(FIND_INVALID)
    shop.assert_same_as_django()


def test_pre_deploy_stops_only_for_a_build_that_it_runs(shop: Books) -> None:
    with pytest.raises(IntegrityError):
        execute(BUILD)
    write(shop, 2, 'm.AddField("book", "pages", models.IntegerField(null=True))')
    write(shop, 3, run_sql(BUILD), "atomic = False; stage = Stage.PRE_DEPLOY")
    assert "DROP INDEX CONCURRENTLY public.one;" in fail("--pre-deploy")
    assert applied() == ["0001"]
    write(shop, 3, run_sql(BUILD), "atomic = False; stage = Stage.POST_DEPLOY")
    migrate("--pre-deploy")
    assert applied() == ["0001", "0002"]


def test_reverse_sql_is_not_repeated_over_its_index(shop: Books) -> None:
    write(shop, 2, f"m.RunSQL('', {BUILD!r})", "atomic = False")
    migrate()
    fail("shop", "0001")
    correct_rows()
    run_advised_sql(fail("shop", "0001"))
    migrate("shop", "0001")
    assert not query(FIND_INVALID)


@pytest.mark.parametrize(
    "operations",
    [
        run_sql("DROP INDEX CONCURRENTLY IF EXISTS public.one", BUILD),
        ", ".join([run_sql('DROP INDEX IF EXISTS two, "one"'), run_sql(BUILD)]),
        run_sql(BUILD, "REINDEX INDEX CONCURRENTLY one"),
    ],
    ids=["own sql", "earlier operation", "reindex"],
)
def test_migration_that_repairs_the_index_is_repeated(
    shop: Books, operations: str
) -> None:
    write(shop, 2, operations, "atomic = False")
    assert not find_statements(fail())
    correct_rows()
    migrate()
    assert not query(FIND_INVALID)
    shop.assert_same_as_django()


def test_index_of_a_partitioned_table_may_be_invalid(shop: Books) -> None:
    execute("CREATE TABLE log (n integer) PARTITION BY LIST (n)")
    execute("CREATE TABLE log_1 PARTITION OF log FOR VALUES IN (1)")
    parent = "CREATE INDEX IF NOT EXISTS log_n ON ONLY log (n)"
    execute(parent)
    child = "CREATE INDEX CONCURRENTLY log_1_n ON log_1 (n)"
    attach = "ALTER INDEX log_n ATTACH PARTITION log_1_n"
    write(shop, 2, run_sql(parent, child, attach), "atomic = False")
    migrate()
    assert not query(FIND_INVALID)


def test_index_that_is_being_built_is_not_to_be_dropped(shop: Books) -> None:
    correct_rows()
    write(shop, 2, run_sql(BUILD), "atomic = False")
    with (
        client() as builder,
        ThreadPoolExecutor() as pool,
        client("BEGIN", "UPDATE shop_book SET title = title"),
    ):
        pool.submit(builder.execute, BUILD)
        wait_until(lambda: bool(query(FIND_WAITING_BUILD)))
        message = fail()
    assert "is still building public.one" in message
    assert "DROP" not in message
    migrate()
    assert not query(FIND_INVALID)


def test_own_lock_timeout_does_not_lead_to_a_retry_over_the_index(shop: Books) -> None:
    correct_rows()
    write(shop, 2, run_sql("SET lock_timeout = '50ms'", BUILD), "atomic = False")
    with client("BEGIN", "UPDATE shop_book SET title = title"):
        message = fail()
    run_advised_sql(message)
    migrate()
    assert not query(FIND_INVALID)
