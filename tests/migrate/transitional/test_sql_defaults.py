"""A removed field's column keeps a default that it got from SQL."""

from typing import Any

import pytest
from django.db import connection, migrations, models

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.rollbacks import old_release
from tests.support.sql import column, execute

REMOVE_PAGES = migrations.RemoveField("Book", "pages")
REMOVE_PAGES_FROM_STATE = migrations.SeparateDatabaseAndState([], [REMOVE_PAGES])


def deploy_pages_defaulting_to_7(books: Books, field: Any, **others: Any) -> None:
    """Deploy ``Book.pages`` as ``field``, with a default that Django doesn't know."""
    books.deploy(**others)
    sql = "ALTER TABLE shop_book ADD COLUMN pages bigint NOT NULL DEFAULT 7"
    addition = migrations.AddField("Book", "pages", field)
    books.add(migrations.RunSQL(sql, "", [addition]), stage=Stage.PRE_DEPLOY)
    migrate()


def test_column_removed_from_the_state_keeps_its_default(books: Books) -> None:
    deploy_pages_defaulting_to_7(books, models.BigIntegerField())
    books.add(REMOVE_PAGES_FROM_STATE)

    assert "temporary default" not in migrate("--pre-deploy", "--plan")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 1)")
    execute("INSERT INTO shop_book (title) VALUES ('New')")
    migrate()
    execute("INSERT INTO shop_book (title) VALUES ('Later')")

    assert column("pages") == [1, 7, 7]


@pytest.mark.parametrize("removal", [REMOVE_PAGES, REMOVE_PAGES_FROM_STATE])
def test_default_survives_a_rollback(books: Books, removal: Any) -> None:
    deploy_pages_defaulting_to_7(books, models.BigIntegerField())
    books.add(removal)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('New')")
    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)
    execute("INSERT INTO shop_book (title) VALUES ('Later')")

    assert column("pages") == [7, 7]


def test_foreign_key_keeps_its_default(books: Books) -> None:
    """Without a default, the column would be made nullable."""
    key: Any = models.ForeignKey("shop.Book", models.CASCADE, db_column="pages")
    deploy_pages_defaulting_to_7(books, key)
    books.add(REMOVE_PAGES)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (id, title) VALUES (7, 'New')")
    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)
    execute("INSERT INTO shop_book (id, title) VALUES (8, 'Later')")

    assert column("pages") == [7, 7]


def test_default_survives_temporary_changes_to_other_columns(books: Books) -> None:
    """On SQLite, each of those changes copies the table."""
    deploy_pages_defaulting_to_7(
        books,
        models.BigIntegerField(),
        size=models.IntegerField(),
        weight=models.IntegerField(),
    )
    books.add(
        migrations.RemoveField("Book", "size"),
        REMOVE_PAGES,
        migrations.RemoveField("Book", "weight"),
    )

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('New')")
    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)
    execute("INSERT INTO shop_book (title, size, weight) VALUES ('Later', 1, 1)")

    assert column("pages") == [7, 7]
    assert column("size") == [0, 1]


def test_column_gets_a_temporary_default_if_django_drops_its_own(books: Books) -> None:
    """On SQLite, Django copies the table to add the field, and loses the default."""
    deploy_pages_defaulting_to_7(books, models.BigIntegerField())
    books.add(migrations.AddField("Book", "year", models.IntegerField(default=1)))
    books.add(REMOVE_PAGES)
    is_lost = connection.vendor == "sqlite"

    plan = migrate("--pre-deploy", "--plan")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, year) VALUES ('New', 2)")

    assert ("temporary default to shop_book.pages" in plan) == is_lost
    assert column("pages") == [0 if is_lost else 7]


def test_converted_column_still_defaults_to_null(books: Books) -> None:
    """The sync trigger would otherwise take 7 for a value from the old release."""
    deploy_pages_defaulting_to_7(books, models.BigIntegerField())
    books.add(
        migrations.AddField("Book", "total", models.IntegerField(null=True)),
        ConvertFields(
            "Book", {"total": models.F("pages")}, {"pages": models.F("total")}
        ),
        REMOVE_PAGES,
    )

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 1)")
    execute("INSERT INTO shop_book (title, total) VALUES ('New', 2)")
    assert column("pages") == [1, 2]
    migrate()

    assert column("total") == [1, 2]
