"""A new column's foreign key is added separately, with the same result as Django's."""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import BigAutoField, BigIntegerField

from tests.support.books import Books
from tests.support.fields import refer
from tests.support.marks import only_postgresql
from tests.support.planned import migrate_as_planned

pytestmark = only_postgresql


@pytest.mark.parametrize(
    "later_operations",
    [
        pytest.param(
            [migrations.RenameField("Shelf", "id", "number")], id="target field renamed"
        ),
        pytest.param(
            [migrations.RenameModel("Shelf", "Rack")], id="target model renamed"
        ),
        pytest.param(
            [migrations.RenameField("Book", "shelf", "place")], id="field renamed"
        ),
        pytest.param(
            [
                migrations.AlterModelTable("Book", "shop_tome"),
                migrations.RenameField("Shelf", "id", "number"),
                migrations.AlterModelTable("Book", None),
            ],
            id="table renamed",
        ),
        pytest.param(
            [
                migrations.AlterField(
                    "Book", "shelf", refer("shop.Shelf", null=True, default=1)
                ),
                migrations.AlterField("Book", "shelf", refer("shop.Book", null=True)),
            ],
            id="other target",
        ),
        pytest.param(
            [
                migrations.AlterField(
                    "Book", "shelf", refer("shop.Shelf", null=True, db_constraint=False)
                )
            ],
            id="no constraint",
        ),
        pytest.param(
            [migrations.AlterField("Book", "shelf", BigIntegerField(null=True))],
            id="no relation",
        ),
    ],
)
def test_migration_changes_the_foreign_key_that_it_has_added(
    books: Books, later_operations: list[Any]
) -> None:
    """On a large table, the new key's constraint is added separately from its column.

    It must reflect ``later_operations`` in the same migration. ``migrate_as_planned()``
    runs migrate, and checks that it sends the SQL that --plan shows.
    """
    books.add(migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]))
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    addition = migrations.AddField("Book", "shelf", refer("shop.Shelf", null=True))
    books.add(addition, *later_operations)

    migrate_as_planned(verbosity=0)

    books.assert_same_as_django()
