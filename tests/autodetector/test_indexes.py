"""Each release keeps its indexes for as long as it's running."""

from typing import Any

import pytest
from django.db import connection
from django.db.migrations.loader import MigrationLoader
from django.db.models import Index, TextField

from tests.support.books import Books
from tests.support.changes import develop
from tests.support.commands import migrate
from tests.support.fields import char


def meta_indexes(**fields: str) -> dict[str, Any]:
    """Return Meta options with an index for each ``index_name=field_name``."""
    return {"indexes": [Index(fields=[fields[name]], name=name) for name in fields]}


@pytest.mark.parametrize(
    ("changes", "indexed_columns"),
    [
        ({"Book": meta_indexes(j="b", k="d")}, {"a", "b", "c", "d"}),
        ({"Book.c": char(), "Book.d": char(db_index=True)}, {"a", "b", "c", "d"}),
        ({"Book.title": None, "Book.d": char(db_index=True)}, {"a", "b", "c", "d"}),
        ({"Book.c": char(), "Book.e": char(null=True)}, {"a", "b", "c"}),
        ({"Book": meta_indexes(i="d")}, {"b", "c", "d"}),
        ({"Book": meta_indexes(j="b"), "Book.a": TextField()}, {"b", "c"}),
        ({"Book": meta_indexes(j="b"), "Book.a": char(2000)}, {"b", "c"}),
        ({"Book": meta_indexes(j="b"), "Book.d": char(2000)}, {"a", "b", "c"}),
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
    books: Books, changes: dict[str, Any], indexed_columns: set[str]
) -> None:
    """The old release has index i on a, index j on b and db_index on c. New indexes are
    added before the rollout and old ones are dropped after it, unless they're in the
    way: the name is reused, or the column's type changes.

    ``changes`` is what ``makemigrations`` finds in the models, and
    ``meta_indexes(i="a")`` stands for ``Meta.indexes`` with an index named "i" on the
    field "a".
    """
    options = meta_indexes(i="a", j="b")
    books.deploy(options=options, a=char(), b=char(), c=char(db_index=True), d=char())
    state = MigrationLoader(None).project_state()

    develop(books.project, state, changes, disable_syzygy=False)
    migrate("--pre-deploy")
    with connection.cursor() as cursor:
        found = connection.introspection.get_constraints(cursor, "shop_book")
    indexed = {each["columns"][0] for each in found.values() if each["index"]}
    assert indexed - {"id"} == indexed_columns

    migrate()
    books.assert_same_as_django()
