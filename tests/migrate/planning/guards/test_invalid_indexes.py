"""A concurrent build that has failed isn't repeated over its invalid index."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import IntegrityError, migrations, models
from django.db.models.functions import Cast

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import find_statements, refused_with
from tests.support.interference import client
from tests.support.marks import only_postgresql
from tests.support.processes import wait_until
from tests.support.sql import applied, execute, query, run_advised_sql

pytestmark = only_postgresql

CREATE_UNIQUE_INDEX_ONE = (
    "CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS one ON shop_book (title)"
)


FIND_INVALID_INDEXES = "SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid"
FIND_WAITING_BUILD = """
    SELECT pid FROM pg_stat_progress_create_index
    WHERE datname = current_database() AND phase LIKE 'waiting%'
"""


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunSQL([CREATE_UNIQUE_INDEX_ONE], ""),
        migrations.RunSQL(
            ["CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS ONE ON shop_book (title)"],
            "",
        ),
        migrations.RunSQL(
            [
                'create unique index concurrently "One.Title" '
                'on public."shop_book"(title)'
            ],
            "",
        ),
        migrations.SeparateDatabaseAndState(
            [migrations.RunSQL([CREATE_UNIQUE_INDEX_ONE], "")]
        ),
        # This one fails because the title "a" isn't a number.
        AddIndexConcurrently(
            "book", models.Index(Cast("title", models.IntegerField()), name="one")
        ),
    ],
    ids=["if not exists", "upper case", "quoted", "nested", "operation"],
)
def test_both_errors_have_the_sql_that_drops_the_index(
    books: Books, operation: Any
) -> None:
    """The build fails on the rows, and the retry is refused over its invalid index."""
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    books.add(operation, atomic=False)

    first = run("migrate", status=1)
    execute("DELETE FROM shop_book WHERE title = 'a'")
    with refused_with("invalid-index") as refusal:
        migrate()
    second = str(refusal.value)

    assert "Nothing was changed." in second
    assert find_statements(first) == find_statements(second)
    assert query(FIND_INVALID_INDEXES)

    run_advised_sql(first)
    migrate()
    assert not query(FIND_INVALID_INDEXES)
    books.assert_same_as_django()


def test_pre_deploy_stops_only_for_a_build_that_it_runs(books: Books) -> None:
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    with pytest.raises(IntegrityError):
        execute(CREATE_UNIQUE_INDEX_ONE)  # This leaves an invalid index.
    books.add(migrations.AddField("book", "pages", models.IntegerField(null=True)))
    build = migrations.RunSQL([CREATE_UNIQUE_INDEX_ONE], "")
    books.add(build, atomic=False, stage=Stage.PRE_DEPLOY)

    with refused_with("invalid-index") as refusal:
        migrate("--pre-deploy")
    assert "DROP INDEX CONCURRENTLY public.one;" in str(refusal.value)
    assert applied() == ["0001"]

    books.correct(build, atomic=False, stage=Stage.POST_DEPLOY)
    migrate("--pre-deploy")
    assert applied() == ["0001", "0002"]


def test_reverse_sql_is_not_repeated_over_its_index(books: Books) -> None:
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    books.add(migrations.RunSQL("", reverse_sql=CREATE_UNIQUE_INDEX_ONE), atomic=False)
    migrate()
    run("migrate", "shop", "0001", status=1)
    execute("DELETE FROM shop_book WHERE title = 'a'")
    with refused_with("invalid-index") as refusal:
        migrate("shop", "0001")
    run_advised_sql(str(refusal.value))

    migrate("shop", "0001")

    assert not query(FIND_INVALID_INDEXES)


@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.RunSQL(
                [
                    "DROP INDEX CONCURRENTLY IF EXISTS public.one",
                    CREATE_UNIQUE_INDEX_ONE,
                ],
                "",
            )
        ],
        [
            migrations.RunSQL(['DROP INDEX IF EXISTS two, "one"'], ""),
            migrations.RunSQL([CREATE_UNIQUE_INDEX_ONE], ""),
        ],
        [
            migrations.RunSQL(
                [CREATE_UNIQUE_INDEX_ONE, "REINDEX INDEX CONCURRENTLY one"], ""
            )
        ],
    ],
    ids=["own sql", "earlier operation", "reindex"],
)
def test_migration_that_repairs_the_index_is_repeated(
    books: Books, operations: list[Any]
) -> None:
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    books.add(*operations, atomic=False)
    assert not find_statements(run("migrate", status=1))

    execute("DELETE FROM shop_book WHERE title = 'a'")
    migrate()
    assert not query(FIND_INVALID_INDEXES)
    books.assert_same_as_django()


def test_index_of_a_partitioned_table_may_be_invalid(books: Books) -> None:
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    execute("CREATE TABLE log (n integer) PARTITION BY LIST (n)")
    execute("CREATE TABLE log_1 PARTITION OF log FOR VALUES IN (1)")
    parent = "CREATE INDEX IF NOT EXISTS log_n ON ONLY log (n)"
    execute(parent)
    child = "CREATE INDEX CONCURRENTLY log_1_n ON log_1 (n)"
    attach = "ALTER INDEX log_n ATTACH PARTITION log_1_n"
    books.add(migrations.RunSQL([parent, child, attach], ""), atomic=False)

    migrate()

    assert not query(FIND_INVALID_INDEXES)


def test_index_that_is_being_built_is_not_to_be_dropped(books: Books) -> None:
    """Another session is building the index, and is waiting for a third one."""
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    execute("DELETE FROM shop_book WHERE title = 'a'")
    books.add(migrations.RunSQL([CREATE_UNIQUE_INDEX_ONE], ""), atomic=False)

    with (
        client() as builder,
        ThreadPoolExecutor() as pool,
        client("BEGIN", "UPDATE shop_book SET title = title"),
    ):
        pool.submit(builder.execute, CREATE_UNIQUE_INDEX_ONE)
        wait_until(lambda: bool(query(FIND_WAITING_BUILD)))
        message = run("migrate", status=1)
    assert "is still building public.one" in message
    assert "DROP" not in message

    migrate()
    assert not query(FIND_INVALID_INDEXES)


def test_own_lock_timeout_does_not_lead_to_a_retry_over_the_index(books: Books) -> None:
    books.deploy()
    books.insert(title="1")
    execute("INSERT INTO shop_book VALUES (8, 'a'), (9, 'a')")
    execute("DELETE FROM shop_book WHERE title = 'a'")
    books.add(
        migrations.RunSQL(["SET lock_timeout = '50ms'", CREATE_UNIQUE_INDEX_ONE], ""),
        atomic=False,
    )
    with client("BEGIN", "UPDATE shop_book SET title = title"):
        message = run("migrate", status=1)
    run_advised_sql(message)

    migrate()

    assert not query(FIND_INVALID_INDEXES)
