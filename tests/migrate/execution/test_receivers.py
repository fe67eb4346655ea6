"""A failed command names the ``post_migrate`` receivers that will never be called.

A receiver that a migration connects is lost if the command exits before the signal.
"""

from collections.abc import Iterator
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.models import IntegerField
from django.db.models.signals import post_migrate

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.interference import before, press_ctrl_c
from tests.support.sql import column, execute


def set_titles_to_done(**arguments: Any) -> None:
    execute("UPDATE shop_book SET title = 'done'")


def connect_post_migrate_receiver(apps: Any, editor: Any) -> None:
    post_migrate.connect(set_titles_to_done)


@pytest.fixture(autouse=True)
def _enable_post_migrate(books: Books, settings: Any) -> Iterator[None]:
    # Django only sends the signal for apps that have a models module.
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    yield
    post_migrate.disconnect(set_titles_to_done)


def migrate_and_fail(*arguments: str) -> str:
    """Return the command's error, and disconnect the receiver as exiting would."""
    with pytest.raises(CommandError) as error:
        migrate(*arguments)
    assert post_migrate.disconnect(set_titles_to_done)
    return str(error.value)


@pytest.mark.parametrize("arguments", [[], ["--pre-deploy"]])
def test_lost_receiver_is_named_and_can_be_connected_again(
    books: Books, arguments: list[str]
) -> None:
    """0002 connects a ``post_migrate`` receiver that sets every title to "done".

    0003 then fails on a missing table, and ``migrate_and_fail()`` disconnects the
    receiver, as exiting would. The rerun doesn't repeat 0002, so the title stays "a"
    until a new migration connects the receiver again.
    """
    books.deploy()
    books.insert(title="a")
    connect = migrations.RunPython(connect_post_migrate_receiver)
    books.add(connect, name="connect", stage=Stage.PRE_DEPLOY)
    books.add(
        migrations.RunSQL(
            "UPDATE shop_book SET title = title WHERE id IN (SELECT n FROM missing)"
        ),
        stage=Stage.PRE_DEPLOY,
    )

    message = migrate_and_fail(*arguments)

    receiver = f"- {__name__}.set_titles_to_done, from shop.0002_connect"
    assert message.count(receiver) == 1
    assert "add a migration that connects it again" in message

    execute("CREATE TABLE missing (n integer)")
    migrate(*arguments)
    assert column("title") == ["a"]

    books.add(connect, name="reconnect", stage=Stage.PRE_DEPLOY)
    migrate(*arguments)
    assert column("title") == ["done"]


def test_receiver_of_the_failed_migration_is_lost_only_if_that_is_resumed(
    books: Books,
) -> None:
    """MySQL resumes after ``RunPython``. The other databases run it again.

    The function connects a ``post_migrate`` receiver that sets the title to "done", and
    ``migrate_and_fail()`` disconnects it, as exiting would. On MySQL, the error names
    the receiver and the title stays "a". Elsewhere, it isn't named, and it runs.
    """
    books.deploy()
    books.insert(title="a")
    pages = migrations.AddField("Book", "pages", IntegerField(null=True))
    books.add(
        migrations.RunPython(connect_post_migrate_receiver), pages, name="connect"
    )
    execute("ALTER TABLE shop_book RENAME TO away")  # Make AddField fail.

    message = migrate_and_fail()
    execute("ALTER TABLE away RENAME TO shop_book")
    if connection.vendor == "mysql":
        migrate("--resume-at", "shop.0002_connect:2")
    else:
        migrate()

    is_lost = column("title") == ["a"]
    assert is_lost is (connection.vendor == "mysql")
    receiver = f"- {__name__}.set_titles_to_done, from shop.0002_connect"
    assert (receiver in message) is is_lost


def test_interruption_names_the_lost_receiver(books: Books) -> None:
    """0002 connects the receiver ``set_titles_to_done``, and Ctrl-C stops 0003.

    A rerun wouldn't repeat 0002, so a note on the exception names the receiver.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(connect_post_migrate_receiver), name="connect")
    books.add(
        migrations.RunSQL(
            "UPDATE shop_book SET title = title WHERE id IN (SELECT n FROM missing)"
        )
    )

    with (
        before("UPDATE shop_book", press_ctrl_c),
        pytest.raises(KeyboardInterrupt) as error,
    ):
        migrate()

    receiver = f"- {__name__}.set_titles_to_done, from shop.0002_connect"
    assert receiver in "\n".join(error.value.__notes__)
