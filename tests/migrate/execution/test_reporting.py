"""When a step fails for a reason that the journal knows, the error explains it."""

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, roll_out
from tests.support.rollbacks import old_release
from tests.support.sql import column


@pytest.mark.parametrize(
    "is_rolled_back", [False, True], ids=["abandoned", "rolled back"]
)
def test_adding_a_field_again_names_the_deleted_migration_that_added_it(
    books: Books, is_rolled_back: bool
) -> None:
    """A release adds ``stars`` and its files are deleted, but the column remains."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    add_stars = migrations.AddField("book", "stars", IntegerField(default=1))
    books.add(add_stars, name="stars")
    books.add(migrations.RemoveField("book", "pages"), name="remove_pages")
    migrate("--pre-deploy")
    books.delete("0002_stars", "0003_remove_pages")
    if is_rolled_back:
        migrate("--rollback-to", old_release())
    books.add(
        migrations.AddField("book", "stars", IntegerField(null=True)), name="again"
    )

    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")

    message = str(error.value)
    assert "Another release applied shop.0002_stars" in message
    assert "just the files it applied, delete shop.0002_again and" in message
    assert "--fake" not in message

    # Follow the advice: restore the applied file, and alter the field instead.
    books.delete("0002_again")
    books.add(add_stars, name="stars")
    books.add(migrations.AlterField("book", "stars", IntegerField(null=True)))
    roll_out()

    books.assert_same_as_django()
    assert column("pages") == [1]
    assert "database is up to date" in migrate("--status")
