"""Each kind of file that ``check`` accepted in 2.1.0 has the way out that
``docs/upgrading.rst`` describes.
"""

from typing import Any, NamedTuple

import pytest
from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models
from django.db.migrations.operations.base import Operation

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.fields import char, money
from tests.support.marks import only_postgresql
from tests.support.relations import create
from tests.support.sql import applied, column

pytestmark = pytest.mark.slow


class Bits(models.Field):
    """A string of exactly ``length`` bits, like pgvector's BitField."""

    def __init__(self, *, length: int, **options: Any) -> None:
        super().__init__(**options)
        self.length = length

    def deconstruct(self) -> Any:
        name, path, args, options = super().deconstruct()
        return name, path, args, options | {"length": self.length}

    def db_type(self, connection: Any) -> str:
        return f"bit({self.length})"


class Rejected(NamedTuple):
    """A file that's now rejected, the file before it, and its stage in 2.1.0."""

    earlier: list[Operation]
    operations: list[Operation]
    stage: Stage


def copy_of_price(output_field: models.Field, **options: Any) -> models.Field:
    return models.GeneratedField(
        expression=models.F("price"),
        output_field=output_field,
        db_persist=True,
        **options,
    )


ADD_PAGES = migrations.AddField("Book", "pages", models.IntegerField(null=True))

each_rejected_file = pytest.mark.parametrize(
    "rejected",
    [
        pytest.param(
            Rejected(
                [create("Item", tags=ArrayField(models.IntegerField()))],
                [
                    migrations.AlterField(
                        "Item", "tags", ArrayField(models.BigIntegerField())
                    )
                ],
                Stage.PRE_DEPLOY,
            ),
            id="array",
            marks=only_postgresql,
        ),
        pytest.param(
            Rejected(
                [create("Item", flags=Bits(length=3))],
                [migrations.AlterField("Item", "flags", Bits(length=5))],
                Stage.PRE_DEPLOY,
            ),
            id="fixed size",
        ),
        pytest.param(
            Rejected(
                [create("Item", code=char(4, primary_key=True), note=char())],
                [
                    migrations.RemoveField("Item", "note"),
                    migrations.AlterField("Item", "code", char(8, primary_key=True)),
                ],
                Stage.POST_DEPLOY,
            ),
            id="longer key beside a removal",
        ),
        pytest.param(
            Rejected(
                [create("Item", code=char(8, primary_key=True))],
                [
                    ADD_PAGES,
                    migrations.AlterField("Item", "code", char(4, primary_key=True)),
                ],
                Stage.PRE_DEPLOY,
            ),
            id="shorter key beside an addition",
        ),
        pytest.param(
            Rejected(
                [create("Item", code=models.IntegerField(primary_key=True))],
                [
                    migrations.AlterField(
                        "Item", "code", models.PositiveBigIntegerField(primary_key=True)
                    )
                ],
                Stage.PRE_DEPLOY,
            ),
            id="key that widens and narrows",
        ),
        pytest.param(
            Rejected(
                [create("Item", price=money(9, 2), copy=copy_of_price(money(4, 1)))],
                [migrations.AlterField("Item", "copy", copy_of_price(money(4, 2)))],
                Stage.POST_DEPLOY,
            ),
            id="generated field that widens and narrows",
            marks=only_postgresql,
        ),
        pytest.param(
            Rejected(
                [create("Item", price=money(9, 2))],
                [
                    migrations.AddField(
                        "Item", "copy", copy_of_price(money(9, 2), null=True)
                    ),
                    migrations.AlterField(
                        "Item",
                        "copy",
                        copy_of_price(money(9, 2), null=True, unique=True),
                    ),
                ],
                Stage.PRE_DEPLOY,
            ),
            id="generated field that becomes unique",
            marks=only_postgresql,
        ),
        pytest.param(
            Rejected(
                [
                    create("Item"),
                    create(
                        "Shelf",
                        items=models.ManyToManyField("shop.Item", db_column="items"),
                    ),
                ],
                [migrations.RenameField("Shelf", "items", "things")],
                Stage.PRE_DEPLOY,
            ),
            id="many-to-many field with db_column",
        ),
        pytest.param(
            Rejected(
                [
                    create("Item", note=char(null=True)),
                    migrations.AlterModelOptions("Item", {"managed": False}),
                    migrations.DeleteModel("Item"),
                ],
                [
                    create(
                        "Thing",
                        {"db_table": "shop_item", "managed": False},
                        note=char(null=True),
                    ),
                    migrations.AlterModelOptions("Thing", {}),
                    migrations.RenameField("Thing", "note", "remark"),
                ],
                Stage.PRE_DEPLOY,
            ),
            id="table that is taken over",
        ),
        pytest.param(
            Rejected(
                [create("Item", note=char())],
                [
                    ADD_PAGES,
                    migrations.RunSQL(
                        migrations.RunSQL.noop,
                        migrations.RunSQL.noop,
                        state_operations=[migrations.RemoveField("Item", "note")],
                    ),
                ],
                Stage.PRE_DEPLOY,
            ),
            id="state operations of empty SQL",
        ),
    ],
)


def write_rejected_file(books: Books, rejected: Rejected) -> None:
    """Deploy a book and the earlier file, and write shop.0003_rejected."""
    books.deploy("'Emma'")
    books.add(*rejected.earlier)
    migrate()
    books.add(*rejected.operations, name="rejected")


@each_rejected_file
def test_baseline_is_moved_to_a_file_that_is_applied_everywhere(
    books: Books, settings: Any, rejected: Rejected
) -> None:
    settings.MIGRATION_STAGES_BASELINE = {"shop": "0002_step"}
    write_rejected_file(books, rejected)
    migrate()
    assert "syzygy.E001" in run("check", "--tag=syzygy", status=1)

    settings.MIGRATION_STAGES_BASELINE = {"shop": "0003_rejected"}
    books.add(migrations.AddField("Book", "stars", models.IntegerField(default=5)))

    run("check", "--tag=syzygy")
    roll_out()
    assert column("stars") == [5]
    books.assert_same_as_django()

    # Later files are still checked.
    books.add(migrations.RenameField("Book", "title", "name"))
    assert "shop.0005_step" in run("check", "--tag=syzygy", status=1)


@each_rejected_file
def test_override_lets_a_deployment_finish(
    books: Books, settings: Any, rejected: Rejected
) -> None:
    settings.MIGRATION_STAGES_BASELINE = {"shop": "0002_step"}
    write_rejected_file(books, rejected)
    assert "syzygy.E001" in run("check", "--tag=syzygy", status=1)

    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0003_rejected": rejected.stage}

    run("check", "--tag=syzygy")
    migrate("--pre-deploy")
    assert ("0003" in applied()) == (rejected.stage is Stage.PRE_DEPLOY)
    migrate()
    books.assert_same_as_django()
