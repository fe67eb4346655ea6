"""A package's upgrade renames a column or table, and gives its name to another."""

from typing import Any

import pytest
from django.db.migrations import (
    AddField,
    AlterField,
    CreateModel,
    RenameField,
    RenameModel,
)
from django.db.models import BigAutoField, IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.pasting import paste
from tests.support.sql import column
from tests.support.third_party import set_third_party

RENAME_PAGES = RenameField("Book", "pages", "sheets")
ADD_PAGES = AddField("Book", "pages", IntegerField(null=True))


def deploy_package(books: Books) -> None:
    books.deploy(
        "'Emma', 1, 2", pages=IntegerField(null=True), words=IntegerField(null=True)
    )
    set_third_party(books.monkeypatch, lambda app: app == "shop")


@pytest.mark.parametrize(
    "files",
    [
        [[RENAME_PAGES, ADD_PAGES]],
        [[RENAME_PAGES], [ADD_PAGES]],
        [[RENAME_PAGES, RenameField("Book", "words", "pages")]],
        [
            [AlterField("Book", "pages", IntegerField(null=True, db_column="sheets"))],
            [AddField("Book", "size", IntegerField(null=True, db_column="pages"))],
        ],
    ],
    ids=["one file", "two files", "second rename", "db_column"],
)
def test_reused_column_is_refused_and_deploys_with_downtime(
    books: Books, files: list[list[Any]]
) -> None:
    deploy_package(books)
    for operations in files:
        books.add(*operations)

    for output in (run("check_migrations", status=1), refusal()):
        assert find_codes(output, "error") == ["replace-field"]
        assert "different data in shop_book.pages" in output
        assert 'stop the old release and run "migrate"' in output

    books.insert(title="Old", pages=3)
    migrate()
    assert column("sheets") == [1, 3]


def test_reused_table_is_refused(books: Books) -> None:
    deploy_package(books)
    books.add(RenameModel("Book", "Edition"))
    books.add(CreateModel("Book", [("id", BigAutoField(primary_key=True))]))

    assert "different data in shop_book." in refusal()


def test_setting_accepts_a_reused_column(books: Books, settings: Any) -> None:
    deploy_package(books)
    books.add(RENAME_PAGES, ADD_PAGES)

    paste("MIGRATION_IGNORED_CHECKS", refusal(), settings)
    roll_out()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    "operations",
    [
        [RENAME_PAGES],
        [RENAME_PAGES, RenameField("Book", "sheets", "pages")],
        [
            AddField("Book", "size", IntegerField(null=True)),
            RenameField("Book", "size", "weight"),
            AddField("Book", "size", IntegerField(null=True)),
        ],
        [
            RENAME_PAGES,
            AddField("Book", "pages", IntegerField(null=True, db_column="leaves")),
        ],
    ],
    ids=["rename", "renamed back", "new field", "other column"],
)
def test_rename_that_mixes_nothing_up_still_falls_back(
    books: Books, operations: list[Any]
) -> None:
    deploy_package(books)
    books.add(*operations)

    roll_out()

    books.assert_same_as_django()
