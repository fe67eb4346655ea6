"""A ``db_default`` doesn't hide the rows of the old release from a ``Backfill``."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import F, IntegerField, Q

from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.sql import applied, column, execute

ADD_TOTAL = migrations.AddField("Book", "total", IntegerField(null=True))
GIVE_DB_DEFAULT = migrations.AlterField("Book", "total", IntegerField(db_default=0))
INSERT_AS_OLD_RELEASE = "INSERT INTO shop_book (title, n) VALUES ('b', 5)"


def test_db_default_has_to_wait_for_a_later_rollout(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=2)
    books.add(ADD_TOTAL)
    books.add(Backfill("Book", "total", F("n") * 10), atomic=False)
    books.add(GIVE_DB_DEFAULT)
    with pytest.raises(CommandError, match="Remove the db_default from total"):
        migrate("--pre-deploy")
    assert applied() == ["0001"]

    books.correct(migrations.AlterField("Book", "total", IntegerField()))
    migrate("--pre-deploy")
    execute(INSERT_AS_OLD_RELEASE)
    migrate()
    books.add(GIVE_DB_DEFAULT)
    migrate("--pre-deploy")
    execute(INSERT_AS_OLD_RELEASE)
    migrate()
    assert column("total") == [20, 50, 0]


@pytest.mark.parametrize(
    ("options", "totals"),
    [({"value": 0}, [0, 0]), ({"value": F("n") * 10, "where": Q()}, [20, 50])],
    ids=["same-value", "all-rows"],
)
def test_backfill_that_misses_nothing_is_accepted(
    books: Books, options: dict[str, Any], totals: list[int]
) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=2)
    books.add(ADD_TOTAL)
    books.add(Backfill("Book", "total", **options), atomic=False)
    books.add(GIVE_DB_DEFAULT)
    migrate("--pre-deploy")
    execute(INSERT_AS_OLD_RELEASE)
    migrate()
    assert column("total") == totals


def test_field_of_the_old_release_may_get_a_db_default(books: Books) -> None:
    books.deploy(n=IntegerField(), total=IntegerField(null=True))
    books.insert(title="a", n=2, total=None)
    books.add(Backfill("Book", "total", F("n") * 10), atomic=False)
    books.add(
        migrations.AlterField("Book", "total", IntegerField(null=True, db_default=0))
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n, total) VALUES ('b', 5, NULL)")
    migrate()
    assert column("total") == [20, 50]
