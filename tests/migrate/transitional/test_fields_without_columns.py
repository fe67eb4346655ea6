"""A ``ForeignObject`` or a ``ManyToManyField`` has no column in its model's table."""

from typing import Any

import pytest
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, read_status
from tests.support.fields import char
from tests.support.marks import only_servers
from tests.support.relations import create
from tests.support.schema import schema
from tests.support.sql import applied, column, execute

pytestmark = pytest.mark.slow


def relate_to_shelf(through_field: str, **options: Any) -> models.Field:
    """Return a ``ForeignObject`` that finds the shelf's ID in another field."""
    return models.ForeignObject(
        "shop.Shelf", models.CASCADE, [through_field], ["id"], **options
    )


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param([migrations.DeleteModel("Note")], id="model"),
        pytest.param(
            [
                migrations.SeparateDatabaseAndState(
                    state_operations=[migrations.RemoveField("Note", "shelf")]
                )
            ],
            id="state only",
        ),
        pytest.param(
            [migrations.RemoveField("Note", "shelf")],
            id="field",
            # Django itself can't remove a ForeignObject on SQLite.
            marks=only_servers,
        ),
        pytest.param(
            [
                migrations.AlterField(
                    "Note", "shelf", relate_to_shelf("place", null=True)
                ),
                migrations.DeleteModel("Note"),
            ],
            id="altered first",
        ),
    ],
)
def test_removed_foreign_object_gets_no_temporary_change(
    books: Books, operations: list[Any]
) -> None:
    books.add(
        create("Shelf"),
        create("Note", place=models.IntegerField(), shelf=relate_to_shelf("place")),
    )
    books.deploy()
    books.execute_in_both("INSERT INTO shop_note (place) VALUES (1)")
    books.add(*operations)

    migrate("--pre-deploy")
    assert read_status()["temporary"] == []

    migrate()
    books.assert_same_as_django()


def test_new_foreign_object_gets_no_temporary_default(books: Books) -> None:
    books.add(create("Shelf"))
    books.deploy(place=models.IntegerField())
    books.insert(title="Emma", place=1)
    shelf = relate_to_shelf("place", default=1)
    books.add(migrations.AddField("Book", "shelf", shelf))

    migrate("--pre-deploy")
    assert read_status()["temporary"] == []

    migrate()
    assert applied() == ["0001", "0002", "0003"]
    assert column("place") == [1]


def test_foreign_object_is_added_with_the_column_that_it_reads(books: Books) -> None:
    """If "shelf" were a ``ForeignKey``, its column would be called "shelf_id" too."""
    books.add(create("Shelf"))
    books.deploy()
    books.insert(title="Emma")
    books.add(
        migrations.AddField("Book", "shelf_id", models.IntegerField(default=1)),
        migrations.AddField("Book", "shelf", relate_to_shelf("shelf_id")),
    )

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('old release')")
    migrate()

    assert column("shelf_id") == [1, 1]
    books.assert_same_as_django()


def deploy_column_and_join_table_called_tags(books: Books) -> None:
    """Create a text field that has given its name, "tags", to a many-to-many field."""
    books.add(create("Tag"))
    books.deploy(old_tags=char(db_column="tags"))
    books.insert(title="Emma", tags="novel")
    books.add(migrations.AddField("Book", "tags", models.ManyToManyField("shop.Tag")))
    migrate()


def test_column_with_the_name_of_a_many_to_many_field_is_removed(books: Books) -> None:
    deploy_column_and_join_table_called_tags(books)
    books.add(migrations.RemoveField("Book", "old_tags"))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new release')")
    assert column("tags") == ["novel", ""]

    migrate()
    assert books.column_names() == {"id", "title"}


def test_column_with_the_name_of_a_many_to_many_field_is_left_behind(
    books: Books,
) -> None:
    """The many-to-many field doesn't take the column over, so it needs a default."""
    deploy_column_and_join_table_called_tags(books)
    removal = migrations.RemoveField("Book", "old_tags")
    books.add(migrations.SeparateDatabaseAndState(state_operations=[removal]))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('during')")
    migrate()
    execute("INSERT INTO shop_book (title) VALUES ('after')")

    assert column("tags") == ["novel", "", ""]


@pytest.mark.parametrize("names", [["old_tags"], ["tags"], ["old_tags", "tags"]])
def test_removal_of_either_field_called_tags_is_rolled_back(
    books: Books, names: list[str]
) -> None:
    deploy_column_and_join_table_called_tags(books)
    before = schema()
    books.add(*[migrations.RemoveField("Book", name) for name in names])

    migrate("--pre-deploy")
    migrate("shop", "0003")

    assert schema() == before
    assert read_status()["temporary"] == []
