"""A release with many errors that no edit resolves is offered a maintenance window."""

import re
from typing import Any

import pytest
from django.db import migrations, models

from syzygy import Stage
from syzygy.operations import Backfill, RequiredStop
from tests.support.books import Books
from tests.support.commands import refusal, run
from tests.support.fields import char

HEADLINE = "This release can go out with downtime instead."


@pytest.fixture(autouse=True)
def deployed_book(books: Books) -> None:
    books.deploy(pages=char(), year=char(), price=char())
    books.insert(title="Emma", pages="474", year="1815", price="5")


def make_integer(*names: str) -> list[Any]:
    return [
        migrations.AlterField("Book", name, models.IntegerField()) for name in names
    ]


@pytest.mark.parametrize("command", ["migrate --pre-deploy", "check_migrations"])
def test_following_the_last_note_deploys_the_release(
    books: Books, settings: Any, command: str
) -> None:
    books.count_as_large()
    books.add(*make_integer("pages", "year"))
    books.add(*make_integer("price"))

    output = " ".join(run(*command.split(), status=1).split())

    _, note = output.split(HEADLINE)
    assert "error:" not in note
    entries = re.findall(r'"(shop\.\w+)": Stage\.(\w+),', note)
    settings.MIGRATION_STAGES_OVERRIDE = {name: Stage[stage] for name, stage in entries}
    [advised] = re.findall(r'Run "(migrate [^"]*)"', note)
    run(*advised.split())
    books.assert_same_as_django()
    assert "E001" not in run("check", "--tag", "syzygy")


def test_command_names_the_database(books: Books) -> None:
    books.add(*make_integer("pages", "year", "price"))

    output = run("check_migrations", "--database", "other", status=1)

    assert '"migrate --allow-long-locks --database other"' in " ".join(output.split())


def test_errors_that_downtime_does_not_resolve_are_named(books: Books) -> None:
    books.add(*make_integer("pages", "year", "price"))
    books.add(migrations.AddField("Book", "code", char(unique=True, default="")))

    _, note = " ".join(refusal().split()).split(HEADLINE)

    assert "Fix add-unique-field" in note


def test_few_errors_get_no_offer(books: Books) -> None:
    books.add(*make_integer("pages", "year"))

    assert HEADLINE not in refusal()


def test_errors_with_small_fixes_get_no_offer(books: Books) -> None:
    for name in ("pages", "year", "price"):
        books.add(Backfill("Book", name, value="1", where=models.Q(title="")))

    assert HEADLINE not in run("check_migrations", status=1)


def test_releases_that_must_stay_apart_get_no_offer(books: Books) -> None:
    books.add(*make_integer("pages", "year", "price"))
    books.add(RequiredStop())

    assert HEADLINE not in refusal()


def test_whole_history_gets_no_offer(books: Books) -> None:
    books.add(*make_integer("pages", "year", "price"))

    assert HEADLINE not in run("check_migrations", "--all", status=1)
