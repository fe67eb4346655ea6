"""The advice for a random default gives each row its own value."""

import random
import re
from textwrap import dedent, indent
from typing import Any
from uuid import uuid4

import pytest
from django.db import migrations
from django.db.migrations.loader import MigrationLoader
from django.db.models import UUIDField

from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.fields import char
from tests.support.makemigrations import make
from tests.support.pasting import paste
from tests.support.sources import write
from tests.support.sql import column, execute
from tests.support.third_party import set_third_party

COLORS = ["red", "green", "blue"]


def pick_color() -> str:
    return random.choice(COLORS)


def fill_tokens(apps: Any, editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects
    for book in books.all():
        books.filter(pk=book.pk).update(token=uuid4())


def load_books() -> Any:
    """Return the manager of the release that has the current migration files."""
    return MigrationLoader(None).project_state().apps.get_model("shop.Book").objects


def test_default_with_few_values_is_backfilled_as_advised(books: Books) -> None:
    books.deploy(*["'Emma'"] * 60)
    old = load_books()
    books.add(migrations.AddField("book", "color", char(default=pick_color)))
    [error] = find_diagnostics(refusal(), "error", "shared-default")
    help_text, _, _ = error.partition("note:")
    assert "unique=True" not in help_text

    books.correct(migrations.AddField("book", "color", char(null=True)))
    operations = " ".join(re.findall(r"(?:Backfill|migrations.AlterField)\(.*", error))
    field = "models.CharField(max_length=20, default=DEFAULT)"
    head = f"from {__name__} import pick_color as DEFAULT\nFIELD = {field}"
    write(books, 3, operations, "atomic = False", head)
    run("check_migrations")
    migrate("--pre-deploy")
    old.create(title="old")
    load_books().create(title="new", color="pink")
    migrate()

    *others, new = column("color")
    assert set(others) == set(COLORS)
    assert new == "pink"


def test_unique_uuid_from_djangos_how_to_is_replaced_as_advised(books: Books) -> None:
    books.deploy("'Emma'", "'Kim'")
    old = load_books()
    token = UUIDField(default=uuid4, unique=True)
    models = changed(MigrationLoader(None).project_state(), {"Book.token": token})
    books.add(migrations.AddField("Book", "token", UUIDField(default=uuid4, null=True)))
    books.add(migrations.RunPython(fill_tokens, migrations.RunPython.noop))
    books.add(migrations.AlterField("Book", "token", token))
    for output in refusal(), run("check_migrations", status=1):
        for code in "shared-default", "add-unique-field":
            [error] = find_diagnostics(output, "error", code)
            assert "help: Delete the migrations that add token, fill it" in error

    books.delete("0002_step", "0003_step", "0004_step")
    make(books.project, models)
    run("check_migrations")
    migrate("--pre-deploy")
    old.create(title="old")
    old.create(title="old")
    load_books().create(title="new")
    migrate()

    assert len(set(column("token")) - {None}) == 5


@pytest.mark.parametrize("is_new", [True, False], ids=["added", "becomes required"])
def test_token_of_a_package_is_replaced_as_advised(
    books: Books, settings: Any, is_new: bool
) -> None:
    """The package is ``shop``, and the project's own app is ``press``."""
    if is_new:
        books.deploy("'Emma'", "'Kim'")
    else:
        books.deploy("'Emma', NULL", "'Kim', NULL", token=UUIDField(null=True))
    old = load_books()
    set_third_party(books.monkeypatch, lambda label: label == "shop")
    operation = migrations.AddField if is_new else migrations.AlterField
    books.add(operation("book", "token", UUIDField(default=uuid4)))
    error = refusal()
    assert find_codes(error, "error") == ["shared-default"]
    assert "without --pre-deploy" not in error

    [code] = re.findall(r"(?s)\n( +rows = .*get_default\(\)\))", error)
    source = f"""\
from django.db import migrations, models
from syzygy import Stage
def replace(apps, schema_editor):
{indent(dedent(code), "    ")}
class Migration(migrations.Migration):
    stage = Stage.POST_DEPLOY
    atomic = False
    dependencies = [("shop", "0002_step")]
    operations = [migrations.RunPython(replace, migrations.RunPython.noop)]
"""
    books.project.write("press", "0001_tokens", source)
    paste("MIGRATION_IGNORED_CHECKS", error, settings)
    migrate("--pre-deploy")
    old.create(title="old")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    issued = load_books().create(title="new").token
    migrate()

    assert len(set(column("token")) - {None}) == 5
    assert load_books().get(title="new").token == issued
