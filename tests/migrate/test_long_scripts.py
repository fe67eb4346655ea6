"""A long ``RunSQL`` script doesn't cost a query for each of its statements."""

from django.db import connection, migrations
from django.test.utils import CaptureQueriesContext

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.marks import only_postgresql
from tests.support.sql import column


@only_postgresql
def test_catalog_is_not_queried_for_each_statement(books: Books) -> None:
    books.deploy()
    books.count_as_large()
    counts = []
    for size in 2, 2, 50:
        script = "INSERT INTO shop_book (title) VALUES ('a');" * size
        books.add(migrations.RunSQL(script, ""))
        with CaptureQueriesContext(connection) as queries:
            migrate("--pre-deploy")
        counts.append(len(queries))
        migrate()

    # The first deployment also creates the journal.
    assert counts[1] == counts[2]
    assert len(column("title")) == 54
