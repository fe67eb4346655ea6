"""A large deployment doesn't cost a query or a step for each of its parts."""

from django.db import connection, migrations
from django.db.models import IntegerField
from django.test.utils import CaptureQueriesContext

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.marks import only_postgresql
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute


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


@only_postgresql
def test_many_removed_fields_get_their_defaults_in_groups(books: Books) -> None:
    fields = {f"f{number}": IntegerField(default=number) for number in range(23)}
    books.deploy(**fields)
    books.add(*(migrations.RemoveField("Book", name) for name in fields))

    output = migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('From the new release')")

    assert output.count("  Adding a temporary default") == 1 + 3
    assert [column(name) for name in fields] == [[number] for number in range(23)]
    migrate("--rollback-to", old_release())
    assert schema() == schema("other")
