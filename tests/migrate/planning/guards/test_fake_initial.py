"""``--pre-deploy --fake-initial`` doesn't take existing tables for new ones."""

from typing import Any

import pytest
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

    with refused_with("unrecorded-table") as refusal:
        migrate("--pre-deploy", "--fake-initial")
    assert '"migrate APP NAME --fake"' in str(refusal.value)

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


def create_note_model(**options: object) -> migrations.CreateModel:
    """Return the operation that creates a model with an ID and a nullable "n"."""
    fields: Any = [
        ("id", BigAutoField(primary_key=True)),
        ("n", IntegerField(null=True)),
    ]
    return migrations.CreateModel("Note", fields, options)


def test_unrecorded_table_is_found_by_its_own_name(books: Books) -> None:
    books.deploy()
    execute("CREATE TABLE legacy (id bigint PRIMARY KEY, n integer)")
    books.add(
        migrations.AlterModelOptions("Book", {}),
        create_note_model(db_table="legacy"),
        name="note",
        initial=True,
    )
    books.add(migrations.RemoveField("Note", "n"))

    with refused_with("unrecorded-table"):
        migrate("--pre-deploy", "--fake-initial")
    execute("SELECT n FROM legacy")  # The column still exists.


def test_unrecorded_table_without_later_migrations_is_faked(books: Books) -> None:
    books.deploy()
    execute("CREATE TABLE legacy (id bigint PRIMARY KEY, n integer)")
    books.add(
        migrations.AlterModelOptions("Book", {}),
        create_note_model(db_table="legacy"),
        name="note",
        initial=True,
    )

    assert "0002_note... FAKED" in migrate("--pre-deploy", "--fake-initial")


def test_table_of_an_unmanaged_model_needs_no_record(books: Books) -> None:
    books.deploy()
    execute("CREATE TABLE legacy (id bigint PRIMARY KEY, n integer)")
    books.add(
        migrations.AlterModelOptions("Book", {}),
        create_note_model(db_table="legacy", managed=False),
        name="note",
        initial=True,
    )
    books.add(migrations.RemoveField("Note", "n"))

    migrate("--pre-deploy", "--fake-initial")
    execute("SELECT n FROM legacy")  # The column still exists.
