"""``--pre-deploy --fake-initial`` doesn't take existing tables for new ones."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import BigAutoField, IntegerField

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.sql import applied, column, execute


@pytest.mark.parametrize("has_other_app", [False, True])
def test_unrecorded_table_keeps_its_column(books: Books, has_other_app: bool) -> None:
    if has_other_app:
        books.project.add("press", "0001_step", [])
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    execute("DELETE FROM django_migrations WHERE app = 'shop'")
    books.add(migrations.RemoveField("Book", "n"))
    with pytest.raises(CommandError, match='"migrate APP NAME --fake"'):
        migrate("--pre-deploy", "--fake-initial")
    migrate("shop", "0001", "--fake")
    migrate("--pre-deploy", "--fake-initial")
    books.execute_in_both("INSERT INTO shop_book (title, n) VALUES ('b', 2)")
    assert column("n") == [1, 2]
    migrate()
    books.assert_same_as_django()


def test_database_with_unrelated_tables_is_new(books: Books) -> None:
    execute("CREATE TABLE legacy (id integer)")
    books.add(migrations.CreateModel("Book", [("id", BigAutoField(primary_key=True))]))
    books.add(migrations.DeleteModel("Book"))
    migrate("--pre-deploy", "--fake-initial")
    assert applied() == ["0001", "0002"]


@pytest.fixture
def legacy(books: Books) -> Books:
    """The books have migrations, and another table has none yet."""
    books.deploy()
    execute("CREATE TABLE legacy (id bigint PRIMARY KEY, n integer)")
    return books


def adopt(books: Books, **options: object) -> None:
    fields: Any = [
        ("id", BigAutoField(primary_key=True)),
        ("n", IntegerField(null=True)),
    ]
    creation = migrations.CreateModel("Note", fields, {"db_table": "legacy", **options})
    books.add(migrations.AlterModelOptions("Book", {}), creation, initial=True)


def test_unrecorded_table_is_found_by_its_own_name(legacy: Books) -> None:
    adopt(legacy)
    legacy.add(migrations.RemoveField("Note", "n"))
    with refused_with("unrecorded-table"):
        migrate("--pre-deploy", "--fake-initial")
    execute("SELECT n FROM legacy")


def test_unrecorded_table_without_later_migrations_is_faked(legacy: Books) -> None:
    adopt(legacy)
    assert "0002_step... FAKED" in migrate("--pre-deploy", "--fake-initial")


def test_table_of_an_unmanaged_model_needs_no_record(legacy: Books) -> None:
    adopt(legacy, managed=False)
    legacy.add(migrations.RemoveField("Note", "n"))
    migrate("--pre-deploy", "--fake-initial")
    execute("SELECT n FROM legacy")
