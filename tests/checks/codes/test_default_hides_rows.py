"""A ``db_default`` mustn't hide the old release's rows from a ``Backfill``."""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import F, IntegerField, Q

from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.sql import applied, column, execute
from tests.support.third_party import set_third_party


def test_db_default_has_to_wait_for_a_later_deployment(books: Books) -> None:
    """The ``Backfill`` looks for NULL, but the old release's rows would get 0."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=2)
    books.add(migrations.AddField("Book", "total", IntegerField(null=True)))
    books.add(Backfill("Book", "total", F("n") * 10), atomic=False)
    books.add(migrations.AlterField("Book", "total", IntegerField(db_default=0)))

    with refused_with("default-hides-rows") as error:
        migrate("--pre-deploy")
    assert "Remove the db_default from total" in str(error.value)
    assert applied() == ["0001"]

    books.correct(migrations.AlterField("Book", "total", IntegerField()))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('b', 5)")
    migrate()

    books.add(migrations.AlterField("Book", "total", IntegerField(db_default=0)))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('b', 5)")
    migrate()

    assert column("total") == [20, 50, 0]


def test_package_is_refused_and_deploys_with_downtime(books: Books) -> None:
    books.deploy("'a', 2", n=IntegerField())
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    books.add(migrations.AddField("Book", "total", IntegerField(null=True)))
    books.add(Backfill("Book", "total", F("n") * 10), atomic=False)
    books.add(migrations.AlterField("Book", "total", IntegerField(db_default=0)))

    with refused_with("default-hides-rows") as error:
        migrate("--pre-deploy")
    assert 'stop the old release and run "migrate"' in str(error.value)

    execute("INSERT INTO shop_book (title, n) VALUES ('b', 5)")
    migrate()
    assert column("total") == [20, 50]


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
    books.add(migrations.AddField("Book", "total", IntegerField(null=True)))
    books.add(Backfill("Book", "total", **options), atomic=False)
    books.add(migrations.AlterField("Book", "total", IntegerField(db_default=0)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('b', 5)")
    migrate()

    assert column("total") == totals


def test_field_of_the_old_release_may_get_a_db_default(books: Books) -> None:
    """The old release knows the field, so it writes NULL instead of the default."""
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
