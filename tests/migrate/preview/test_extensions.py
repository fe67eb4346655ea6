"""A migration creates an extension of PostgreSQL, and uses what it provides."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any

import pytest
from django.db import connections

from tests.support.books import Books
from tests.support.commands import migrate, refusal
from tests.support.marks import both_pipelines, only_postgresql
from tests.support.sources import write

pytestmark = only_postgresql

HEAD = """
from django.contrib.postgres.fields import HStoreField
from django.contrib.postgres.operations import HStoreExtension
"""
FIELD = "m.AddField('book', 'extra', HStoreField(default=dict, db_index={}))"
CHECK = """m.AddConstraint(
    'book', models.CheckConstraint(condition=~models.Q(extra={'a': 'b'}), name='c')
)"""


@pytest.fixture(autouse=True)
def _deployed(books: Books) -> Iterator[None]:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    yield
    books.execute_in_both("DROP EXTENSION IF EXISTS hstore CASCADE")
    # The driver keeps the adapters of the extension for as long as its connection.
    connections.close_all()


@both_pipelines
def test_field_with_a_default(books: Books, first_step: list[str]) -> None:
    write(books, 2, f"HStoreExtension(), {FIELD.format(False)}", head=HEAD)
    assert 'ADD COLUMN "extra" hstore' in migrate(*first_step, "--plan", "-v2")
    migrate(*first_step)
    if first_step:
        books.execute_in_both("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()
    books.assert_same_as_django()


@pytest.mark.skipif(not find_spec("psycopg"), reason="Django fails with psycopg2.")
def test_constraint_with_a_value(books: Books) -> None:
    write(books, 2, f"HStoreExtension(), {FIELD.format(False)}, {CHECK}", head=HEAD)
    assert "The SQL may differ" in migrate("--plan")
    migrate()
    books.assert_same_as_django()


def test_index_is_built_online_only_in_a_later_file(
    books: Books, settings: Any
) -> None:
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    write(books, 2, f"HStoreExtension(), {FIELD.format(True)}", head=HEAD)
    assert "also creates an extension" in refusal()
    write(books, 2, "HStoreExtension()", head=HEAD)
    write(books, 3, f"HStoreExtension(), {FIELD.format(True)}", head=HEAD)
    assert "concurrently" in migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()
