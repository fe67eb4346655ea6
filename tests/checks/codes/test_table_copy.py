"""SQLite's copy of a table leaves out the triggers and columns that no model has."""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import CheckConstraint, IntegerField, Q, UniqueConstraint

from syzygy import Stage
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_diagnostics
from tests.support.fields import char
from tests.support.sql import column, execute
from tests.support.third_party import set_third_party

pytestmark = pytest.mark.skipif(VENDOR != "sqlite", reason="It is about SQLite.")

CREATE_TRIGGER_SHOUT = (
    "CREATE TRIGGER shout AFTER INSERT ON shop_book BEGIN "
    "UPDATE shop_book SET title = upper(title) WHERE id = NEW.id; END"
)


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("Book", "size", IntegerField(default=0)),
        migrations.AlterField("Book", "title", char(200)),
        migrations.RemoveField("Book", "pages"),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
        migrations.AddConstraint(
            "Book", CheckConstraint(condition=Q(pages__gt=0), name="positive")
        ),
    ],
    ids=["add", "alter", "remove-indexed", "unique", "check"],
)
def test_copy_that_loses_a_trigger_is_refused(books: Books, operation: Any) -> None:
    books.deploy(pages=IntegerField(null=True, db_index=True))
    execute(CREATE_TRIGGER_SHOUT)
    books.add(operation)

    for output in run("check_migrations", status=1), refusal():
        [error] = find_diagnostics(output, "error", "table-copy")
        assert "The copy of shop_book won't have shout." in error


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("Book", "size", IntegerField(null=True)),
        migrations.AlterField("Book", "title", char(help_text="In English")),
        migrations.RemoveField("Book", "pages"),
        migrations.AddConstraint(
            "Book",
            UniqueConstraint(fields=["title"], condition=Q(pages=1), name="u"),
        ),
    ],
    ids=["add-nullable", "help_text", "remove", "partial-unique"],
)
def test_change_without_a_copy_keeps_the_trigger(books: Books, operation: Any) -> None:
    books.deploy(pages=IntegerField(null=True))
    execute(CREATE_TRIGGER_SHOUT)
    books.add(operation)

    roll_out()
    execute("INSERT INTO shop_book (title) VALUES ('Emma')")

    assert column("title") == ["EMMA"]


def test_trigger_is_created_again_as_advised(books: Books) -> None:
    books.deploy()
    execute(CREATE_TRIGGER_SHOUT)
    add = migrations.AddField("Book", "size", IntegerField(default=0))
    books.add(add)
    assert "Create each trigger again after this operation" in refusal()

    books.correct(add, migrations.RunSQL([CREATE_TRIGGER_SHOUT], ""))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    execute("INSERT INTO shop_book (title, size) VALUES ('new', 1)")
    migrate()
    execute("INSERT INTO shop_book (title, size) VALUES ('later', 2)")

    assert column("title") == ["OLD", "NEW", "LATER"]


def test_trigger_on_a_packages_table_is_created_again_during_downtime(
    books: Books,
) -> None:
    books.deploy()
    execute(CREATE_TRIGGER_SHOUT)
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    books.add(migrations.AddField("Book", "size", IntegerField(default=0)))
    assert "Then create each trigger again before you start" in refusal()

    execute("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()
    execute(CREATE_TRIGGER_SHOUT)  # This would fail if the trigger had survived.
    execute("INSERT INTO shop_book (title, size) VALUES ('new', 1)")

    assert column("title") == ["OLD", "NEW"]


def test_trigger_can_be_dropped_first(books: Books) -> None:
    books.deploy()
    books.execute_in_both(CREATE_TRIGGER_SHOUT)
    books.add(
        migrations.RunSQL("DROP TRIGGER IF EXISTS shout", ""),
        migrations.AddField("Book", "size", IntegerField(default=0)),
        stage=Stage.PRE_DEPLOY,
    )

    roll_out()

    books.assert_same_as_django()


def test_column_without_a_field_is_given_one_as_advised(books: Books) -> None:
    books.deploy("'Emma'")
    execute("ALTER TABLE shop_book ADD COLUMN pages integer")
    execute("UPDATE shop_book SET pages = 474")
    lengthen = migrations.AlterField("Book", "title", char(200))
    books.add(lengthen)
    error = refusal()
    assert "The copy of shop_book won't have pages." in error
    assert "give it a field with SeparateDatabaseAndState" in error

    adopt = migrations.AddField("Book", "pages", IntegerField(null=True))
    books.correct(
        migrations.SeparateDatabaseAndState(state_operations=[adopt]), lengthen
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    execute("INSERT INTO shop_book (title, pages) VALUES ('new', 1)")
    migrate()

    assert column("pages") == [474, None, 1]


def test_accepted_copy_loses_the_column(books: Books) -> None:
    books.deploy("'Emma'")
    books.execute_in_both("ALTER TABLE shop_book ADD COLUMN pages integer")
    books.add(migrations.AlterField("Book", "title", char(200)), ignore="table-copy")

    roll_out()

    assert books.column_names() == {"id", "title"}
    books.assert_same_as_django()


def test_check_without_a_database_does_not_see_the_trigger(books: Books) -> None:
    books.deploy()
    execute(CREATE_TRIGGER_SHOUT)
    books.add(migrations.AlterField("Book", "title", char(200)))

    assert not find_diagnostics(run("check_migrations", "--all"), code="table-copy")
