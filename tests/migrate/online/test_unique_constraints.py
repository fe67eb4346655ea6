"""Unique constraints with options that a concurrent build on PostgreSQL lacks."""

from __future__ import annotations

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


@pytest.mark.parametrize("source", ["field", "model", "setting"])
def test_new_unique_field_gets_its_tablespace(
    books: Books, settings: Any, source: str
) -> None:
    tablespace = {"db_tablespace": "pg_default"}
    if source == "setting":
        settings.DEFAULT_INDEX_TABLESPACE = "pg_default"
    books.deploy(options=tablespace if source == "model" else {})
    books.insert(title="a")
    books.count_as_large()
    options: dict[str, Any] = tablespace if source == "field" else {}
    books.add(
        migrations.AddField("Book", "isbn", char(null=True, unique=True, **options))
    )
    plan = migrate("--pre-deploy", "--plan", "-v", "2")
    assert 'UNIQUE USING INDEX TABLESPACE "pg_default"' in plan
    assert "shop_book is locked while" in plan
    migrate_as_planned("--pre-deploy")
    books.assert_same_as_django()


@pytest.mark.parametrize("deferrable", [None, Deferrable.DEFERRED])
def test_build_says_that_it_defers_nothing(books: Books, deferrable: Any) -> None:
    exchange = "UPDATE shop_book SET n = 3 - n"
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    constraint = UniqueConstraint(fields=["n"], name="u", deferrable=deferrable)
    books.add(migrations.AddConstraint("Book", constraint))

    def fail_to_exchange() -> None:
        with other_session() as client, pytest.raises(IntegrityError):
            client(exchange)

    with before_statement("ALTER TABLE .* UNIQUE USING INDEX", fail_to_exchange):
        output = migrate()
    assert ("not deferrable until" in output) == bool(deferrable)
    books.assert_same_as_django()
    if deferrable:
        execute(exchange)
