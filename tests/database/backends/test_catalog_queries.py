"""Syzygy only reads the catalog rows of the tables that it's working on.

Otherwise, with django-tenants, each new tenant would slow down all the others.
"""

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

UNRELATED_TABLE_COUNT = 200
CREATE_OTHER_TABLES = f"""
    CREATE SCHEMA crowd;
    DO $$ BEGIN FOR number IN 1..{UNRELATED_TABLE_COUNT} LOOP
        EXECUTE format(
            'CREATE TABLE crowd.t%1$s (id int PRIMARY KEY REFERENCES crowd.t%1$s)',
            number
        );
    END LOOP; END $$;
    ANALYZE pg_class, pg_attribute, pg_constraint, pg_depend, pg_index, pg_trigger
"""
# The catalogs that have rows for each of those tables.
CATALOG_NAME = re.compile(r"\bpg_(class|attribute|constraint|depend|index|trigger)\b")


@pytest.fixture
def many_unrelated_tables(books: Books) -> Iterator[None]:
    """Create many tables in a schema that isn't on the search path."""
    execute(CREATE_OTHER_TABLES)
    yield
    execute("DROP SCHEMA crowd CASCADE")


def count_scanned_rows(node: dict[str, Any]) -> Iterator[float]:
    """Yield how many rows each scan of a query plan has read from a catalog."""
    if CATALOG_NAME.match(node.get("Relation Name", "")):
        rows = node["Actual Rows"] + node.get("Rows Removed by Filter", 0)
        yield rows * node["Actual Loops"]
    for child in node.get("Plans", []):
        yield from count_scanned_rows(child)


@pytest.mark.usefixtures("many_unrelated_tables")
def test_deployment_does_not_read_the_catalog_of_other_schemas(books: Books) -> None:
    """No catalog query reads as many rows as there are unrelated tables.

    Each of Syzygy's own catalog queries is run with EXPLAIN ANALYZE to count the rows.
    """
    rows_by_query: dict[str, float] = {}

    def explain(run: Any, sql: str, params: Any, *args: Any) -> Any:
        is_query = isinstance(sql, OwnQuery) and re.match(r"\s*(SELECT|WITH)", sql)
        if is_query and CATALOG_NAME.search(sql) and sql not in rows_by_query:
            with connection.connection.cursor() as cursor:
                # The server would scan a catalog this small, even for a query that
                # uses an index when there are thousands of tables.
                cursor.execute("SET enable_seqscan = off")
                cursor.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", params)
                [([result],)] = cursor.fetchall()
                cursor.execute("RESET enable_seqscan")
            rows_by_query[sql] = max(count_scanned_rows(result["Plan"]), default=0)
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
    assert [
        sql for sql, rows in rows_by_query.items() if rows >= UNRELATED_TABLE_COUNT
    ] == []
