"""Old code can't be deployed after a newer release has dropped one of its tables."""

from typing import Any

import pytest
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import find_warnings
from tests.support.marks import only_postgresql
from tests.support.rollbacks import find_commands
from tests.support.sql import execute, query


def create_note_model(**options: Any) -> migrations.CreateModel:
    fields: list[Any] = [("id", models.IntegerField(primary_key=True))]
    return migrations.CreateModel("Note", fields, options)


@pytest.mark.parametrize(
    ("removal", "table"),
    [
        (migrations.DeleteModel("Note"), "shop_note"),
        (migrations.RemoveField("Book", "sequels"), "shop_book_sequels"),
    ],
)
def test_old_code_is_refused_until_the_advice_restores_its_table(
    books: Books, removal: Any, table: str
) -> None:
    books.deploy()
    books.add(
        create_note_model(),
        migrations.AddField("Book", "sequels", models.ManyToManyField("shop.Book")),
    )
    roll_out()
    books.add(removal, name="remove")
    roll_out()
    books.delete("0003_remove")

    output = run("migrate", "--pre-deploy", status=1)

    assert f"can't write to {table} because the table was dropped" in output

    # Run the advised command from the newer code, then deploy the old code again.
    first_command, *_ = find_commands(output)
    books.add(removal, name="remove")
    migrate(*first_command)
    books.delete("0003_remove")
    migrate("--pre-deploy")

    assert query(f"SELECT id FROM {table}") == []


def test_old_code_may_restart_while_the_drop_is_postponed(books: Books) -> None:
    books.deploy()
    books.add(create_note_model())
    roll_out()
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        name="add_pages",
    )
    books.add(migrations.DeleteModel("Note"), name="delete_note")
    migrate("--pre-deploy")
    books.delete("0003_add_pages", "0004_delete_note")

    assert not find_warnings(migrate("--pre-deploy"))


@pytest.mark.parametrize(
    "options",
    [
        {"managed": False},
        {"required_db_vendor": "oracle"},
        pytest.param({"db_table": '"public"."note"'}, marks=only_postgresql),
    ],
)
def test_table_that_django_does_not_list_is_not_taken_for_dropped(
    books: Books, options: dict[str, Any]
) -> None:
    books.deploy()
    books.add(
        create_note_model(**options),
        migrations.AddField("Note", "books", models.ManyToManyField("shop.Book")),
    )
    roll_out()
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        name="add_pages",
    )
    migrate("--pre-deploy")
    books.delete("0003_add_pages")

    assert not find_warnings(migrate("--pre-deploy"))


def test_view_may_stand_in_for_a_table(books: Books) -> None:
    books.deploy()
    books.add(create_note_model())
    roll_out()
    execute("ALTER TABLE shop_note RENAME TO shop_memo")
    execute("CREATE VIEW shop_note AS SELECT id FROM shop_memo")
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        name="add_pages",
    )
    migrate("--pre-deploy")
    books.delete("0003_add_pages")

    assert not find_warnings(migrate("--pre-deploy"))


def test_removed_app_whose_table_was_dropped_is_ignored(books: Books) -> None:
    books.deploy()
    books.project.add("press", "0001_initial", [create_note_model()])
    roll_out()
    books.project.path("press", "0001_initial").unlink()
    books.project.forget("press", "0001_initial")
    execute("DROP TABLE press_note")

    assert not find_warnings(migrate("--pre-deploy"))
