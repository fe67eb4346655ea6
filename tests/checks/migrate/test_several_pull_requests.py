"""Following the advice on pull requests that only conflict in the same deployment."""

import importlib
from typing import Any
from unittest.mock import patch

import pytest
from django.db import migrations
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.questioner import MigrationQuestioner
from django.db.models import IntegerField

from syzygy import Stage, operations
from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.fields import char
from tests.support.makemigrations import make
from tests.support.rollbacks import without
from tests.support.sql import column, execute, query
from tests.support.third_party import set_third_party

REGENERATE = "let makemigrations do the split"
KEEP_NAME = "Keep the old column or table name by setting db_column or db_table"
DEPLOY_EARLIER = "Deploy shop.0003_step in an earlier release"
TRIM_TITLES = migrations.RunSQL("UPDATE shop_book SET title = TRIM(title)", "")


def make_migrations(books: Books, edits: dict[str, Any]) -> None:
    """Edit the models, run ``makemigrations``, and confirm any rename.

    ``edits`` maps names like "Book.size" to fields, or to ``None`` to remove them.
    """
    models = changed(MigrationLoader(None).project_state(), edits)
    with patch.multiple(
        MigrationQuestioner,
        ask_rename=lambda *question: True,
        ask_rename_model=lambda *question: True,
    ):
        make(books.project, models, "--name", "generated")
    importlib.invalidate_caches()
    books.count = len(list(books.project.path("shop", "").parent.glob("0*.py")))


# A field is restricted before it's deployed, in a file with a post-deploy operation.


def test_new_field_can_become_required_in_a_second_migration(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    make_migrations(books, {"Book.size": IntegerField(null=True)})
    make_migrations(books, {"Book.size": IntegerField(default=7)})

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Old')")
    migrate()

    assert column("size") == [7, 7]


def test_new_required_field_is_moved_away_from_a_removal(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="Emma", code="a")
    make_migrations(books, {"Book.size": IntegerField(null=True)})
    make_migrations(books, {"Book.size": IntegerField(default=7), "Book.code": None})

    error = refusal()

    assert 'Move "Alter field size on book" to a new migration, and don\'t' in error
    assert REGENERATE not in error

    books.delete("0003_generated")
    books.add(migrations.RemoveField("Book", "code"))
    books.add(migrations.AlterField("Book", "size", IntegerField(default=7)))
    assert "no errors or warnings" in run("check_migrations")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, code) VALUES ('Old', 'b')")
    execute("INSERT INTO shop_book (title, size) VALUES ('New', 3)")
    migrate()

    assert column("size") == [7, 7, 3]
    assert books.column_names() == {"id", "title", "size"}


def test_moved_operation_waits_if_its_field_is_deployed_first(books: Books) -> None:
    """This is why the advice says not to declare a stage."""
    books.deploy(code=char())
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    books.add(migrations.RemoveField("Book", "code"))
    books.add(migrations.AlterField("Book", "size", IntegerField(default=7)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, code, size) VALUES ('Old', 'a', NULL)")
    migrate()

    assert column("size") == [7]


def test_new_longer_and_unique_field_is_moved_away_from_a_removal(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="Emma", code="a")
    make_migrations(books, {"Book.isbn": char(10, null=True)})
    isbn = char(13, null=True, unique=True)
    make_migrations(books, {"Book.isbn": isbn, "Book.code": None})

    error = refusal()

    assert 'Move "Alter field isbn on book" to a new migration' in error
    assert REGENERATE not in error

    books.delete("0003_generated")
    books.add(migrations.RemoveField("Book", "code"))
    books.add(migrations.AlterField("Book", "isbn", isbn))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, code) VALUES ('Old', 'b')")
    execute("INSERT INTO shop_book (title, isbn) VALUES ('New', '9780141439587')")
    migrate()

    assert column("isbn") == [None, None, "9780141439587"]


def test_file_that_also_adds_the_field_is_split_by_makemigrations(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="Emma", code="a")
    books.add(
        migrations.AddField("Book", "size", IntegerField(null=True)),
        migrations.AlterField("Book", "size", IntegerField(default=7)),
        migrations.RemoveField("Book", "code"),
    )

    assert REGENERATE in refusal()

    books.delete("0002_step")
    make_migrations(books, {"Book.size": IntegerField(default=7), "Book.code": None})
    roll_out()

    assert column("size") == [7]
    books.assert_same_as_django()


