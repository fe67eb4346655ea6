"""A DateField becomes a DateTimeField, and its index or constraint is removed."""

from datetime import date
from typing import Any
from unittest.mock import patch

import pytest
from django.db import models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute

each_index_or_constraint_on_day = pytest.mark.parametrize(
    "options",
    [
        {"unique_together": {("title", "day")}},
        {
            "constraints": [
                models.UniqueConstraint(fields=["title", "day"], name="daily")
            ]
        },
        {
            "constraints": [
                models.CheckConstraint(
                    condition=models.Q(day__gt=date(2000, 1, 1)), name="recent"
                )
            ]
        },
        {"indexes": [models.Index(fields=["title", "day"], name="by_day")]},
    ],
    ids=["together", "unique", "check", "index"],
)


def makemigrations_for_day_as_datetime_in_column_moment() -> None:
    """Make ``day`` a DateTimeField in the column "moment", without any Meta options."""
    state = MigrationLoader(None).project_state()
    book = state.models["shop", "book"]
    book.fields["day"] = models.DateTimeField(db_column="moment")
    book.options = {"indexes": [], "constraints": []}
    with patch.object(ProjectState, "from_apps", return_value=state):
        run("makemigrations", "shop", "--noinput")


@each_index_or_constraint_on_day
def test_conversion_is_written_and_deployed(
    books: Books, settings: Any, options: dict[str, Any]
) -> None:
    """Dates are converted in UTC, whatever the project's time zone is.

    ``options`` gives Book an index or a constraint on "day". The generated migrations
    remove it, and convert the dates to datetimes in the column "moment".
    """
    settings.TIME_ZONE = "Asia/Tokyo"
    books.deploy(options=options, day=models.DateField())
    books.insert(title="a", day="2020-05-05")

    makemigrations_for_day_as_datetime_in_column_moment()
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, day) VALUES ('a', '2020-05-06')")
    execute("INSERT INTO shop_book (title, moment) VALUES ('a', '2020-05-05 23:00:00')")
    assert [day.day for day in column("day")] == [5, 6, 5]

    migrate()
    hours = [(moment.day, moment.hour) for moment in column("moment")]
    assert hours == [(5, 0), (6, 0), (5, 23)]

    # Django can't add the required column to a table with rows.
    books.execute_in_both("DELETE FROM shop_book")
    books.assert_same_as_django()


@each_index_or_constraint_on_day
def test_conversion_is_rolled_back(books: Books, options: dict[str, Any]) -> None:
    """``options`` gives Book an index or a constraint on "day". The generated
    migrations remove it, and convert the dates to datetimes in the column "moment".
    """
    books.deploy(options=options, day=models.DateField())
    books.insert(title="a", day="2020-05-05")

    makemigrations_for_day_as_datetime_in_column_moment()
    migrate()
    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    assert column("day") == column("day", "other")
    assert schema() == schema("other")
