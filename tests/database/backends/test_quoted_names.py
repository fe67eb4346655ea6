"""``db_table`` and ``db_column`` may be quoted, as Django's documentation allows."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.models import IntegerField, UniqueConstraint

from syzygy.database.journal.tables import ENTRIES_TABLE
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import only_mysql
from tests.support.schema import schema
from tests.support.sql import column, execute, query

quote = connection.ops.quote_name
CHANGES: dict[str, list[Any]] = {
    "add": [migrations.AddField("Book", "size", IntegerField(default=7))],
    "add-quoted-column": [
        migrations.AddField(
            "Book", "size", IntegerField(default=7, db_column=quote("size"))
        )
    ],
    "remove": [migrations.RemoveField("Book", "pages")],
    "remove-unique": [migrations.RemoveField("Book", "code")],
    "allow-null": [migrations.AlterField("Book", "pages", IntegerField(null=True))],
    "narrow": [migrations.AlterField("Book", "title", char(5))],
    "constrain": [
        migrations.AddConstraint("Book", UniqueConstraint("title", name="one"))
    ],
    "convert": rename_by_conversion("pages", "size", IntegerField(null=True)),
}


def deploy_quoted(books: Books) -> None:
    books.deploy(
        options={"db_table": quote("shop_book")},
        pages=IntegerField(),
        code=IntegerField(null=True, unique=True),
    )
    books.insert(title="a", pages=1, code=1)


@pytest.mark.parametrize("change", CHANGES)
def test_quoted_table_is_migrated_as_by_django(books: Books, change: str) -> None:
    deploy_quoted(books)
    books.add(*CHANGES[change])
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()
    assert not query(f"SELECT * FROM {ENTRIES_TABLE}")


@pytest.mark.parametrize("change", CHANGES)
def test_quoted_table_is_rolled_back(books: Books, change: str) -> None:
    deploy_quoted(books)
    before = schema()
    books.add(*CHANGES[change])
    migrate("--pre-deploy")
    migrate()
    migrate("--pre-deploy", "shop", "0001")
    execute("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    migrate("shop", "0001")
    assert schema() == before
    assert column("title") == ["a", "old"]


def test_column_that_is_really_missing_is_still_noticed(books: Books) -> None:
    deploy_quoted(books)
    books.add(*CHANGES["add"])
    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book DROP COLUMN size")
    with refused_with("journal-mismatch"):
        migrate()


def test_view_of_a_quoted_table_blocks_the_drop(books: Books) -> None:
    deploy_quoted(books)
    execute("CREATE VIEW thick AS SELECT pages FROM shop_book")
    books.add(*CHANGES["remove"])
    with pytest.raises(CommandError, match="thick"):
        migrate()
    assert query("SELECT * FROM thick") == [(1,)]
    execute("DROP VIEW thick")


@only_mysql
def test_temporary_change_keeps_attributes_that_were_set_by_hand(books: Books) -> None:
    books.deploy(options={"db_table": quote("shop_book")}, code=char(unique=True))
    definition = "varchar(10) COLLATE utf8mb4_bin NOT NULL COMMENT 'by hand'"
    execute(f"ALTER TABLE shop_book MODIFY code {definition}")
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    [line] = [line for line in schema() if line.startswith("shop_book `code`")]
    assert "NOT NULL" not in line
    assert "utf8mb4_bin" in line
    assert "by hand" in line