def test_file_that_adds_a_unique_field_is_split_by_makemigrations(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="Emma", code="a")
    isbn = char(13, null=True, unique=True)
    books.add(
        migrations.RemoveField("Book", "code"),
        migrations.AddField("Book", "isbn", isbn),
    )

    assert REGENERATE in refusal()

    books.delete("0002_step")
    make_migrations(books, {"Book.isbn": isbn, "Book.code": None})
    roll_out()

    assert column("isbn") == [None]
    books.assert_same_as_django()


# Something is renamed before it's deployed, behind a postponed migration.


@pytest.mark.parametrize(
    ("rename", "attributes"),
    [
        (operations.RenameField("Book", "size", "pages", stage=Stage.PRE_DEPLOY), {}),
        (migrations.RenameField("Book", "size", "pages"), {"stage": Stage.PRE_DEPLOY}),
    ],
    ids=["stage_of_operation", "stage_of_migration"],
)
def test_renamed_new_field_keeps_its_column(
    books: Books, rename: migrations.RenameField, attributes: dict[str, Any]
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(rename, **attributes)

    error = refusal()

    assert KEEP_NAME in error
    assert DEPLOY_EARLIER not in error

    books.delete("0004_step")
    pages = IntegerField(null=True, db_column="size")
    make_migrations(books, {"Book.size": None, "Book.pages": pages})
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Old')")
    execute("INSERT INTO shop_book (title, size) VALUES ('New', 3)")
    migrate()

    assert column("size") == [None, 3]


def test_renamed_new_model_keeps_its_table(books: Books) -> None:
    books.deploy()
    make_migrations(books, {"Tag.text": char()})
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(operations.RenameModel("Tag", "Label", stage=Stage.PRE_DEPLOY))

    assert KEEP_NAME in refusal()

    books.delete("0004_step")
    label = {"Label.text": char(), "Label": {"db_table": "shop_tag"}}
    make_migrations(books, {"Tag": None, **label})
    migrate("--pre-deploy")
    execute("INSERT INTO shop_tag (text) VALUES ('New')")
    migrate()

    assert query("SELECT text FROM shop_tag") == [("New",)]


def test_rename_that_keeps_its_column_can_wait_for_a_later_release(
    books: Books,
) -> None:
    books.deploy()
    size = IntegerField(null=True, db_column="size")
    books.add(migrations.AddField("Book", "size", size))
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(
        migrations.RenameField("Book", "size", "pages"),
        migrations.AddField("Book", "note", char(null=True)),
    )

    assert DEPLOY_EARLIER in refusal()

    with without(books, "shop.0004_step"):
        roll_out()
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, size) VALUES ('Old', 3)")
    migrate()

    assert column("size") == [3]


def test_rename_of_a_deployed_field_is_not_taken_for_a_new_one(books: Books) -> None:
    books.deploy(size=IntegerField(null=True))
    books.add(migrations.AddField("Book", "note", char(null=True)))
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(operations.RenameField("Book", "size", "pages", stage=Stage.PRE_DEPLOY))

    assert DEPLOY_EARLIER in refusal()


def test_third_party_models_are_not_to_be_edited(books: Books, settings: Any) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(TRIM_TITLES)
    books.add(migrations.RenameField("Book", "size", "pages"))
    set_third_party(books.monkeypatch, lambda label: True)
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0003_step": Stage.POST_DEPLOY}

    assert DEPLOY_EARLIER in refusal()


# A restriction is lifted before it's deployed.


def test_migration_between_the_two_is_deleted_with_them(books: Books) -> None:
    """Size becomes required, a note is added, and size is removed."""
    books.deploy(size=IntegerField(null=True))
    books.insert(title="Emma", size=None)
    make_migrations(books, {"Book.size": IntegerField(default=7)})
    make_migrations(books, {"Book.note": char(null=True)})
    make_migrations(books, {"Book.size": None})

    assert "delete both, along with any migrations that depend on them" in refusal()

    books.delete("0002_generated", "0003_generated", "0004_generated")
    make_migrations(books, {"Book.note": char(null=True), "Book.size": None})
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, size) VALUES ('Old', NULL)")
    execute("INSERT INTO shop_book (title, note) VALUES ('New', 'a')")
    migrate()

    assert column("note") == [None, None, "a"]
    assert books.column_names() == {"id", "title", "note"}
