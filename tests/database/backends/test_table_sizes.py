"""A table's size includes large values that are stored outside their rows."""

from secrets import token_hex
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import GeneratedField, IntegerField, TextField
from django.db.models.functions import Length

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, refusal
from tests.support.marks import copies_online, only_servers
from tests.support.sql import execute

pytestmark = only_servers

PARTITION_THE_TABLE = {
    "mysql": "ALTER TABLE shop_book PARTITION BY HASH (id) PARTITIONS 2",
    "postgresql": """
        CREATE TABLE part (LIKE shop_book);
        INSERT INTO part SELECT * FROM shop_book;
        DROP TABLE shop_book;
        CREATE TABLE shop_book (LIKE part) PARTITION BY RANGE (id);
        ALTER TABLE shop_book ATTACH PARTITION part DEFAULT
    """,
}


@pytest.mark.parametrize("is_partitioned", [False, True])
@pytest.mark.parametrize("is_analyzed", [False, True])
def test_few_rows_with_large_values_are_not_rewritten(
    books: Books, settings: Any, is_partitioned: bool, is_analyzed: bool
) -> None:
    """Fifty rows of 200 kB each exceed the 5 MB limit, even with stale statistics.

    Adding a stored column would rewrite the table, so it's done online or refused.
    """
    settings.MIGRATION_LONG_LOCK_LIMIT = 5_000_000
    books.deploy(*["'a', ''"] * 50, body=TextField())
    if is_partitioned:
        execute(PARTITION_THE_TABLE[VENDOR])
    analyze = "ANALYZE TABLE shop_book" if VENDOR == "mysql" else "ANALYZE shop_book"
    execute(analyze)

    with connection.cursor() as cursor:
        cursor.execute("UPDATE shop_book SET body = %s", [token_hex(100_000)])
    if is_analyzed:
        execute(analyze)
    size = GeneratedField(
        expression=Length("body"), output_field=IntegerField(), db_persist=True
    )
    books.add(migrations.AddField("book", "size", size))
    if copies_online():
        # Only a table above the limit gets these clauses.
        assert "ALGORITHM=COPY, LOCK=NONE" in migrate("--plan", "-v", "2")
    else:
        assert "larger than MIGRATION_LONG_LOCK_LIMIT" in refusal()
