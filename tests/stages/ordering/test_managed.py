"""A change of ``managed`` stays in order with the model's other operations.

Django skips operations on an unmanaged model. In these tests, a migration is postponed
because it also deletes Shelf.
"""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import BigAutoField, IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.fields import char
from tests.support.rollbacks import without
from tests.support.sql import applied, column
from tests.support.third_party import set_third_party


def deploy_book_and_shelf(books: Books, *, managed: bool) -> None:
    """Apply 0001 and 0002. Either way, Book has a table with one row."""
    books.deploy(code=char(null=True))
    books.insert(title="Emma", code="e")
    books.add(
        migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]),
        migrations.AlterModelOptions("Book", {"managed": managed}),
    )
    migrate()


def test_new_field_does_not_run_before_its_model_is_managed(books: Books) -> None:
    deploy_book_and_shelf(books, managed=False)
    books.add(migrations.AlterModelOptions("Book", {}), migrations.DeleteModel("Shelf"))
    books.add(migrations.AddField("Book", "pages", IntegerField(default=1)), name="add")

    run("check", "--tag=syzygy")
    assert "Deploy shop.0003_step in an earlier release" in refusal()

    with without(books, "shop.0004_add"):
        roll_out()
    roll_out()

    assert column("pages") == [1]
    books.assert_same_as_django()


def test_model_is_known_to_be_unmanaged_under_its_new_name(books: Books) -> None:
    deploy_book_and_shelf(books, managed=False)
    books.add(
        migrations.AlterModelTable("Book", "shop_book"),
        migrations.RenameModel("Book", "Work"),
    )
    migrate()
    books.add(migrations.AlterModelOptions("Work", {}), migrations.DeleteModel("Shelf"))
    books.add(migrations.AddField("Work", "pages", IntegerField(default=1)))

    assert "It depends on shop.0004_step" in refusal()


def test_column_stays_if_its_field_is_removed_after_the_model_is_unmanaged(
    books: Books,
) -> None:
    deploy_book_and_shelf(books, managed=True)
    books.add(
        migrations.AlterModelOptions("Book", {"managed": False}),
        migrations.DeleteModel("Shelf"),
    )
    books.add(migrations.RemoveField("Book", "code"))

    roll_out()

    assert column("code") == ["e"]
    books.assert_same_as_django()


def test_column_stays_if_a_package_removes_its_field_in_a_file_that_is_split(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_third_party(monkeypatch, lambda label: True)
    deploy_book_and_shelf(books, managed=True)
    books.add(
        migrations.AddField("Shelf", "size", IntegerField(null=True)),
        migrations.RemoveField("Book", "title"),
        migrations.AlterModelOptions("Book", {"managed": False}),
        migrations.RemoveField("Book", "code"),
    )

    roll_out()

    assert column("code") == ["e"]
    books.assert_same_as_django()


def test_column_stays_if_its_field_is_removed_before_the_model_is_managed(
    books: Books,
) -> None:
    deploy_book_and_shelf(books, managed=False)
    books.add(migrations.RemoveField("Book", "code"), migrations.DeleteModel("Shelf"))
    books.add(migrations.AlterModelOptions("Book", {}))

    roll_out()

    assert column("code") == ["e"]
    books.assert_same_as_django()


@pytest.mark.parametrize("options", [{"ordering": ["title"]}, {}])
def test_new_field_runs_ahead_of_other_options(
    books: Books, options: dict[str, Any]
) -> None:
    deploy_book_and_shelf(books, managed=True)
    books.add(
        migrations.AlterModelOptions("Book", options), migrations.DeleteModel("Shelf")
    )
    books.add(migrations.AddField("Book", "pages", IntegerField(default=1)))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0004"]
    assert column("pages") == [1]


def test_model_that_stays_unmanaged_does_not_hold_up_a_new_field(books: Books) -> None:
    deploy_book_and_shelf(books, managed=True)
    books.add(migrations.AlterModelOptions("Shelf", {"managed": False}))
    migrate()
    books.add(
        migrations.AlterModelOptions("Shelf", {"managed": False, "ordering": ["id"]}),
        migrations.RemoveField("Book", "code"),
    )
    books.add(
        migrations.AddField("Book", "pages", IntegerField(default=1)),
        migrations.AlterModelTable("Shelf", "shelves"),
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003", "0005"]
    assert column("pages") == [1]

    migrate()

    books.assert_same_as_django()


def test_new_field_runs_ahead_of_another_model_becoming_managed(books: Books) -> None:
    deploy_book_and_shelf(books, managed=True)
    books.add(migrations.AlterModelOptions("Shelf", {"managed": False}))
    migrate()
    books.add(
        migrations.AlterModelOptions("Shelf", {}),
        migrations.RemoveField("Book", "code"),
    )
    books.add(migrations.AddField("Book", "pages", IntegerField(default=1)))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003", "0005"]
    assert column("pages") == [1]
