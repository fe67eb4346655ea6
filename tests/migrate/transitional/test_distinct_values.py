"""Rows get distinct values for a new unique field, unless NULL may be deliberate."""

import uuid

import pytest
from django.db import migrations

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.interference import before_statement, press_ctrl_c
from tests.support.planned import migrate_as_planned
from tests.support.sql import column, execute


def make_code() -> str:
    return uuid.uuid4().hex


def code(*, null: bool):
    return char(32, unique=True, default=make_code, null=null)


@pytest.fixture
def books(books: Books) -> Books:
    """Deploy a book, and write a migration that adds a required, unique ``code``."""
    books.deploy()
    books.insert(title="before")
    books.add(migrations.AddField("Book", "code", code(null=False)))
    return books


@pytest.mark.parametrize("name", ["code", "renamed"])
def test_null_stays_if_a_postponed_migration_allows_it(books: Books, name: str) -> None:
    if name != "code":
        books.add(migrations.RenameField("Book", "code", name), stage=Stage.POST_DEPLOY)
    books.add(
        migrations.AlterField("Book", name, code(null=True)), stage=Stage.POST_DEPLOY
    )
    migrate("--pre-deploy")
    [existing] = column("code")
    execute("INSERT INTO shop_book (title, code) VALUES ('new release', NULL)")

    migrate("--pre-deploy")  # A pod restarts.
    migrate_as_planned(verbosity=0)

    assert existing is not None
    assert column(name) == [existing, None]


def test_existing_rows_get_values_when_a_failed_command_is_rerun(books: Books) -> None:
    books.add(
        migrations.AlterField("Book", "code", code(null=True)), stage=Stage.POST_DEPLOY
    )
    with (
        pytest.raises(KeyboardInterrupt),
        before_statement(r"UPDATE .shop_book. SET .code", press_ctrl_c),
    ):
        migrate("--pre-deploy")
    assert column("code") == [None]

    migrate("--pre-deploy")

    assert None not in column("code")


def test_null_is_replaced_if_the_field_ends_up_required(books: Books) -> None:
    books.add(
        migrations.AlterField("Book", "code", code(null=True)),
        migrations.AlterField("Book", "code", code(null=False)),
        stage=Stage.POST_DEPLOY,
        ignore="nulls-not-filled",
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old release'), ('old release')")

    migrate_as_planned(verbosity=0)

    assert len(set(column("code")) - {None}) == 3
