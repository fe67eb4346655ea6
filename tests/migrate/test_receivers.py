"""A command that fails names the receivers of ``post_migrate`` that it loses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.models import IntegerField
from django.db.models.signals import post_migrate

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.interference import before
from tests.support.sql import column, execute

NEEDS_TABLE = migrations.RunSQL(
    "UPDATE shop_book SET title = title WHERE id IN (SELECT n FROM t)"
)
LOST = f"- {__name__}.fill_titles, from shop.0002_step"


def fill_titles(**arguments: Any) -> None:
    execute("UPDATE shop_book SET title = 'done'")


def connect(apps: Any, editor: Any) -> None:
    post_migrate.connect(fill_titles)


@pytest.fixture(autouse=True)
def _deployed(books: Books, settings: Any) -> Iterator[None]:
    # Django sends the signal only for apps that have a module of models.
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    books.deploy()
    books.insert(title="a")
    yield
    post_migrate.disconnect(fill_titles)


def fail(*arguments: str) -> str:
    """Return the error of the command, and lose its receiver as its process would."""
    with pytest.raises(CommandError) as error:
        migrate(*arguments)
    assert post_migrate.disconnect(fill_titles)
    return str(error.value)


@pytest.mark.parametrize("arguments", [[], ["--pre-deploy"]])
def test_lost_receiver_is_named_and_can_be_connected_again(
    books: Books, arguments: list[str]
) -> None:
    books.add(migrations.RunPython(connect))
    books.add(NEEDS_TABLE)
    message = fail(*arguments)
    assert message.count(LOST) == 1
    assert "add a migration that connects it again" in message
    execute("CREATE TABLE t (n integer)")
    migrate(*arguments)
    assert column("title") == ["a"]
    books.add(migrations.RunPython(connect))
    migrate(*arguments)
    assert column("title") == ["done"]


def test_receiver_of_the_failed_migration_is_lost_only_if_that_is_resumed(
    books: Books,
) -> None:
    pages = migrations.AddField("Book", "pages", IntegerField(null=True))
    books.add(migrations.RunPython(connect), pages)
    execute("ALTER TABLE shop_book RENAME TO away")
    message = fail()
    execute("ALTER TABLE away RENAME TO shop_book")
    if connection.vendor == "mysql":
        migrate("--resume-at", "shop.0002_step:2")
    else:
        migrate()
    is_lost = column("title") == ["a"]
    assert is_lost is (connection.vendor == "mysql")
    assert (LOST in message) is is_lost


def test_interruption_names_the_lost_receiver(books: Books) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    books.add(migrations.RunPython(connect))
    books.add(NEEDS_TABLE)
    with (
        before("UPDATE shop_book", interrupt),
        pytest.raises(KeyboardInterrupt) as error,
    ):
        migrate()
    assert LOST in "\n".join(error.value.__notes__)
