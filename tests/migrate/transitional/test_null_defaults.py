"""``db_default=None`` on a required field is no default, since NULL is rejected."""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import IntegerField, Value

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute

pytestmark = pytest.mark.skipif(
    VENDOR == "mysql", reason="MySQL can't create such a column."
)


@pytest.mark.parametrize("null", [None, Value(None)], ids=["none", "value"])
@pytest.mark.parametrize("is_unique", [False, True])
def test_new_release_can_omit_a_removed_field(
    books: Books, null: Any, is_unique: bool
) -> None:
    books.deploy(pages=IntegerField(db_default=null, unique=is_unique))
    books.add(migrations.RemoveField("Book", "pages"))

    migrate("--pre-deploy")
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title, pages) VALUES ('old', 1)")
    execute("INSERT INTO shop_book (title) VALUES ('new')")
    execute("INSERT INTO shop_book (title, pages) VALUES ('new', 2)", "other")
    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize("is_unique", [False, True])
def test_rollback_of_a_removal_restores_the_column(
    books: Books, is_unique: bool
) -> None:
    books.deploy(pages=IntegerField(db_default=None, unique=is_unique))
    before = schema()
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--pre-deploy")

    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)

    assert schema() == before


def test_old_release_can_omit_an_added_field_that_has_a_default(books: Books) -> None:
    books.deploy()
    field = IntegerField(db_default=None, default=7)
    books.add(migrations.AddField("Book", "pages", field))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()

    assert column("pages") == [7]
    execute("DELETE FROM shop_book")
    books.assert_same_as_django()


def test_added_field_without_another_default_is_refused(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", IntegerField(db_default=None)))

    for output in (refusal(), run("check_migrations", status=1)):
        assert find_codes(output, "error") == ["nulls-not-filled"]
    assert "no issues" in run("check", "--tag", "syzygy")

    books.correct(migrations.AddField("Book", "pages", IntegerField(null=True)))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")


def test_field_of_a_new_model_needs_no_other_default(books: Books) -> None:
    books.deploy()
    books.add(migrations.CreateModel("Shelf", [("id", IntegerField(primary_key=True))]))
    books.add(migrations.AddField("Shelf", "size", IntegerField(db_default=None)))

    roll_out()

    books.assert_same_as_django()


def test_replacing_a_default_with_none_waits_for_the_old_release(books: Books) -> None:
    books.deploy(pages=IntegerField(db_default=7))
    books.add(migrations.AlterField("Book", "pages", IntegerField(db_default=None)))

    migrate("--pre-deploy")
    books.insert(title="old")
    migrate()

    assert column("pages") == [7]
    books.assert_same_as_django()


def test_replacing_none_with_a_default_comes_before_the_rollout(books: Books) -> None:
    books.deploy(pages=IntegerField(db_default=None))
    books.add(migrations.AlterField("Book", "pages", IntegerField(db_default=7)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new')")

    assert column("pages") == [7]


def test_new_field_that_becomes_required_needs_a_backfill(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    books.add(migrations.AlterField("Book", "pages", IntegerField(db_default=None)))

    assert "nulls-not-filled" in refusal()


def test_nullable_field_keeps_its_default_of_null(books: Books) -> None:
    books.deploy()
    field = IntegerField(null=True, db_default=None, default=7)
    books.add(migrations.AddField("Book", "pages", field))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")

    assert column("pages") == [None]
