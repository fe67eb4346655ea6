"""A model that moves in the state alone keeps its table and that table's keys."""

import re
from typing import Any

import pytest
from django.db import IntegrityError, migrations
from django.db.models import BigAutoField, IntegerField

from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, roll_out
from tests.support.diagnostics import refused_with
from tests.support.fields import char, refer
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute


@pytest.mark.parametrize(
    ("table", "dependency"),
    [("shop_note", "0002_create_note"), ("press_note", "0003_forget_note")],
)
def test_postponed_move_keeps_the_keys(
    books: Books, table: str, dependency: str
) -> None:
    """Note moves from "shop" to "press", with or without renaming its table."""
    books.deploy()
    fields: Any = [("id", IntegerField(primary_key=True)), ("book", refer("shop.Book"))]
    books.add(migrations.CreateModel("Note", fields), name="create_note")
    migrate()
    books.add(
        migrations.SeparateDatabaseAndState(
            database_operations=[migrations.AlterModelTable("Note", table)],
            state_operations=[
                migrations.RemoveField("Note", "book"),
                migrations.DeleteModel("Note"),
            ],
        ),
        name="forget_note",
        stage="post_deploy",
    )
    creation = migrations.CreateModel("Note", fields, {"db_table": table})
    books.project.add(
        "press",
        "0001_note",
        [migrations.SeparateDatabaseAndState(state_operations=[creation])],
        dependencies=[("shop", dependency)],
    )
    insert_orphan = "INSERT INTO shop_note (id, book_id) VALUES (1, 9)"

    migrate("--pre-deploy")
    with pytest.raises(IntegrityError):
        execute(insert_orphan)
    migrate()

    rollback = ["--rollback-to", old_release()]
    migrate("--pre-deploy", *rollback)
    with pytest.raises(IntegrityError):
        execute(insert_orphan)
    migrate(*rollback)


def test_model_without_a_successor_keeps_its_keys(books: Books) -> None:
    books.deploy()
    fields: Any = [("id", IntegerField(primary_key=True)), ("book", refer("shop.Book"))]
    books.add(migrations.CreateModel("Note", fields), name="create_note")
    migrate()
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.RemoveField("Note", "book"),
                migrations.DeleteModel("Note"),
            ],
        ),
        name="forget_note",
        stage="post_deploy",
    )

    roll_out()

    books.assert_same_as_django()


def test_table_that_later_sql_drops_loses_its_keys(books: Books) -> None:
    books.deploy()
    fields: Any = [("id", IntegerField(primary_key=True)), ("book", refer("shop.Book"))]
    books.add(migrations.CreateModel("Note", fields), name="create_note")
    migrate()
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.RemoveField("Note", "book"),
                migrations.DeleteModel("Note"),
            ],
        ),
        name="forget_note",
        stage="post_deploy",
    )
    books.add(migrations.RunSQL("DROP TABLE shop_note"))

    migrate("--pre-deploy")
    # There's no book 9, so this only works without the foreign key.
    execute("INSERT INTO shop_note (id, book_id) VALUES (1, 9)")
    migrate()

    books.assert_same_as_django()


def test_advice_names_the_constraints_that_are_not_restored(books: Books) -> None:
    """Someone renames the table by hand while its foreign key is dropped."""
    books.deploy()
    fields: Any = [("id", IntegerField(primary_key=True)), ("book", refer("shop.Book"))]
    books.add(migrations.CreateModel("Note", fields), name="create_note")
    migrate()
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.RemoveField("Note", "book"),
                migrations.DeleteModel("Note"),
            ],
        ),
        name="forget_note",
        stage="post_deploy",
    )
    books.add(migrations.RunSQL("DROP TABLE IF EXISTS shop_note"))
    migrate("--pre-deploy")
    execute("ALTER TABLE shop_note RENAME TO press_note")

    with refused_with("journal-mismatch") as error:
        migrate()
    error.match(r"migrate won't restore .*book_id")

    # Run the SQL that the error suggests.
    execute(re.findall("DELETE FROM [^;]*", str(error.value))[0])
    migrate()


def replace_book_with_unmanaged_novel(books: Books) -> None:
    """Write a migration that replaces ``Book(pages)`` without touching its table."""
    fields: Any = [
        ("id", BigAutoField(primary_key=True)),
        ("title", char()),
        ("pages", IntegerField(null=True)),
    ]
    options = {"db_table": "shop_book", "managed": False}
    books.add(
        migrations.AlterModelOptions("Book", {"managed": False}),
        migrations.DeleteModel("Book"),
        migrations.CreateModel("Novel", fields, options),
    )


@pytest.mark.parametrize(
    "make_managed",
    [
        migrations.AlterModelOptions("Novel", {}),
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.AlterModelOptions("Novel", {"managed": True})]
        ),
    ],
    ids=["plain", "state-only"],
)
def test_table_that_an_unmanaged_model_takes_over_keeps_its_column_for_the_rollout(
    books: Books, make_managed: Any
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="Emma", pages=474)
    replace_book_with_unmanaged_novel(books)
    books.add(make_managed)
    books.add(migrations.RemoveField("Novel", "pages"))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003"]
    assert column("pages") == [474]

    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunSQL("CREATE UNIQUE INDEX one_title ON shop_book (title)", ""),
        Backfill("Novel", "pages", 0),
    ],
    ids=["unique-index", "backfill"],
)
def test_old_release_still_writes_to_a_table_that_an_unmanaged_model_takes_over(
    books: Books, operation: Any
) -> None:
    books.deploy(pages=IntegerField(null=True))
    replace_book_with_unmanaged_novel(books)
    books.add(migrations.AlterModelOptions("Novel", {}))
    books.add(operation, atomic=False)

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003"]


def test_new_table_is_still_new_after_its_model_was_unmanaged(books: Books) -> None:
    """The old release doesn't use the table, so its column can be renamed."""
    books.deploy()
    fields: Any = [("id", BigAutoField(primary_key=True)), ("size", IntegerField())]
    books.add(migrations.CreateModel("Note", fields))
    books.add(migrations.AlterModelOptions("Note", {"managed": False}))
    books.add(migrations.AlterModelOptions("Note", {}))
    books.add(migrations.RenameField("Note", "size", "length"))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003", "0004", "0005"]
    books.assert_same_as_django()
