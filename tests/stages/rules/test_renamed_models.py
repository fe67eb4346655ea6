"""Renaming a model in the deployment that removes a many-to-many field.

Django renames a column in each of the model's join tables, even with ``db_table``.
"""

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.models import BigAutoField, Field, ManyToManyField

from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.fields import char, refer
from tests.support.rollbacks import without
from tests.support.sql import applied, execute, query

pytestmark = pytest.mark.slow

ID = "id", BigAutoField(primary_key=True)


@pytest.fixture(autouse=True)
def _deploy_shelf_of_books(books: Books) -> None:
    """Apply 0001 and 0002, which create Book and a Shelf that holds one."""
    books.deploy(options={"db_table": "shop_book"})
    books.insert(title="Emma")
    fields = [ID, ("code", char(null=True)), ("books", ManyToManyField("shop.Book"))]
    books.add(migrations.CreateModel("Shelf", fields, {"db_table": "shop_shelf"}))
    migrate()
    execute("INSERT INTO shop_shelf (id) VALUES (1)")
    execute("INSERT INTO shop_shelf_books (shelf_id, book_id) VALUES (1, 1)")


@pytest.mark.parametrize(
    "removal",
    [
        pytest.param(migrations.RemoveField("Shelf", "books"), id="field"),
        pytest.param(migrations.DeleteModel("Shelf"), id="model"),
    ],
)
def test_target_is_renamed_after_the_rollout(books: Books, removal: Operation) -> None:
    books.add(removal)
    books.add(migrations.RenameModel("Book", "Work"))

    run("check", "--tag=syzygy")
    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]
    assert query("SELECT book_id FROM shop_shelf_books") == [(1,)]

    migrate()

    books.assert_same_as_django()


def test_removal_and_rename_can_share_a_file(books: Books) -> None:
    books.add(
        migrations.RemoveField("Shelf", "books"), migrations.RenameModel("Book", "Work")
    )

    run("check", "--tag=syzygy")
    migrate("--pre-deploy")

    assert query("SELECT book_id FROM shop_shelf_books") == [(1,)]

    migrate()

    books.assert_same_as_django()


def test_new_field_of_the_renamed_target_needs_a_later_release(books: Books) -> None:
    books.add(migrations.RemoveField("Shelf", "books"))
    books.add(migrations.RenameModel("Book", "Work"), name="rename")
    books.add(migrations.AddField("Work", "isbn", char(null=True)), name="add")

    assert "Deploy shop.0004_rename in an earlier release" in refusal()
    assert query("SELECT book_id FROM shop_shelf_books") == [(1,)]

    with without(books, "shop.0005_add"):
        roll_out()
    roll_out()

    books.assert_same_as_django()


def test_owner_is_renamed_after_the_rollout(books: Books) -> None:
    books.add(migrations.RemoveField("Shelf", "books"))
    books.add(migrations.RenameModel("Shelf", "Rack"))

    migrate("--pre-deploy")

    assert query("SELECT shelf_id FROM shop_shelf_books") == [(1,)]

    migrate()

    books.assert_same_as_django()


def test_join_table_that_gets_a_through_model_does_not_count_as_removed(
    books: Books,
) -> None:
    """Shelf loses another field in the same deployment."""
    fields = [ID, ("shelf", refer("shop.Shelf")), ("book", refer("shop.Book"))]
    through: Field = ManyToManyField("shop.Book", through="shop.Place")
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(
                    "Place", fields, {"db_table": "shop_shelf_books"}
                ),
                migrations.AlterField("Shelf", "books", through),
            ]
        )
    )
    books.add(migrations.RemoveField("Shelf", "code"))
    books.add(migrations.RenameModel("Book", "Work"))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003", "0005"]
    assert query("SELECT book_id FROM shop_shelf_books") == [(1,)]
