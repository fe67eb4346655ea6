"""Set up the server's query statistics, which ``migrate --wait`` relies on."""

from contextlib import suppress

import pytest
from django.db import DatabaseError, connection

from tests.support.plugin import IN_CI


def is_counted() -> bool:
    """Prepare the server to collect query statistics, and return whether it does."""
    counters = "performance_schema.events_statements_summary_by_digest"
    if connection.vendor == "sqlite":
        return False
    with suppress(DatabaseError), connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("CREATE EXTENSION pg_stat_statements")
            counters = "pg_stat_statements"
        else:
            # Other tests may have filled the table. Only truncate it when it's nearly
            # full, because a test in another process may be reading it.
            cursor.execute(
                "SELECT count(*) > @@performance_schema_digests_size * 0.8 "
                f"FROM {counters}"
            )
            if cursor.fetchone()[0]:
                cursor.execute(f"TRUNCATE {counters}")
        cursor.execute(f"SELECT 1 FROM {counters} LIMIT 1")
        return cursor.fetchone() is not None
    return False


def need_counts() -> None:
    if not is_counted():
        assert not IN_CI
        pytest.skip("The server counts no queries.")
