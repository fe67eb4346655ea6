"""Work on a large table is linear, outlasts the role's timeout, and resumes."""

import re
import uuid
from itertools import pairwise
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.models import (
    BigIntegerField,
    DateTimeField,
    F,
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

INDEXED = IntegerField(null=True, db_index=True)
ADD = migrations.AddField("Book", "place", INDEXED)
ADD_TOKEN = migrations.AddField(
    "Book", "token", UUIDField(default=uuid.uuid4, unique=True)
)
COUNT_READS = """
    SELECT seq_tup_read + (
        SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relid = tables.relid
    )
    FROM pg_stat_user_tables tables WHERE relname = 'shop_book'
"""


def get_key(book: Any) -> int:
    return int(book.pk)


# The files of each kind of work in batches.
WORK: dict[str, list[list[Any]]] = {
    "expression": [[ADD], [Backfill("Book", "place", F("id"))]],
    "function": [[ADD], [Backfill("Book", "place", from_row=get_key)]],
    "where": [[Backfill("Book", "n", 1, where=Q(n=None) | Q(n=0))]],
    "uuid": [[ADD_TOKEN]],
    "bigint": [[migrations.AlterField("Book", "pages", BigIntegerField())]],
    "conversion": [rename_by_conversion("pages", "place", INDEXED)],
    "not-null": [
        [migrations.AlterField("Book", "n", IntegerField(default=1, db_index=True))]
    ],
}


def prepare(books: Books, name: str, row_count: int) -> None:
    """Fill a table whose statistics know no NULL in "n", and write the files."""
    books.deploy(pages=IntegerField(), n=INDEXED)
    books.count_as_large()
    execute(
        "ALTER TABLE shop_book SET (autovacuum_enabled = false); "
        "INSERT INTO shop_book (title, pages, n) "
        f"SELECT '', n, n FROM generate_series(1, {row_count}) n; "
        "ANALYZE shop_book; UPDATE shop_book SET n = NULL"
    )
    for operations in WORK[name]:
        books.add(*operations, atomic=not isinstance(operations[0], Backfill))


reads: list[int] = []


def count_reads(connection: Any) -> float:
    """Note the rows and index entries read so far. Stop at the eighth batch."""
    execute("SELECT pg_stat_force_next_flush()")
    reads.append(query(COUNT_READS)[0][0])
    if len(reads) == 8:
        raise KeyboardInterrupt
    return 0


@only_postgresql
@pytest.mark.parametrize("name", WORK)
def test_batch_reads_only_its_range_of_keys(
    books: Books, settings: Any, name: str
) -> None:
    prepare(books, name, 40_000)
    settings.MIGRATION_BACKFILL_PAUSE = f"{__name__}.count_reads"
    reads.clear()
    with pytest.raises(KeyboardInterrupt):
        roll_out()
    # A batch has at most 210 rows, and several queries. The first batches of a
    # conversion are those of its two trials, which lock no row and are larger.
    assert max(later - earlier for earlier, later in pairwise(reads[4:])) < 5000


@only_postgresql
@pytest.mark.parametrize("name", WORK)
def test_query_of_all_rows_has_no_statement_timeout(books: Books, name: str) -> None:
    prepare(books, name, 10)
    execute("SET statement_timeout = '1h'")
    timeouts = {}

    def note_timeout(run: Any, sql: str, *arguments: Any) -> Any:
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
    ("digits", "places", "is_kept"), [(14, 4, True), (8, 2, False)]
)
def test_shadow_column_of_a_wider_decimal_outlasts_an_interruption(
    books: Books, digits: int, places: int, is_kept: bool
) -> None:
    books.deploy("'a', 1.5", price=money(10, 2))
    books.count_as_large()
    books.add(migrations.AlterField("Book", "price", money(digits, places)))
    with before_statement("ANALYZE", press_ctrl_c), pytest.raises(KeyboardInterrupt):
        migrate()
    assert len(query("SELECT * FROM shop_book")[0]) == (4 if is_kept else 3)
    migrate()
    books.assert_same_as_django()


FIND_INDEX = """
    SELECT indexrelid FROM pg_index
    WHERE indrelid = 'shop_book'::regclass AND NOT indisprimary
"""


@only_postgresql
@pytest.mark.parametrize("options", [{"default": timezone.now}, {"auto_now": True}])
def test_index_of_a_new_timestamp_is_built_once(books: Books, options: Any) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "added", DateTimeField(db_index=True, **options))
    )
    leave_prebuilt_objects()
    [index] = query(FIND_INDEX)
    migrate()
    assert query(FIND_INDEX) == [index]


@only_postgresql
def test_index_that_the_server_finishes_after_a_kill_is_kept(
    books: Books, clusters: Clusters
) -> None:
    books.project.path("shop", "0001_initial").unlink()
    books.deploy()
    execute("INSERT INTO shop_book (title) SELECT n FROM generate_series(1, 30000) n")
    books.add(migrations.AddIndex("Book", Index(fields=["title"], name="by_title")))
    with other_session() as report:  # The build can't end before this transaction.
        report("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        killed = clusters.start("--pre-deploy")
        wait_until(lambda: query(FIND_INDEX))
        index = query(FIND_INDEX)
        killed.kill()
        repeated = clusters.start("--pre-deploy")
        repeated.says("is still building this index")
    assert repeated.end() == 0
    assert query(FIND_INDEX) == index


def test_check_fails_until_the_existing_rows_have_their_values(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(ADD_TOKEN)
    count = "SELECT COUNT.*token"
    with before_statement(count, press_ctrl_c), pytest.raises(KeyboardInterrupt):
        migrate("--pre-deploy")
    with pytest.raises(SystemExit):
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
    books.correct(
        migrations.AddField("Book", "token", UUIDField(unique=True, null=True))
    )
    books.add(Backfill("Book", "token", uuid.uuid4), atomic=False)
    books.add(migrations.AlterField("Book", "token", field))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()
    assert len(set(column("token")) - {None}) == 3
