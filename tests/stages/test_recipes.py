"""Changes that are safe go out, and similar ones that aren't are still held back."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError
from django.db import migrations as m
from django.db.models import CheckConstraint, IntegerField, PositiveIntegerField, Q

from tests.support.books import (
    Books,
    applied,
    execute,
    migrate,
    only_postgresql,
)
from tests.support.planned import migrate_as_planned

PRE = "--pre-deploy"
ADD_STOCK = m.AddField("Book", "stock", IntegerField(default=1))


def insert(title: str, n: object = "NULL") -> None:
    """Insert a book as the old release does."""
    execute(f"INSERT INTO shop_book (title, n) VALUES ('{title}', {n})")


def assert_refused(match: str) -> None:
    """Assert that the pre-deploy stage is refused, and applies nothing."""
    before = applied()
    with pytest.raises(CommandError, match=match):
        migrate(PRE)
    assert applied() == before


# The check of a new column


@only_postgresql
@pytest.mark.parametrize("options", [{"null": True}, {"default": 1, "db_index": True}])
def test_check_of_new_column_is_validated_online(
    books: Books, settings: Any, options: dict[str, Any]
) -> None:
    books.deploy("'a', 1", n=IntegerField(null=True))
    books.execute_in_both(
        "ALTER TABLE shop_book ADD CONSTRAINT shop_book_taken_check CHECK (n > 0)"
    )
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    # PostgreSQL cuts off the last two names at the same place.
    names = ["stock", "taken", "x" * 60 + "a", "x" * 60 + "b"]
    books.add(
        *[m.AddField("Book", name, PositiveIntegerField(**options)) for name in names]
    )
    steps = migrate_as_planned(PRE, verbosity=0)
    validations = [sql for step in steps for sql in step["sql"] if "VALIDATE" in sql]
    assert len(validations) == len(names)
    with pytest.raises(IntegrityError, match="shop_book_stock_check"):
        execute("UPDATE shop_book SET stock = -1")
    insert("b")
    execute("DELETE FROM shop_book WHERE title = 'b'")
    migrate_as_planned(verbosity=0)
    books.assert_same_as_django()


# AddConstraintNotValid and ValidateConstraint


@pytest.fixture
def validated(books: Books) -> Books:
    """The books, with pending migrations that add a check and validate it."""
    from django.contrib.postgres import operations  # It needs psycopg.

    books.deploy("'a', 1", n=IntegerField(null=True))
    check = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.add(operations.AddConstraintNotValid("Book", check))
    books.add(operations.ValidateConstraint("Book", "positive"))
    return books


@only_postgresql
def test_unrelated_migrations_overtake_a_validation(validated: Books) -> None:
    validated.add(ADD_STOCK)
    validated.add(m.RunSQL("UPDATE shop_book SET stock = 2", ""))
    migrate(PRE)
    assert applied() == ["0001", "0004", "0005"]
    insert("b", -1)
    execute("DELETE FROM shop_book WHERE title = 'b'")
    migrate()
    validated.assert_same_as_django()


@only_postgresql
def test_removal_of_the_constraint_does_not_overtake_its_validation(
    validated: Books,
) -> None:
    validated.add(m.RemoveConstraint("Book", "positive"))
    assert_refused("lifts a restriction")
