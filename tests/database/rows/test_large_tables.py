"""Work on a large table takes linear time, ignores statement timeouts and resumes."""

import re
import uuid
from itertools import pairwise
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.models import (
    CASCADE,
    BigIntegerField,
    DateTimeField,
    F,
    Field,
    ForeignKey,
    Index,
    IntegerField,
    Q,
    UUIDField,
)
from django.utils import timezone

from syzygy.operations import Backfill
from tests.support.books import Books, rename_by_conversion
from tests.support.clusters import Clusters
from tests.support.commands import migrate, roll_out
from tests.support.fields import money
from tests.support.interference import (
    before_statement,
    leave_prebuilt_objects,
    other_session,
    press_ctrl_c,
)
from tests.support.marks import only_postgresql
from tests.support.processes import wait_until
from tests.support.sql import column, execute, query

COUNT_READS = """
    SELECT seq_tup_read + (
        SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relid = tables.relid
    )
    FROM pg_stat_user_tables tables WHERE relname = 'shop_book'
"""


def get_key(book: Any) -> int:
    return int(book.pk)


INDEXED_INTEGER = IntegerField(null=True, db_index=True)
ADD_PLACE = migrations.AddField("Book", "place", INDEXED_INTEGER)
# For each kind of change that runs in batches, the operations in each migration.
BATCHED_CHANGES: dict[str, list[list[Any]]] = {
    "expression": [[ADD_PLACE], [Backfill("Book", "place", F("id"))]],
    "function": [[ADD_PLACE], [Backfill("Book", "place", from_row=get_key)]],
    "where": [[Backfill("Book", "n", 1, where=Q(n=None) | Q(n=0))]],
    "uuid": [
        [
            migrations.AddField(
                "Book", "token", UUIDField(default=uuid.uuid4, unique=True)
            )
        ]
    ],
    "bigint": [[migrations.AlterField("Book", "pages", BigIntegerField())]],
    "conversion": [rename_by_conversion("pages", "place", INDEXED_INTEGER)],
    "not-null": [
        [migrations.AlterField("Book", "n", IntegerField(default=1, db_index=True))]
    ],
}


def deploy_large_table_with_stale_statistics(books: Books, row_count: int) -> None:
    """Fill a table where "n" is always NULL, though the statistics say it never is."""
    books.deploy(pages=IntegerField(), n=INDEXED_INTEGER)
    books.count_as_large()
    execute(
        "ALTER TABLE shop_book SET (autovacuum_enabled = false); "
        "INSERT INTO shop_book (title, pages, n) "
        f"SELECT '', n, n FROM generate_series(1, {row_count}) n; "
        "ANALYZE shop_book; UPDATE shop_book SET n = NULL"
    )


reads: list[int] = []


def record_reads_and_stop_at_batch_8(connection: Any) -> float:
    """Add the running total of rows and index entries read to ``reads``."""
    execute("SELECT pg_stat_force_next_flush()")
    reads.append(query(COUNT_READS)[0][0])
    if len(reads) == 8:
        raise KeyboardInterrupt
    return 0


@only_postgresql
@pytest.mark.parametrize("change", BATCHED_CHANGES)
def test_batch_reads_only_its_range_of_keys(
    books: Books, settings: Any, change: str
) -> None:
    """Each ``change`` fills a column of 40,000 rows in batches. No batch may scan the
    whole table, even though stale statistics invite that.

    The pause between batches appends PostgreSQL's running total of rows read to
    ``reads``, and raises KeyboardInterrupt the eighth time.
    """
    deploy_large_table_with_stale_statistics(books, row_count=40_000)
    for operations in BATCHED_CHANGES[change]:
        books.add(*operations, atomic=not isinstance(operations[0], Backfill))
    settings.MIGRATION_BACKFILL_PAUSE = f"{__name__}.record_reads_and_stop_at_batch_8"
    reads.clear()

    with pytest.raises(KeyboardInterrupt):
        roll_out()

    # A batch has at most 210 rows, and several queries. The first batches of a
    # conversion are those of its two trials, which lock no row and are larger.
    assert max(later - earlier for earlier, later in pairwise(reads[4:])) < 5000


@only_postgresql
def test_subquery_does_not_scan_its_table_for_each_row(books: Books) -> None:
    """The key has no index, so each query that looks for sequels scans the table.

    The backfill fills 500 of the 20,000 books, and needs a few such queries per batch.
    """
    if int(query("SHOW server_version_num")[0][0]) < 180_000:
        pytest.skip("Older servers may choose such a plan to verify a batch.")
    prequel = ForeignKey("shop.Book", CASCADE, null=True, db_index=False)
    books.deploy(n=IntegerField(null=True), prequel=prequel)
    execute(
        "INSERT INTO shop_book (title, prequel_id) "
        "SELECT n, n % 20000 + 1 FROM generate_series(1, 20000) n; ANALYZE shop_book"
    )
    has_no_sequel_with_same_title = ~Q(book__title=F("title"))
    where = has_no_sequel_with_same_title & Q(id__gt=19_500)
    books.add(Backfill("Book", "n", from_row=get_key, where=where), atomic=False)

    migrate()

    execute("SELECT pg_stat_force_next_flush()")
    [(scan_count,)] = query(
        "SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'shop_book'"
    )
    assert scan_count < 100
    assert query("SELECT COUNT(n) FROM shop_book") == [(500,)]


