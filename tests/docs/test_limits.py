"""The warnings in ``docs/limits.rst`` describe what really happens."""

from __future__ import annotations

import secrets
from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.loader import MigrationLoader

from tests.support.books import (
    Books,
    column,
    execute,
    migrate,
    only_postgresql,
)
from tests.support.fields import char


@pytest.mark.parametrize(("is_unique", "distinct_tokens"), [(False, 1), (True, 3)])
def test_rows_of_the_old_release_share_a_callable_default_unless_it_is_unique(
    books: Books, is_unique: bool, distinct_tokens: int
) -> None:
    books.deploy()
    field = char(64, default=secrets.token_hex, unique=is_unique)
    books.add(migrations.AddField("Book", "token", field))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('a'), ('b'), ('c')")
    migrate()
    assert len(set(column("token"))) == distinct_tokens


@only_postgresql
def test_old_release_truncates_the_items_of_a_widened_array(books: Books) -> None:
    from django.contrib.postgres.fields import ArrayField

    books.deploy(tags=ArrayField(char(3)))
    books.add(migrations.AlterField("Book", "tags", ArrayField(char(10))))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, tags) VALUES ('a', '{abcdefgh}')")

    old_state = MigrationLoader(None).project_state(("shop", "0001_step"))
    old_model: Any = old_state.apps.get_model("shop", "Book")
    book = old_model.objects.get()
    book.save(update_fields=["title"])
    assert column("tags") == [["abcdefgh"]]
    book.save()
    assert column("tags") == [["abc"]]
