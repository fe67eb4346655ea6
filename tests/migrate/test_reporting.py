"""The error of a step names a cause that the journal knows."""

import pytest
from django.core.management import CommandError
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, roll_out
from tests.support.rollbacks import old_release
from tests.support.sources import remove, write
from tests.support.sql import column

ADD = 'm.AddField("book", "stars", models.IntegerField(default=1))'
ADD_AGAIN = 'm.AddField("book", "stars", models.IntegerField(null=True))'
ALTER = 'm.AlterField("book", "stars", models.IntegerField(null=True))'


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_second_attempt_at_a_field_names_the_withdrawn_migration(
    books: Books, is_rolled_back: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(books, 2, ADD)
    write(books, 3, 'm.RemoveField("book", "pages")')
    migrate("--pre-deploy")
    remove(books, 3)
    remove(books, 2)
    if is_rolled_back:
        migrate("--rollback-to", old_release())
    write(books, 2, ADD_AGAIN)
    again = books.project.path("shop", "0002_again")
    books.project.path("shop", "0002_step").rename(again)
    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")
    message = str(error.value)
    assert "Another release applied shop.0002_step" in message
    assert "just the files it applied, delete shop.0002_again and" in message
    assert "--fake" not in message

    write(books, 2, ADD)
    again.unlink()
    write(books, 3, ALTER)
    roll_out()
    books.assert_same_as_django()
    assert column("pages") == [1]
    assert "database is up to date" in migrate("--status")
