"""``check`` accepts a change to something that may not have been deployed yet."""

from typing import Any

import pytest
from django.db import migrations, models

from syzygy.operations import RequiredStop
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.fields import char


@pytest.fixture(autouse=True)
def pages_are_added_in_0002(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", char(null=True)))


@pytest.mark.parametrize(
    "change",
    [
        migrations.RenameField("Book", "pages", "length"),
        migrations.AlterField("Book", "pages", models.IntegerField(null=True)),
    ],
    ids=["rename", "type"],
)
def test_change_to_a_new_field_is_accepted(books: Books, change: Any) -> None:
    books.add(change)

    run("check_migrations")
    assert "no issues" in run("check", "--tag", "syzygy")
    roll_out()


def test_changes_to_a_new_model_are_accepted(books: Books) -> None:
    key = "id", models.BigAutoField(primary_key=True)
    books.add(migrations.CreateModel("Shelf", [key, ("name", char())]))
    books.add(migrations.RenameModel("Shelf", "Rack"))
    books.add(migrations.RenameField("Rack", "name", "label"))

    run("check_migrations")
    assert "no issues" in run("check", "--tag", "syzygy")


def test_deployment_is_still_refused_if_the_field_is_deployed(books: Books) -> None:
    migrate()
    books.add(migrations.RenameField("Book", "pages", "length"))

    assert "rename-field" in refusal()
    assert "rename-field" in run("check_migrations", status=1)


def test_change_to_an_older_field_is_rejected(books: Books) -> None:
    books.add(
        migrations.RenameField("Book", "pages", "length"),
        migrations.RenameField("Book", "title", "name"),
    )

    assert "E001" in run("check", "--tag", "syzygy", status=1)


def test_field_in_the_baseline_is_deployed(books: Books, settings: Any) -> None:
    settings.MIGRATION_STAGES_BASELINE = {"shop": "0002_step"}
    books.add(migrations.RenameField("Book", "pages", "length"))

    assert "E001" in run("check", "--tag", "syzygy", status=1)


def test_field_before_a_required_stop_is_deployed(books: Books) -> None:
    books.add(RequiredStop())
    books.add(migrations.RenameField("Book", "pages", "length"))

    assert "E001" in run("check", "--tag", "syzygy", status=1)


def test_field_from_more_than_five_files_ago_is_deployed(books: Books) -> None:
    for _ in range(5):
        books.add()
    books.add(migrations.RenameField("Book", "pages", "length"))

    assert "E001" in run("check", "--tag", "syzygy", status=1)
