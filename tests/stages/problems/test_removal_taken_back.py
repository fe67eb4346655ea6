"""Following the advice on a postponed removal that's taken back keeps the data."""

import subprocess
from typing import Any
from unittest.mock import patch

import pytest
from django.db import migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import read_warnings
from tests.support.plugin import require_program
from tests.support.schema import schema
from tests.support.sql import column, execute, query

ADVICE_TO_TAKE_BACK_THE_REMOVAL = (
    "To cancel a removal that no deployed database has applied"
)


def rerun_makemigrations(last_name: str) -> str:
    """Run ``makemigrations`` with the models as they were after this migration."""
    state = MigrationLoader(None).project_state(("shop", last_name))
    with patch.object(ProjectState, "from_apps", return_value=state):
        return run("makemigrations", "shop", "--noinput")


def delete_operations(books: Books, name: str) -> None:
    """Empty a migration's list of operations, and keep the file."""
    path = books.project.path("shop", name)
    head, _, _ = path.read_text().partition("operations = [")
    books.project.forget("shop", name)
    books.project.write("shop", name, f"{head}operations = []\n")


def test_field_keeps_its_values(books: Books) -> None:
    """A field is added again while its removal is still postponed.

    The error says to empty both migrations, and doing so keeps the data.
    """
    books.deploy(pages=models.IntegerField(db_index=True))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove")
    books.add(migrations.AddField("Book", "price", models.IntegerField(null=True)))
    migrate("--pre-deploy")
    pages = models.IntegerField(db_index=True, default=0)
    books.add(
        migrations.AddField("Book", "pages", pages, preserve_default=False), name="add"
    )

    error = run("migrate", "--pre-deploy", status=1)
    delete_operations(books, "0002_remove")
    delete_operations(books, "0004_add")
    assert "No changes detected" in rerun_makemigrations("0003_step")
    roll_out()

    assert f"help: {ADVICE_TO_TAKE_BACK_THE_REMOVAL}" in error
    assert "which drops any columns and tables that it removed" in error
    assert column("pages") == [474]
    books.assert_same_as_django()


def test_values_that_the_release_without_the_field_omitted_are_filled(
    books: Books,
) -> None:
    """Rows inserted without "pages" get its default once the removal is taken back."""
    books.deploy(pages=models.IntegerField(default=1))
    books.insert(title="Emma", pages=474)
    before = schema()
    books.add(migrations.RemoveField("Book", "pages"), name="remove")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Sanditon')")

    delete_operations(books, "0002_remove")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Lady Susan')")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Persuasion', 249)")
    migrate()

    assert column("pages") == [474, 1, 1, 249]
    assert schema() == before


@pytest.mark.parametrize(
    ("options", "table"), [({}, "shop_tag"), ({"db_table": "tags"}, "tags")]
)
def test_model_keeps_its_rows(
    books: Books, options: dict[str, Any], table: str
) -> None:
    """A model is created again while its deletion is still postponed.

    The error says to empty both migrations, and doing so keeps the data.
    """
    books.deploy()
    fields: Any = [("id", models.BigAutoField(primary_key=True))]
    books.add(migrations.CreateModel("Tag", fields, options), name="tag")
    roll_out()
    execute(f"INSERT INTO {table} (id) VALUES (7)")
    books.add(migrations.DeleteModel("Tag"), name="remove")
    books.add(migrations.AddField("Book", "price", models.IntegerField(null=True)))
    migrate("--pre-deploy")
    books.add(migrations.CreateModel("Tag", fields, options), name="add")

    error = run("migrate", "--pre-deploy", status=1)
    delete_operations(books, "0003_remove")
    delete_operations(books, "0005_add")
    roll_out()

    assert ADVICE_TO_TAKE_BACK_THE_REMOVAL in error
    assert query(f"SELECT id FROM {table}") == [(7,)]


@pytest.mark.parametrize(
    ("db_table", "table"), [(None, "shop_book_sequels"), ("sequels", "sequels")]
)
def test_many_to_many_field_keeps_its_rows(
    books: Books, db_table: str | None, table: str
) -> None:
    """A field is added again while its removal is still postponed.

    The error says to empty both migrations, and doing so keeps the data.
    """
    books.deploy()
    books.insert(title="Emma")
    sequels: Any = models.ManyToManyField("shop.Book", db_table=db_table)
    books.add(migrations.AddField("Book", "sequels", sequels), name="sequels")
    roll_out()
    execute(f"INSERT INTO {table} (from_book_id, to_book_id) VALUES (1, 1)")
    before = schema()
    books.add(migrations.RemoveField("Book", "sequels"), name="remove")
    migrate("--pre-deploy")
    books.add(migrations.AddField("Book", "sequels", sequels), name="add")

    error = run("migrate", "--pre-deploy", status=1)
    delete_operations(books, "0003_remove")
    delete_operations(books, "0004_add")
    assert "No changes detected" in rerun_makemigrations("0002_sequels")
    roll_out()

    assert ADVICE_TO_TAKE_BACK_THE_REMOVAL in error
    assert query(f"SELECT from_book_id, to_book_id FROM {table}") == [(1, 1)]
    assert schema() == before


def test_check_migrations_explains_how_to_take_back_a_committed_removal(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deleting or emptying the migration causes a warning until it's ignored."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove")
    migrate("--pre-deploy")
    monkeypatch.chdir(books.project.folder)
    git = require_program("git"), "-c", "user.name=x", "-c", "user.email=x@example.com"
    for arguments in (["init"], ["add", "."], ["commit", "--message", "Remove pages"]):
        subprocess.run([*git, *arguments], check=True, capture_output=True)
    path = books.project.path("shop", "0002_remove")
    source = path.read_text()

    books.delete("0002_remove")
    after_deleting = run("check_migrations", "--since", "HEAD")
    books.project.write("shop", "0002_remove", source)
    delete_operations(books, "0002_remove")
    after_editing = run("check_migrations", "--since", "HEAD")
    path.write_text(f"{path.read_text()}# syzygy: ignore[edited-migration]\n")
    after_ignoring = run("check_migrations", "--since", "HEAD")
    roll_out()

    assert ADVICE_TO_TAKE_BACK_THE_REMOVAL in read_warnings(
        after_deleting, "edited-migration"
    )
    assert ADVICE_TO_TAKE_BACK_THE_REMOVAL in read_warnings(
        after_editing, "edited-migration"
    )
    assert not read_warnings(after_ignoring)
    assert column("pages") == [474]
