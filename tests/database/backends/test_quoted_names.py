"""``db_table`` and ``db_column`` may be quoted, as Django's documentation allows."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connection, migrations
from django.db.models import IntegerField, ManyToManyField, UniqueConstraint

from syzygy.database.journal.schema import ENTRIES_TABLE
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import only_mysql, only_postgresql
from tests.support.planned import migrate_as_planned
from tests.support.relations import create, link_to
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute, query

quote = connection.ops.quote_name


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param(
            [migrations.AddField("Book", "size", IntegerField(default=7))], id="add"
        ),
        pytest.param(
            [
                migrations.AddField(
                    "Book", "size", IntegerField(default=7, db_column=quote("size"))
                )
            ],
            id="add-quoted-column",
        ),
        pytest.param([migrations.RemoveField("Book", "pages")], id="remove"),
        pytest.param([migrations.RemoveField("Book", "code")], id="remove-unique"),
        pytest.param(
            [migrations.AlterField("Book", "pages", IntegerField(null=True))],
            id="allow-null",
        ),
        pytest.param([migrations.AlterField("Book", "title", char(5))], id="narrow"),
        pytest.param(
            [migrations.AddConstraint("Book", UniqueConstraint("title", name="one"))],
            id="constrain",
        ),
        pytest.param(
            rename_by_conversion("pages", "size", IntegerField(null=True)), id="convert"
        ),
    ],
)
def test_quoted_table_is_migrated_as_by_django(
    books: Books, operations: list[Any]
) -> None:
    books.deploy(
        options={"db_table": quote("shop_book")},
        pages=IntegerField(),
        code=IntegerField(null=True, unique=True),
    )
    books.insert(title="a", pages=1, code=1)
    books.add(*operations)

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()
    assert not query(f"SELECT * FROM {ENTRIES_TABLE}")  # The journal is clean.


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param(
            [migrations.AddField("Book", "size", IntegerField(default=7))], id="add"
        ),
        pytest.param(
            [
                migrations.AddField(
                    "Book", "size", IntegerField(default=7, db_column=quote("size"))
                )
            ],
            id="add-quoted-column",
        ),
        pytest.param([migrations.RemoveField("Book", "pages")], id="remove"),
        pytest.param([migrations.RemoveField("Book", "code")], id="remove-unique"),
        pytest.param(
            [migrations.AlterField("Book", "pages", IntegerField(null=True))],
            id="allow-null",
        ),
        pytest.param([migrations.AlterField("Book", "title", char(5))], id="narrow"),
        pytest.param(
            [migrations.AddConstraint("Book", UniqueConstraint("title", name="one"))],
            id="constrain",
        ),
        pytest.param(
            rename_by_conversion("pages", "size", IntegerField(null=True)), id="convert"
        ),
    ],
)
def test_quoted_table_is_rolled_back(books: Books, operations: list[Any]) -> None:
    """After a full deployment, both stages of a rollback restore the original schema.

    The old release inserts a row between those stages.
    """
    books.deploy(
        options={"db_table": quote("shop_book")},
        pages=IntegerField(),
        code=IntegerField(null=True, unique=True),
    )
    books.insert(title="a", pages=1, code=1)
    before = schema()
    books.add(*operations)

    migrate("--pre-deploy")
    migrate()
    migrate("--pre-deploy", "shop", "0001")
    execute("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    migrate("shop", "0001")

    assert schema() == before
    assert column("title") == ["a", "old"]


def test_column_that_is_really_missing_is_still_noticed(books: Books) -> None:
    """Pre-deploy gives "size" a temporary default. The column is then dropped."""
    books.deploy(
        options={"db_table": quote("shop_book")},
        pages=IntegerField(),
        code=IntegerField(null=True, unique=True),
    )
    books.insert(title="a", pages=1, code=1)
    books.add(migrations.AddField("Book", "size", IntegerField(default=7)))

    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book DROP COLUMN size")
    with refused_with("journal-mismatch"):
        migrate()


def test_view_of_a_quoted_table_blocks_the_drop(books: Books) -> None:
    books.deploy(
        options={"db_table": quote("shop_book")},
        pages=IntegerField(),
        code=IntegerField(null=True, unique=True),
    )
    books.insert(title="a", pages=1, code=1)
    execute("CREATE VIEW thick AS SELECT pages FROM shop_book")
    books.add(migrations.RemoveField("Book", "pages"))

    with pytest.raises(CommandError, match="thick"):
        migrate()
    assert query("SELECT * FROM thick") == [(1,)]

    execute("DROP VIEW thick")


@only_mysql
def test_temporary_change_keeps_attributes_that_were_set_by_hand(books: Books) -> None:
    """Pre-deploy makes the removed column nullable, without losing the rest."""
    books.deploy(options={"db_table": quote("shop_book")}, code=char(unique=True))
    definition = "varchar(10) COLLATE utf8mb4_bin NOT NULL COMMENT 'by hand'"
    execute(f"ALTER TABLE shop_book MODIFY code {definition}")
    books.add(migrations.RemoveField("Book", "code"))

    migrate("--pre-deploy")
    [line] = [line for line in schema() if line.startswith("shop_book `code`")]
    assert "NOT NULL" not in line
    assert "utf8mb4_bin" in line
    assert "by hand" in line


# Django's introspection can't find the constraints of a table with these names. On
# MySQL, Django can't create a foreign key in a quoted table at all.
each_quoted_note_table = pytest.mark.parametrize(
    "table",
    [
        pytest.param('"Note"', id="mixed case"),
        pytest.param('"sales"."note"', id="schema"),
        pytest.param('sales"."note', id="inner quotes"),
    ],
)


def deploy_note_about_a_book(books: Books, table: str) -> None:
    books.add(migrations.RunSQL("CREATE SCHEMA sales"))
    books.add(create("Author"))
    books.deploy()
    books.add(
        create(
            "Note", {"db_table": table}, book=link_to("Book"), author=link_to("Author")
        )
    )
    migrate()
    execute("INSERT INTO shop_book (id, title) VALUES (1, 'Emma')")
    execute("INSERT INTO shop_author (id) VALUES (1)")
    execute(f"INSERT INTO {quote(table)} (book_id, author_id) VALUES (1, 1)")


@only_postgresql
@each_quoted_note_table
@pytest.mark.parametrize(
    "removal",
    [migrations.RemoveField("Note", "book"), migrations.DeleteModel("Note")],
    ids=["field", "model"],
)
def test_removed_key_of_a_quoted_table_allows_deletions(
    books: Books, table: str, removal: Any
) -> None:
    deploy_note_about_a_book(books, table)
    books.add(removal)

    migrate_as_planned("--pre-deploy")
    execute("DELETE FROM shop_book")
    migrate("--pre-deploy", "--check")
    migrate()

    assert not query(f"SELECT * FROM {ENTRIES_TABLE}")  # The journal is clean.


@only_postgresql
@each_quoted_note_table
def test_other_key_of_a_quoted_table_keeps_its_constraint(
    books: Books, table: str
) -> None:
    deploy_note_about_a_book(books, table)
    books.add(migrations.RemoveField("Note", "book"))

    migrate("--pre-deploy")

    with pytest.raises(IntegrityError):
        execute("DELETE FROM shop_author")


@only_postgresql
@each_quoted_note_table
def test_rollback_restores_the_key_of_a_quoted_table(books: Books, table: str) -> None:
    deploy_note_about_a_book(books, table)
    books.add(migrations.RemoveField("Note", "book"))
    migrate("--pre-deploy")

    migrate("--rollback-to", old_release())

    assert not query(f"SELECT * FROM {ENTRIES_TABLE}")
    with pytest.raises(IntegrityError):
        execute("DELETE FROM shop_book")


@only_postgresql
def test_removed_join_table_with_a_quoted_name_allows_deletions(books: Books) -> None:
    books.add(create("Tag"))
    books.deploy(tags=ManyToManyField("shop.Tag", db_table=quote("shop_link")))
    execute("INSERT INTO shop_book (id, title) VALUES (1, 'Emma')")
    execute("INSERT INTO shop_tag (id) VALUES (1)")
    execute("INSERT INTO shop_link (book_id, tag_id) VALUES (1, 1)")
    books.add(migrations.RemoveField("Book", "tags"))

    migrate("--pre-deploy")
    execute("DELETE FROM shop_book")
    execute("DELETE FROM shop_tag")
    migrate()

    books.assert_same_as_django()
