"""Every time that a command prints has a time zone."""

import re
from datetime import UTC, datetime
from typing import Any

import pytest
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, read_status, run

pytestmark = pytest.mark.parametrize("use_tz", [True, False])


def test_releases_are_listed_in_utc(books: Books, settings: Any, use_tz: bool) -> None:
    settings.TIME_ZONE = "America/Chicago"
    settings.USE_TZ = use_tz
    start = datetime.now(UTC).replace(second=0, microsecond=0)
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    migrate()

    output = run("migrate", "--rollback-to", status=2)

    [time] = re.findall(r"  (\S+ \S+) UTC  this code", output)
    assert start <= datetime.fromisoformat(f"{time}Z") <= datetime.now(UTC)


def test_times_in_json_are_in_utc(books: Books, settings: Any, use_tz: bool) -> None:
    settings.TIME_ZONE = "America/Chicago"
    settings.USE_TZ = use_tz
    start = datetime.now(UTC)
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=0)))
    migrate("--pre-deploy")

    during = read_status()
    migrate()
    after = read_status()

    for time in (
        during["temporary"][0]["since"],
        after["releases"][-1]["first_seen"],
        after["rollouts"][-1]["began"],
        after["rollouts"][-1]["ended"],
    ):
        assert time.endswith("+00:00")
        assert start <= datetime.fromisoformat(time) <= datetime.now(UTC)
