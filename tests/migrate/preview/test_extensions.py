"""A migration creates a PostgreSQL extension and uses what it provides."""

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any

import pytest
from django.contrib.postgres.fields import HStoreField
from django.contrib.postgres.operations import HStoreExtension
from django.db import connections, migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, refusal
from tests.support.marks import both_pipelines, only_postgresql

pytestmark = only_postgresql


@pytest.fixture(autouse=True)
def _drop_extension(books: Books) -> Iterator[None]:
    yield
    books.execute_in_both("DROP EXTENSION IF EXISTS hstore CASCADE")
    # The driver keeps the adapters of the extension for as long as its connection.
    connections.close_all()


@both_pipelines
def test_field_with_a_default_is_added_along_with_its_extension(
    books: Books, first_step: list[str]
) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(
        HStoreExtension(),
        migrations.AddField("book", "extra", HStoreField(default=dict)),
    )

    assert 'ADD COLUMN "extra" hstore' in migrate(*first_step, "--plan", "-v2")

    migrate(*first_step)
    if first_step:
        books.execute_in_both("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()
    books.assert_same_as_django()


@pytest.mark.skipif(not find_spec("psycopg"), reason="Django fails with psycopg2.")
def test_plan_says_that_sql_with_a_value_of_the_new_type_may_differ(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    check = models.CheckConstraint(condition=~models.Q(extra={"a": "b"}), name="c")
    books.add(
        HStoreExtension(),
        migrations.AddField("book", "extra", HStoreField(default=dict)),
        migrations.AddConstraint("book", check),
    )

    assert "The SQL may differ" in migrate("--plan")

    migrate()
    books.assert_same_as_django()


def test_index_is_built_online_only_in_a_later_file(
    books: Books, settings: Any
) -> None:
    """``books.correct()`` leaves only the extension in 0002, and 0003 adds the field.

    In a single file, the index would need a long lock, which the limit of 0 refuses.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    add_indexed_field = migrations.AddField(
        "book", "extra", HStoreField(default=dict, db_index=True)
    )
    books.add(HStoreExtension(), add_indexed_field)

    assert "also creates an extension" in refusal()

    books.correct(HStoreExtension())
    books.add(HStoreExtension(), add_indexed_field)
    assert "concurrently" in migrate("--pre-deploy")

    migrate()
    books.assert_same_as_django()
