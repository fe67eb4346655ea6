"""A new column's unique constraint gets the name that PostgreSQL would give it."""

from __future__ import annotations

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
def shop(books: Books) -> Iterator[Books]:
    """The search path has a second schema, as that of a tenant has."""
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(migrations.AddField("Book", "code", char(null=True, unique=True)))
    execute("CREATE SCHEMA shared; SET search_path = public, shared")
    yield books
    execute("DROP SCHEMA shared CASCADE")


def test_name_in_another_schema_is_not_taken(shop: Books) -> None:
    execute("CREATE TABLE shared.shop_book (code text UNIQUE)")
    migrate_as_planned()
    shop.assert_same_as_django()


def test_name_in_the_same_schema_is_taken(shop: Books) -> None:
    shop.execute_in_both("CREATE SEQUENCE shop_book_code_key")
    migrate_as_planned()
    shop.assert_same_as_django()


def test_long_names_are_shortened_and_numbered(shop: Books) -> None:
    names = [f"{'identifier_' * 5}{letter}" for letter in "ab"]
    shop.add(
        *[
            migrations.AddField("Book", name, char(null=True, unique=True))
            for name in names
        ]
    )
    migrate_as_planned()
    shop.assert_same_as_django()
