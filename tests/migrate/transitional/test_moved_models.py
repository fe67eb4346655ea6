"""A model that leaves only the state keeps its keys."""

import re
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, roll_out
from tests.support.fields import refer
from tests.support.rollbacks import old_release
from tests.support.sql import execute

FIELDS: Any = [("id", IntegerField(primary_key=True)), ("book", refer("shop.Book"))]
ORPHAN = "INSERT INTO shop_note (id, book_id) VALUES (1, 9)"


def remove_from_state(books: Books, *in_database: Any) -> None:
    books.deploy()
    books.add(migrations.CreateModel("Note", FIELDS))
    migrate()
    in_state = [migrations.RemoveField("Note", "book"), migrations.DeleteModel("Note")]
    separate = migrations.SeparateDatabaseAndState(list(in_database), in_state)
    books.add(separate, stage="post_deploy")


@pytest.mark.parametrize(
    ("table", "dependency"), [("shop_note", "0002_step"), ("press_note", "0003_step")]
)
def test_postponed_move_keeps_the_keys(
    books: Books, table: str, dependency: str
) -> None:
    remove_from_state(books, migrations.AlterModelTable("Note", table))
    creation = migrations.CreateModel("Note", FIELDS, {"db_table": table})
    books.project.add(
        "press",
        "0001_note",
        [migrations.SeparateDatabaseAndState(state_operations=[creation])],
        dependencies=[("shop", dependency)],
    )
    for is_rollback in False, True:
        options = ["--rollback-to", old_release()] if is_rollback else []
        migrate("--pre-deploy", *options)
        with pytest.raises(IntegrityError):
            execute(ORPHAN)
        migrate(*options)


def test_model_without_a_successor_keeps_its_keys(books: Books) -> None:
    remove_from_state(books)
    roll_out()
    books.assert_same_as_django()


def test_table_that_later_sql_drops_loses_its_keys(books: Books) -> None:
    remove_from_state(books)
    books.add(migrations.RunSQL("DROP TABLE shop_note"))
    migrate("--pre-deploy")
    execute(ORPHAN)
    migrate()
    books.assert_same_as_django()


def test_advice_names_the_constraints_that_are_not_restored(books: Books) -> None:
    remove_from_state(books)
    books.add(migrations.RunSQL("DROP TABLE IF EXISTS shop_note"))
    migrate("--pre-deploy")
    execute("ALTER TABLE shop_note RENAME TO press_note")
    with pytest.raises(CommandError, match=r"migrate won't restore .*book_id") as stop:
        migrate()
    execute(re.findall("DELETE FROM [^;]*", str(stop.value))[0])
    migrate()