@only_postgresql
@pytest.mark.parametrize("change", BATCHED_CHANGES)
def test_query_of_all_rows_has_no_statement_timeout(books: Books, change: str) -> None:
    """Each ``change`` fills a column in batches, as a Backfill or a conversion does. A
    SELECT of the whole table may be slow, so the session's one-hour timeout is lifted
    for each of those, and then restored.
    """
    deploy_large_table_with_stale_statistics(books, row_count=10)
    for operations in BATCHED_CHANGES[change]:
        books.add(*operations, atomic=not isinstance(operations[0], Backfill))
    execute("SET statement_timeout = '1h'")
    timeouts = {}

    def note_timeout(run: Any, sql: str, *arguments: Any) -> Any:
        # Skip queries that only read a range of keys, a single row or nothing.
        is_limited = re.search(r'"id" (>|<|=|IN)|ORDER BY|1 = 0|book" LIMIT 1', sql)
        if re.match(r'SELECT .* FROM "shop_book"', sql) and not is_limited:
            [(timeouts[sql],)] = query("SHOW statement_timeout")
        return run(sql, *arguments)

    with connection.execute_wrapper(note_timeout):
        roll_out()

    assert timeouts
    assert [sql for sql in timeouts if timeouts[sql] == "1h"] == []
    assert query("SHOW statement_timeout") == [("1h",)]


@only_postgresql
@pytest.mark.parametrize(
    ("new_field", "column_count"),
    [
        pytest.param(money(14, 4), 4, id="wider-is-kept"),
        pytest.param(money(8, 2), 3, id="narrower-is-dropped"),
    ],
)
def test_shadow_column_of_a_wider_decimal_outlasts_an_interruption(
    books: Books, new_field: Field, column_count: int
) -> None:
    """The table has three columns of its own, so a fourth is the shadow column."""
    books.deploy("'a', 1.5", price=money(10, 2))
    books.count_as_large()
    books.add(migrations.AlterField("Book", "price", new_field))

    with before_statement("ANALYZE", press_ctrl_c), pytest.raises(KeyboardInterrupt):
        migrate()

    assert len(query("SELECT * FROM shop_book")[0]) == column_count

    migrate()
    books.assert_same_as_django()


SELECT_INDEX_OID = """
    SELECT indexrelid FROM pg_index
    WHERE indrelid = 'shop_book'::regclass AND NOT indisprimary
"""


@only_postgresql
@pytest.mark.parametrize("options", [{"default": timezone.now}, {"auto_now": True}])
def test_index_of_a_new_timestamp_is_built_once(books: Books, options: Any) -> None:
    """A first migrate is aborted after building the index. The second one reuses it,
    even though the field's default now has a different value.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "added", DateTimeField(db_index=True, **options))
    )
    leave_prebuilt_objects()
    [index] = query(SELECT_INDEX_OID)

    migrate()

    assert query(SELECT_INDEX_OID) == [index]


@only_postgresql
def test_index_that_the_server_finishes_after_a_kill_is_kept(
    books: Books, clusters: Clusters
) -> None:
    """PostgreSQL keeps building the index after migrate is killed. A second migrate
    process waits for that build instead of starting over.
    """
    books.project.path("shop", "0001_initial").unlink()
    books.deploy()
    execute("INSERT INTO shop_book (title) SELECT n FROM generate_series(1, 30000) n")
    books.add(migrations.AddIndex("Book", Index(fields=["title"], name="by_title")))
    with other_session() as report:  # The build can't end before this transaction.
        report("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        killed = clusters.start("--pre-deploy")
        wait_until(lambda: query(SELECT_INDEX_OID))
        index = query(SELECT_INDEX_OID)
        killed.kill()
        repeated = clusters.start("--pre-deploy")
        repeated.says("is still building this index")
    assert repeated.end() == 0
    assert query(SELECT_INDEX_OID) == index


def test_check_fails_until_the_existing_rows_have_their_values(books: Books) -> None:
    """The pre-deploy stage is interrupted before it generates the existing row's token.
    --check exits with 1 until a second run has done that.
    """
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField("Book", "token", UUIDField(default=uuid.uuid4, unique=True))
    )
    start_of_backfill = "SELECT COUNT.*token"
    with (
        before_statement(start_of_backfill, press_ctrl_c),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate("--pre-deploy")

    with pytest.raises(SystemExit, match="1"):
        migrate("--pre-deploy", "--check")

    migrate("--pre-deploy")
    migrate("--pre-deploy", "--check")


@only_postgresql
def test_advice_for_an_optional_unique_field_avoids_the_lock(
    books: Books, settings: Any
) -> None:
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    field = UUIDField(default=uuid.uuid4, unique=True, null=True)
    books.add(migrations.AddField("Book", "token", field))

    with pytest.raises(CommandError, match="Add token without its default"):
        migrate("--pre-deploy")

    # As advised, add the field, backfill it and then set its default.
    books.correct(
        migrations.AddField("Book", "token", UUIDField(unique=True, null=True))
    )
    books.add(Backfill("Book", "token", uuid.uuid4), atomic=False)
    books.add(migrations.AlterField("Book", "token", field))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()
    assert len(set(column("token")) - {None}) == 3
