"""Syzygy's queries read only the catalog of the tables that they concern.

Otherwise the time for each tenant of django-tenants would grow with their number.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import BigIntegerField, IntegerField

from syzygy.database.backends.base import OwnQuery
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate
from tests.support.marks import only_postgresql
from tests.support.sql import execute

pytestmark = only_postgresql

OTHER_TABLES = 200
CREATE_OTHER_TABLES = f"""
    CREATE SCHEMA crowd;
    DO $$ BEGIN FOR number IN 1..{OTHER_TABLES} LOOP
        EXECUTE format(
            'CREATE TABLE crowd.t%1$s (id int PRIMARY KEY REFERENCES crowd.t%1$s)',
            number
        );
    END LOOP; END $$;
    ANALYZE pg_class, pg_attribute, pg_constraint, pg_depend, pg_index, pg_trigger
"""
# The catalogs that have rows for each of those tables.
CATALOG = re.compile(r"\bpg_(class|attribute|constraint|depend|index|trigger)\b")


@pytest.fixture
def crowd(books: Books) -> Iterator[None]:
    """Provide many tables in a schema that isn't on the search path."""
    execute(CREATE_OTHER_TABLES)
    yield
    execute("DROP SCHEMA crowd CASCADE")


def count_rows(node: dict[str, Any]) -> Iterator[float]:
    """Yield how many rows each scan of a query plan has read from a catalog."""
    if CATALOG.match(node.get("Relation Name", "")):
        rows = node["Actual Rows"] + node.get("Rows Removed by Filter", 0)
        yield rows * node["Actual Loops"]
    for child in node.get("Plans", []):
        yield from count_rows(child)


@pytest.mark.usefixtures("crowd")
def test_rollout_does_not_read_the_catalog_of_other_schemas(books: Books) -> None:
    rows_by_query: dict[str, float] = {}

    def explain(run: Any, sql: str, params: Any, *args: Any) -> Any:
        is_query = isinstance(sql, OwnQuery) and re.match(r"\s*(SELECT|WITH)", sql)
        if is_query and CATALOG.search(sql) and sql not in rows_by_query:
            with connection.connection.cursor() as cursor:
                # The server reads a small catalog whole if that is cheaper, even where
                # it would use an index among thousands of tables.
                cursor.execute("SET enable_seqscan = off")
                cursor.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", params)
                [([result],)] = cursor.fetchall()
                cursor.execute("RESET enable_seqscan")
            rows_by_query[sql] = max(count_rows(result["Plan"]), default=0)
        return run(sql, params, *args)

    books.deploy(n=IntegerField(), pages=IntegerField(null=True))
    books.insert(title="a", n=1, pages=2)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(db_index=True)))
    books.add(*rename_by_conversion("pages", "length", IntegerField(null=True)))
    with connection.execute_wrapper(explain):
        migrate("--pre-deploy")
        migrate()
    assert len(rows_by_query) > 10
    assert [sql for sql, rows in rows_by_query.items() if rows >= OTHER_TABLES] == []
