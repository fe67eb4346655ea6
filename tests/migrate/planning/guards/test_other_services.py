"""Two services share a database. One has the app "shop", and the other has "press"."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import F, IntegerField
from django.test import override_settings

from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, read_status
from tests.support.diagnostics import find_warnings, read_warnings
from tests.support.fields import char
from tests.support.interference import before_statement, cancel
from tests.support.marks import only_mysql
from tests.support.sql import column, execute, query, run_advised_sql

CREATE_NOTE = migrations.CreateModel(
    "Note", [("id", IntegerField(primary_key=True)), ("text", char())]
)
REMOVE_TEXT = migrations.RemoveField("Note", "text")


def migrate_press(*arguments: str) -> str:
    with override_settings(INSTALLED_APPS=["syzygy", "tests.press"]):
        return migrate(*arguments)


@pytest.fixture(autouse=True)
def two_services(books: Books, settings: Any) -> None:
    """Deploy a book and then a note, and make ``migrate()`` run as "shop"."""
    books.deploy("'Emma'")
    settings.INSTALLED_APPS = ["syzygy", "tests.shop"]
    books.project.add("press", "0001_initial", [CREATE_NOTE])
    migrate_press()
    execute("INSERT INTO press_note (id, text) VALUES (1, 'a')")


@pytest.mark.parametrize("arguments", [["--pre-deploy"], [], ["--plan"]], ids=str)
def test_rollout_of_another_service_is_not_a_leftover(
    books: Books, arguments: list[str]
) -> None:
    books.project.add("press", "0002_remove", [REMOVE_TEXT])
    migrate_press("--pre-deploy")

    assert not find_warnings(migrate(*arguments))

    # Both releases of "press" can still write, and it finishes its own deployment.
    execute("INSERT INTO press_note (id, text) VALUES (2, 'b')")
    execute("INSERT INTO press_note (id) VALUES (3)")
    migrate_press()
    assert query("SELECT * FROM press_note ORDER BY id") == [(1,), (2,), (3,)]


def test_app_with_migrations_disabled_is_left_to_the_other_service(
    books: Books, settings: Any
) -> None:
    books.project.add("press", "0002_remove", [REMOVE_TEXT])
    migrate_press("--pre-deploy")
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]
    settings.MIGRATION_MODULES = {**books.project.packages, "press": None}

    assert not find_warnings(migrate())


def test_status_leaves_the_advice_on_leftovers_to_their_own_service(
    books: Books,
) -> None:
    """The other service deletes a postponed migration, and deploys a different one."""
    books.project.add("press", "0002_remove", [REMOVE_TEXT])
    migrate_press("--pre-deploy")
    books.project.path("press", "0002_remove").unlink()
    books.project.add("press", "0002_other", [])
    migrate_press()

    assert read_status()["next"] == (
        "There's nothing to run from this code, which doesn't migrate press. For "
        "advice on the temporary changes, run --status from code that does."
    )
    assert '"migrate press 0002_other"' in migrate_press("--status")


def test_finished_deployment_of_another_service_is_not_to_be_rolled_back(
    books: Books,
) -> None:
    """Rolling "press" back to a release of "shop" would drop press_note.

    The warning remains, because "press" could also be a newer release's new app.
    """
    books.project.add("press", "0002_remove", [REMOVE_TEXT])
    migrate_press("--pre-deploy")
    migrate_press()

    warning = read_warnings(migrate("--pre-deploy"))

    assert "press.0002_remove" in warning
    assert "--rollback-to" not in warning


def test_rollback_keeps_the_sync_triggers_of_another_service(books: Books) -> None:
    old_release = read_status()["release"]["fingerprint"]
    books.add(migrations.AddField("Book", "pages", IntegerField(default=3)))
    migrate()
    conversion = [
        migrations.AddField("Note", "body", char()),
        ConvertFields("Note", {"body": F("text")}, {"text": F("body")}),
        REMOVE_TEXT,
    ]
    books.project.add("press", "0002_convert", conversion)
    migrate_press("--pre-deploy")

    migrate("--pre-deploy", "--rollback-to", old_release)
    migrate("--rollback-to", old_release)

    assert books.column_names() == {"id", "title"}
    execute("UPDATE press_note SET text = 'b'")
    assert query("SELECT text, body FROM press_note") == [("b", "b")]
    migrate_press()
    assert query("SELECT * FROM press_note") == [(1, "b")]


@only_mysql
def test_interrupted_migration_of_another_service_is_left_to_it(books: Books) -> None:
    """The other service has created a table and dropped a column when it stops."""
    old_release = read_status()["release"]["fingerprint"]
    books.add(migrations.AddField("Book", "pages", IntegerField(default=3)))
    migrate()
    operations = [
        migrations.CreateModel("Tag", [("id", IntegerField(primary_key=True))]),
        REMOVE_TEXT,
        migrations.AddField("Note", "rank", IntegerField(null=True)),
    ]
    books.project.add("press", "0002_change", operations)
    with before_statement("ALTER.* ADD COLUMN", cancel), pytest.raises(CommandError):
        migrate_press()

    output = migrate("--rollback-to", old_release)

    assert "Interrupted and only partially applied: apply press.0002_change" in output
    assert "--resume-at" not in output
    migrate_press()
    assert query("SELECT * FROM press_note") == [(1, None)]


def test_rollback_leaves_the_deployment_of_another_service_open(books: Books) -> None:
    old_release = read_status()["release"]["fingerprint"]
    books.add(migrations.AddField("Book", "pages", IntegerField(default=3)))
    migrate()
    books.project.add("press", "0002_remove", [REMOVE_TEXT])
    migrate_press("--pre-deploy")

    migrate("--pre-deploy", "--rollback-to", old_release)
    migrate("--rollback-to", old_release)

    assert books.column_names() == {"id", "title"}
    status = migrate_press("--status")
    assert 'Once the old release has stopped, run "migrate"' in status


def test_rollback_ends_the_deployment_of_an_app_that_its_target_has(
    books: Books,
) -> None:
    """One service had both apps, began to remove a field, and then dropped "press"."""
    with override_settings(INSTALLED_APPS=["syzygy", "tests.shop", "tests.press"]):
        migrate()
        old_release = read_status()["release"]["fingerprint"]
        books.project.add("press", "0002_remove", [REMOVE_TEXT])
        migrate("--pre-deploy")
    books.add(migrations.AddField("Book", "pages", IntegerField(default=3)))
    migrate("--pre-deploy")

    migrate("--pre-deploy", "--rollback-to", old_release)
    migrate("--rollback-to", old_release)

    assert query("SELECT id FROM syzygy_rollout WHERE status = 'expanded'") == []


def test_installed_app_without_a_migrations_package_still_gets_advice(
    books: Books, settings: Any
) -> None:
    """Between the stages, "press" loses its models and its whole migrations folder."""
    books.project.add("press", "0002_remove", [REMOVE_TEXT])
    migrate_press("--pre-deploy")
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]
    settings.MIGRATION_MODULES = {"shop": books.project.packages["shop"]}

    output = migrate()
    run_advised_sql(output)

    assert "press_note won't be cleaned up" in read_warnings(output)
    assert not find_warnings(migrate())
    assert column("title") == ["Emma"]
