"""A ``ForeignObject`` or a ``ManyToManyField`` has no column in its model's table."""

from typing import Any

import pytest
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, read_status
from tests.support.marks import only_servers
from tests.support.relations import create
from tests.support.sql import applied, column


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
