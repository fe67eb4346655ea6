"""A new column's unique constraint gets the name that PostgreSQL would give it."""

from collections.abc import Iterator

import pytest
from django.db import migrations

from tests.support.books import Books
from tests.support.fields import char
from tests.support.marks import only_postgresql
from tests.support.planned import migrate_as_planned
from tests.support.sql import execute

pytestmark = only_postgresql


@pytest.fixture
def large_books_with_shared_schema(books: Books) -> Iterator[None]:
    """Deploy a large table, and add "shared" to the search path as a tenant has it."""
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    execute("CREATE SCHEMA shared; SET search_path = public, shared")
    yield
    execute("DROP SCHEMA shared CASCADE")


@pytest.mark.usefixtures("large_books_with_shared_schema")
def test_name_in_another_schema_is_not_taken(books: Books) -> None:
    """The other schema's constraint is also called "shop_book_code_key"."""
    books.add(migrations.AddField("Book", "code", char(null=True, unique=True)))
    execute("CREATE TABLE shared.shop_book (code text UNIQUE)")

    migrate_as_planned()

    books.assert_same_as_django()


@pytest.mark.usefixtures("large_books_with_shared_schema")
def test_name_in_the_same_schema_is_taken(books: Books) -> None:
    """A sequence has the constraint's usual name, so it needs a different one."""
    books.add(migrations.AddField("Book", "code", char(null=True, unique=True)))
    books.execute_in_both("CREATE SEQUENCE shop_book_code_key")

    migrate_as_planned()

    books.assert_same_as_django()


@pytest.mark.usefixtures("large_books_with_shared_schema")
def test_long_names_are_shortened_and_numbered(books: Books) -> None:
    """The two names only differ in a letter that PostgreSQL cuts off."""
    books.add(migrations.AddField("Book", "code", char(null=True, unique=True)))
    names = [f"{'identifier_' * 5}{letter}" for letter in "ab"]
    books.add(
        *[
            migrations.AddField("Book", name, char(null=True, unique=True))
            for name in names
        ]
    )

    migrate_as_planned()

    books.assert_same_as_django()
