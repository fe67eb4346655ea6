"""``--pre-deploy --fake-initial`` doesn't take existing tables for new ones."""

from __future__ import annotations

import pytest
from django.core.management import CommandError
from django.db import migrations as m
from django.db.models import BigAutoField, IntegerField

from tests.support.books import Books, applied, column, execute, migrate

OPTIONS = "--pre-deploy", "--fake-initial"


@pytest.mark.parametrize("has_other_app", [False, True])
def test_unrecorded_table_keeps_its_column(books: Books, has_other_app: bool) -> None:
    if has_other_app:
        books.project.add("press", "0001_step", [])
    books.deploy("'a', 1", n=IntegerField(null=True))
    execute("DELETE FROM django_migrations WHERE app = 'shop'")
    books.add(m.RemoveField("Book", "n"))
    with pytest.raises(CommandError, match='"migrate APP NAME --fake"'):
        migrate(*OPTIONS)
    migrate("shop", "0001", "--fake")
    migrate(*OPTIONS)
    books.execute_in_both("INSERT INTO shop_book (title, n) VALUES ('b', 2)")
    assert column("n") == [1, 2]
    migrate()
    books.assert_same_as_django()


def test_database_with_unrelated_tables_is_new(books: Books) -> None:
    execute("CREATE TABLE legacy (id integer)")
    books.add(m.CreateModel("Book", [("id", BigAutoField(primary_key=True))]))
    books.add(m.DeleteModel("Book"))
    migrate(*OPTIONS)
    assert applied() == ["0001", "0002"]
