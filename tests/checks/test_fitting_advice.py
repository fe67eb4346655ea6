"""An error's reason and advice fit the change that the user is making."""

from typing import Any

import pytest
from django.db import migrations, models

from syzygy import Stage, operations
from tests.support.books import Books
from tests.support.commands import refusal, roll_out, run
from tests.support.fields import char, money


class MoneyField(models.DecimalField):
    """Like django-money's field, this unwraps an amount before it's saved."""

    def get_db_prep_save(self, value: Any, connection: Any) -> Any:
        return super().get_db_prep_save(getattr(value, "amount", value), connection)


def test_wider_custom_field_is_deployed_with_the_first_advice(books: Books) -> None:
    books.deploy(price=money(8, 2))
    books.insert(title="Emma", price=5)
    wider = MoneyField(max_digits=12, decimal_places=2)
    books.add(migrations.AlterField("Book", "price", wider))

    message = " ".join(refusal().split())

    assert "No column type is compatible" not in message
    assert "MoneyField has its own code for storing values" in message
    assert message.index("stage=Stage.PRE_DEPLOY") < message.index("three-releases")
    books.correct(operations.AlterField("Book", "price", wider, stage=Stage.PRE_DEPLOY))
    roll_out()
    books.assert_same_as_django()


def test_narrower_custom_field_is_advised_to_wait(books: Books) -> None:
    books.deploy(price=money(12, 2))
    narrower = MoneyField(max_digits=8, decimal_places=2)
    books.add(migrations.AlterField("Book", "price", narrower))

    assert "stage=Stage.POST_DEPLOY" in refusal()


def test_custom_field_of_another_kind_has_no_compatible_type(books: Books) -> None:
    books.deploy(price=char())
    field = MoneyField(max_digits=8, decimal_places=2)
    books.add(migrations.AlterField("Book", "price", field))

    assert "No column type is compatible" in refusal()


def rotate_key(apps: Any, schema_editor: Any) -> None:
    apps.get_model("shop", "Book").objects.update(key=models.F("old_key"))


@pytest.mark.parametrize("file_count", [1, 4])
def test_rotation_through_a_temporary_name_gets_the_recipe(
    books: Books, file_count: int
) -> None:
    books.deploy(key=char(null=True))
    steps = [
        migrations.RenameField("Book", "key", "old_key"),
        migrations.AddField("Book", "key", char(null=True)),
        migrations.RunPython(rotate_key),
        migrations.RemoveField("Book", "old_key"),
    ]
    size = len(steps) // file_count
    for start in range(0, len(steps), size):
        books.add(*steps[start : start + size])

    for output in (refusal(), run("check_migrations", status=1)):
        assert "move-in-three-releases" in output
        assert "db_column" not in output
        assert "If you renamed" not in output
        assert "Run makemigrations" not in output


def test_rename_of_a_field_that_stays_is_advised_to_keep_its_column(
    books: Books,
) -> None:
    books.deploy(key=char(null=True))
    books.add(migrations.RenameField("Book", "key", "old_key"))
    books.add(migrations.AddField("Book", "key", char(null=True)))
    books.add(migrations.RunPython(rotate_key))

    assert 'db_column="key"' in refusal()
