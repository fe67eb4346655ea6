"""``migrate`` only examines the tables and the database that a migration may touch."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.core.checks import run_checks
from django.core.management import CommandError
from django.db import connection, connections, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.test.utils import CaptureQueriesContext

from syzygy import Stage
from syzygy.database.journal.records import Entry, EntryKey, EntryKind, EntryStatus
from syzygy.database.journal.tables import Journal
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.large_tables import (
    has_change_of_large_table,
    may_touch_large_table,
)
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.interference import client
from tests.support.marks import only_postgresql, only_servers
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, query

PRIMARY_KEY = "id", models.BigAutoField(primary_key=True)


def python_of_unknown_duration(apps: Any, schema_editor: Any) -> None:
    """Do nothing, though Syzygy can't know how long that takes."""


def deploy_no_books_and_one_review(books: Books) -> None:
    """Apply 0001, which creates ``Book``, and 0002, which creates ``Review``.

    A book has a nullable integer "n", and a review has a nullable key to a book.
    """
    books.deploy(n=models.IntegerField(null=True))
    book = "book", models.ForeignKey("shop.Book", models.CASCADE, null=True)
    books.add(migrations.CreateModel("Review", [PRIMARY_KEY, book]))
    migrate()
    execute("INSERT INTO shop_review (id) VALUES (1)")


