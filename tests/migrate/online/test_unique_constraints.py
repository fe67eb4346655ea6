"""Unique constraints with options that PostgreSQL can't build concurrently."""

from typing import Any

import pytest
from django.db import IntegrityError, migrations
from django.db.models import Deferrable, IntegerField, UniqueConstraint

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.interference import before_statement, other_session
from tests.support.marks import only_postgresql
from tests.support.planned import migrate_as_planned
from tests.support.sql import execute

pytestmark = only_postgresql


@pytest.mark.parametrize(
    ("field_options", "model_options", "setting"),
    [
        ({"db_tablespace": "pg_default"}, {}, ""),
        ({}, {"db_tablespace": "pg_default"}, ""),
        ({}, {}, "pg_default"),
    ],
    ids=["field", "model", "setting"],
)
def test_new_unique_field_gets_its_tablespace(
    books: Books,
    settings: Any,
    field_options: dict[str, Any],
    model_options: dict[str, Any],
    setting: str,
) -> None:
    """With a tablespace, the constraint isn't built online, and the plan says so.

    The tablespace comes from the field, the model's Meta, or DEFAULT_INDEX_TABLESPACE.
    """
    settings.DEFAULT_INDEX_TABLESPACE = setting
    books.deploy(options=model_options)
    books.insert(title="a")
    books.count_as_large()
    isbn = char(null=True, unique=True, **field_options)
    books.add(migrations.AddField("Book", "isbn", isbn))

    plan = migrate("--pre-deploy", "--plan", "-v", "2")
    migrate_as_planned("--pre-deploy")

    assert 'UNIQUE USING INDEX TABLESPACE "pg_default"' in plan
    assert "shop_book is locked while" in plan
    books.assert_same_as_django()


def test_build_of_a_deferred_constraint_says_that_it_is_not_deferred_yet(
    books: Books,
) -> None:
    """Swapping two values fails between building the index and attaching it."""
    swap = "UPDATE shop_book SET n = 3 - n"
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    constraint = UniqueConstraint(
        fields=["n"], name="u", deferrable=Deferrable.DEFERRED
    )
    books.add(migrations.AddConstraint("Book", constraint))

    def fail_to_swap() -> None:
        with other_session() as client, pytest.raises(IntegrityError):
            client(swap)

    with before_statement("ALTER TABLE .* UNIQUE USING INDEX", fail_to_swap):
        output = migrate()

    assert "not deferrable until" in output
    books.assert_same_as_django()
    execute(swap)


def test_build_of_an_ordinary_constraint_does_not_mention_deferring(
    books: Books,
) -> None:
    """Swapping two values fails once the index is built, as it will from then on."""
    swap = "UPDATE shop_book SET n = 3 - n"
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    constraint = UniqueConstraint(fields=["n"], name="u")
    books.add(migrations.AddConstraint("Book", constraint))

    def fail_to_swap() -> None:
        with other_session() as client, pytest.raises(IntegrityError):
            client(swap)

    with before_statement("ALTER TABLE .* UNIQUE USING INDEX", fail_to_swap):
        output = migrate()

    assert "not deferrable until" not in output
    books.assert_same_as_django()
