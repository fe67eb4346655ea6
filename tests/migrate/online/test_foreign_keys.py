"""The foreign key of a new column is added separately, and ends as Django leaves it."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import migrations
from django.db.models import BigAutoField, BigIntegerField

from tests.support.books import Books
from tests.support.fields import refer
from tests.support.marks import only_postgresql
from tests.support.planned import migrate_as_planned

pytestmark = only_postgresql


def alter_shelf(to: str, **options: Any) -> migrations.AlterField:
    return migrations.AlterField("Book", "shelf", refer(to, null=True, **options))


LATER_OPERATIONS: dict[str, list[Any]] = {
    "target field renamed": [migrations.RenameField("Shelf", "id", "number")],
    "target model renamed": [migrations.RenameModel("Shelf", "Rack")],
    "field renamed": [migrations.RenameField("Book", "shelf", "place")],
    "table renamed": [
        migrations.AlterModelTable("Book", "shop_tome"),
        migrations.RenameField("Shelf", "id", "number"),
        migrations.AlterModelTable("Book", None),
    ],
    "other target": [alter_shelf("shop.Shelf", default=1), alter_shelf("shop.Book")],
    "no constraint": [alter_shelf("shop.Shelf", db_constraint=False)],
    "no relation": [migrations.AlterField("Book", "shelf", BigIntegerField(null=True))],
}


@pytest.mark.parametrize("case", LATER_OPERATIONS)
def test_migration_changes_the_foreign_key_that_it_has_added(
    books: Books, case: str
) -> None:
    books.add(migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]))
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    addition = migrations.AddField("Book", "shelf", refer("shop.Shelf", null=True))
    books.add(addition, *LATER_OPERATIONS[case])
    migrate_as_planned(verbosity=0)
    books.assert_same_as_django()
