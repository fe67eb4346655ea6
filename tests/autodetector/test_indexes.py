"""Each release has its indexes for as long as it runs."""

from typing import Any

import pytest
from django.db import connection
from django.db.migrations.loader import MigrationLoader
from django.db.models import Index, TextField

from tests.support.books import Books
from tests.support.changes import develop
from tests.support.commands import migrate
from tests.support.fields import char


def indexes(**fields: str) -> dict[str, Any]:
    return {"indexes": [Index(fields=[fields[name]], name=name) for name in fields]}


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        ({"Book": indexes(j="b", k="d")}, "abcd"),
        ({"Book.c": char(), "Book.d": char(db_index=True)}, "abcd"),
        ({"Book.title": None, "Book.d": char(db_index=True)}, "abcd"),
        ({"Book.c": char(), "Book.e": char(null=True)}, "abc"),
        ({"Book": indexes(i="d")}, "bcd"),
        ({"Book": indexes(j="b"), "Book.a": TextField()}, "bc"),
        ({"Book": indexes(j="b"), "Book.a": char(2000)}, "bc"),
        ({"Book": indexes(j="b"), "Book.d": char(2000)}, "abc"),
    ],
    ids=[
        "meta",
        "db_index",
        "removed-field",
        "new-field",
        "one-name",
        "text",
        "longer",
        "other-field",
    ],
)
def test_indexed_columns_during_the_rollout(
    books: Books, step: dict[str, Any], expected: str
) -> None:
    options = indexes(i="a", j="b")
    books.deploy(options=options, a=char(), b=char(), c=char(db_index=True), d=char())
    state = MigrationLoader(None).project_state()
    develop(books.project, state, step, disable_syzygy=False)
    migrate("--pre-deploy")
    with connection.cursor() as cursor:
        found = connection.introspection.get_constraints(cursor, "shop_book")
    indexed = {each["columns"][0] for each in found.values() if each["index"]}
    assert indexed - {"id"} == set(expected)
    migrate()
    books.assert_same_as_django()