@only_postgresql
def test_locked_table_that_only_refers_to_the_changed_one_delays_nothing(
    books: Books,
) -> None:
    """No command waits for shop_review, which has a foreign key to shop_book."""
    deploy_no_books_and_one_review(books)
    books.add(
        migrations.AddField("Book", "stock", models.IntegerField(default=1)),
        migrations.AlterModelOptions("Review", {"ordering": ["id"]}),
    )
    books.add(
        migrations.RunPython(python_of_unknown_duration, python_of_unknown_duration),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(
        migrations.RunSQL("UPDATE shop_book SET title = 'a'", ""),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(migrations.RemoveField("Book", "n"))

    with client("BEGIN", "LOCK TABLE shop_review"):
        # Fail instead of waiting forever.
        execute("SET statement_timeout = '20s'")
        for arguments in (["--pre-deploy"], ["--status"], []):
            migrate(*arguments)
        for stage in (["--pre-deploy"], []):
            migrate(*stage, "--rollback-to", old_release())
        execute("RESET statement_timeout")

    assert applied() == ["0001", "0002"]


@only_servers
def test_unrelated_table_is_not_measured(books: Books) -> None:
    """Every query for the size of a table is about shop_book."""
    deploy_no_books_and_one_review(books)
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", models.IntegerField(default=1)))

    with CaptureQueriesContext(connection) as queries:
        migrate("--pre-deploy")
        migrate()
    for captured in queries:
        sql = captured["sql"]
        if "pg_relation_size" in sql or "data_length" in sql:
            assert "shop_book" in sql


CHANGES_THAT_LOCK_REVIEWS: dict[str, list[Any]] = {
    "type of a key": [
        migrations.AlterField(
            "Book", "id", models.CharField(max_length=30, primary_key=True)
        ),
    ],
    "renamed model": [migrations.RenameModel("Book", "Volume")],
    "target of a key": [
        migrations.AddField(
            "Book",
            "best",
            models.ForeignKey(
                "shop.Review", models.CASCADE, null=True, related_name="+"
            ),
        ),
    ],
    "SQL": [migrations.RunSQL("CREATE INDEX by_book ON SHOP_REVIEW (book_id, id)", "")],
    "target of a key in SQL": [
        migrations.RunSQL(
            "ALTER TABLE shop_book ADD best bigint REFERENCES shop_review", ""
        )
    ],
    "SQL in a block": [
        migrations.RunSQL(
            "DO $$BEGIN CREATE INDEX ON shop_review (book_id, id); END$$", ""
        )
    ],
}


@only_postgresql
@pytest.mark.parametrize("case", CHANGES_THAT_LOCK_REVIEWS)
def test_long_lock_on_a_table_that_is_reached_is_refused(
    books: Books, settings: Any, case: str
) -> None:
    """Each change locks shop_review without being an operation on that model.

    Book is empty and Review has one row, so only shop_review is above the limit. The
    cases include changing the type of Book.id, adding a foreign key to Review, and
    indexing it in SQL. The RunPython would hold the lock for an unknown time.
    """
    deploy_no_books_and_one_review(books)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(migrations.CreateModel("Shelf", [PRIMARY_KEY]))
    books.add(
        *CHANGES_THAT_LOCK_REVIEWS[case],
        migrations.RunPython(python_of_unknown_duration, python_of_unknown_duration),
        stage=Stage.PRE_DEPLOY,
    )

    with pytest.raises(CommandError, match="shop_review is locked"):
        migrate()

    assert applied() == ["0001", "0002"]


@only_postgresql
def test_long_lock_through_a_renamed_target_of_a_key_is_refused(
    books: Books, settings: Any
) -> None:
    """Review.other refers to Book.n, so changing the type of n rewrites shop_review.

    The rename before it must not hide that. Only shop_review has a row, and 0001 to
    0003 are the setup, so the last migration isn't applied.
    """
    deploy_no_books_and_one_review(books)
    key = models.ForeignKey(
        "shop.Book", models.CASCADE, to_field="n", null=True, related_name="+"
    )
    unique = models.IntegerField(null=True, unique=True)
    books.add(
        migrations.AlterField("Book", "n", unique),
        migrations.AddField("Review", "other", key),
    )
    migrate()
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(
        migrations.RenameField("Book", "n", "code"),
        migrations.AlterField(
            "Book", "code", models.BigIntegerField(null=True, unique=True)
        ),
        stage=Stage.PRE_DEPLOY,
    )

    with pytest.raises(CommandError, match="shop_review"):
        migrate()

    assert applied() == ["0001", "0002", "0003"]


@only_postgresql
def test_long_lock_on_a_table_that_the_command_has_filled_is_refused(
    books: Books, settings: Any
) -> None:
    """shop_book starts empty, but 0003 inserts a row, so 0004's index is refused."""
    deploy_no_books_and_one_review(books)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('a')", ""))
    books.add(migrations.RunSQL("CREATE INDEX by_n ON shop_book (n)", ""))

    with pytest.raises(CommandError, match="shop_book is locked"):
        migrate()

    assert applied() == ["0001", "0002", "0003"]


KEY_TO_REVIEW = models.ForeignKey("shop.Review", models.CASCADE)
ADD_BEST_KEY_TO_REVIEW = migrations.AddField("Book", "best", KEY_TO_REVIEW)
# In each case, the last operation touches shop_review.
CHANGES_THAT_TOUCH_REVIEWS_INDIRECTLY: dict[str, list[Any]] = {
    "reverse SQL": [migrations.RunSQL("", "CREATE INDEX i ON shop_review (id)")],
    "table of a new model": [
        migrations.CreateModel("Note", [PRIMARY_KEY], {"db_table": "shop_review"})
    ],
    "key of a new model": [
        migrations.CreateModel("Note", [PRIMARY_KEY, ("book", KEY_TO_REVIEW)])
    ],
    "new name": [migrations.AlterModelTable("Book", "shop_review")],
    "managed again": [
        migrations.AlterModelOptions("Review", {"managed": False}),
        migrations.AlterModelOptions("Review", {}),
    ],
    "removed key": [ADD_BEST_KEY_TO_REVIEW, migrations.RemoveField("Book", "best")],
    "key of a deleted model": [ADD_BEST_KEY_TO_REVIEW, migrations.DeleteModel("Book")],
    "join table": [
        migrations.AddField(
            "Book",
            "related",
            models.ManyToManyField("shop.Book", db_table="shop_review"),
        )
    ],
}


@pytest.fixture
def database_with_large_reviews(books: Books) -> Database:
    """Return a database in which only ``shop_review`` counts as large."""
    deploy_no_books_and_one_review(books)
    database = Database(Journal(connection))
    books.monkeypatch.setattr(
        database.backend.catalog, "is_large", lambda table: table == "shop_review"
    )
    return database


@only_servers
def test_table_that_is_reached_indirectly_is_measured(
    database_with_large_reviews: Database,
) -> None:
    """Only shop_review is large, and each case's last operation reaches it indirectly.

    For example, it names the table in reverse SQL or db_table, or removes a foreign key
    to it. The earlier operations only set up the state.
    """
    for case, (*earlier, last) in CHANGES_THAT_TOUCH_REVIEWS_INDIRECTLY.items():
        state = MigrationLoader(None).project_state()
        for operation in earlier:
            operation.state_forwards("shop", state)
        migration = migrations.Migration("0003_step", "shop")
        migration.operations = [last]
        assert may_touch_large_table(database_with_large_reviews, [migration], state), (
            case
        )


@only_servers
def test_table_that_a_temporary_change_reaches_is_measured(
    database_with_large_reviews: Database,
) -> None:
    """Only shop_review is large, and each journal entry on its own may involve it.

    The entries are for the table itself, Book's key to it, the column that it refers
    to, and an unfinished statement that names no table.
    """
    state = MigrationLoader(None).project_state()
    ADD_BEST_KEY_TO_REVIEW.state_forwards("shop", state)
    journal = database_with_large_reviews.journal
    for kind, table, name, definition in [
        (EntryKind.DROPPED_NOT_NULL, "shop_review", "id", {}),
        (EntryKind.DROPPED_FOREIGN_KEY, "shop_book", "best_id", {}),
        (EntryKind.WIDENED_COLUMN, "shop_book", "id", {"type": "BigIntegerField"}),
        (EntryKind.UNFINISHED_STATEMENT, "", "apply shop.0003_step", {}),
    ]:
        key = EntryKey(kind, table, name)
        entry = Entry(key, ("shop", "0003_step"), definition, EntryStatus.DONE)
        entry = journal.add_entry(entry)
        assert has_change_of_large_table(database_with_large_reviews, state), kind
        journal.delete_entry(entry)


@only_servers
def test_table_that_the_plan_renames_keeps_its_size(
    books: Books, settings: Any
) -> None:
    """The plan will have renamed shop_review, whose one row exceeds the limit of 0."""
    deploy_no_books_and_one_review(books)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    database = Database(Journal(connection))
    database.forecast.renamed_tables["reviews"] = "shop_review"

    assert database.exceeds_lock_limit("reviews")


# Other aliases.


@pytest.fixture
def reports_alias() -> Iterator[dict[str, Any]]:
    """Configure a "reports" alias for the "other" database, without loading it."""
    connections.settings["reports"] = dict(connections.settings["other"])
    yield connections.settings["reports"]
    for loaded in connections.all(initialized_only=True):
        if loaded.alias == "reports":
            loaded.close()
            del connections["reports"]
    del connections.settings["reports"]


def test_other_alias_is_not_loaded(books: Books, reports_alias: dict[str, Any]) -> None:
    """The fixture adds a "reports" alias, and no command creates its connection."""
    books.deploy()
    execute("INSERT INTO shop_book (title) VALUES ('a')")
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", models.IntegerField(default=1)))

    for arguments in (["--plan"], ["--pre-deploy"], ["--status"], []):
        migrate(*arguments)
    assert run_checks(tags=["syzygy"], databases=["default"]) == []

    loaded = [each.alias for each in connections.all(initialized_only=True)]
    assert "reports" not in loaded
    assert column("stock") == [1]


def insert_book_through_reports_alias() -> int:
    execute("INSERT INTO shop_book (title) VALUES ('report')", "reports")
    return 1


def test_plan_refuses_writes_on_an_alias_that_code_loads(
    books: Books, reports_alias: dict[str, Any]
) -> None:
    """The callable default inserts a row into "other", through the "reports" alias."""
    books.deploy()
    books.add(
        migrations.AddField(
            "Book",
            "stock",
            models.IntegerField(default=insert_book_through_reports_alias),
        )
    )
    assert "would run INSERT" in migrate("--pre-deploy", "--plan")
    assert query("SELECT * FROM shop_book", "other") == []

    insert_book_through_reports_alias()  # Writes work again afterward.
