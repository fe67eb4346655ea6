"""On a server without a strict ``sql_mode``, no value is changed to make it fit."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import DataError, connection, migrations
from django.db.models import (
    BigAutoField,
    BigIntegerField,
    DateField,
    F,
    IntegerField,
    TextField,
)

from syzygy.operations import Backfill, ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.fields import char
from tests.support.marks import only_mysql
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, query

pytestmark = only_mysql


@pytest.fixture(autouse=True)
def lax_server(database: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every connection a mode that only warns about invalid values."""
    sql = "SET SESSION sql_mode = 'NO_ZERO_DATE'"
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "init_command", sql)
    execute(sql)


def insert_long_title(apps: Any, editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(editor.connection.alias)
    books.create(title="x" * 21)


def test_shorter_column_does_not_truncate_the_old_releases_value(books: Books) -> None:
    books.deploy()
    books.add(migrations.AlterField("Book", "title", char(4)))
    migrate("--pre-deploy")
    books.insert(title="Persuasion")

    run("migrate", status=1)

    assert column("title") == ["Persuasion"]
    assert query("SELECT @@sql_mode") == [("NO_ZERO_DATE",)]


def test_required_column_does_not_turn_null_into_zero(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="Emma", pages=None)
    books.add(migrations.AlterField("Book", "pages", IntegerField()))

    run("migrate", status=1)

    assert column("pages") == [None]


def test_rollback_does_not_truncate_a_column_that_became_text(books: Books) -> None:
    books.deploy(code=char(3, db_index=True))
    books.add(migrations.AlterField("Book", "code", TextField()))
    migrate()
    execute("INSERT INTO shop_book (title, code) VALUES ('Emma', 'abcdefg')")

    with pytest.raises(CommandError, match="Data too long"):
        migrate("--rollback-to", old_release())

    assert column("code") == ["abcdefg"]


@pytest.mark.parametrize("command", ["migrate", "backfill"])
def test_backfill_does_not_store_part_of_a_value(books: Books, command: str) -> None:
    books.deploy(code=char(3, null=True))
    books.insert(title="Persuasion")
    books.add(Backfill("Book", "code", F("title")), atomic=False)
    migrate("--pre-deploy")

    run(command, status=1)

    assert column("code") == [None]


def test_conversion_is_refused_if_a_value_does_not_fit(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="Emma", code="abcdefg")
    books.add(
        migrations.AddField("Book", "short", char(3, default="")),
        ConvertFields("Book", {"short": F("code")}, {"code": F("short")}),
        migrations.RemoveField("Book", "code"),
        ignore="lossy-conversion",
    )

    assert "Row 1 of shop_book can't be changed" in refusal()


def test_sync_trigger_rejects_a_value_that_does_not_fit(books: Books) -> None:
    """A failed request is better than a value that's lost with the old column."""
    books.deploy(code=char())
    books.add(
        migrations.AddField("Book", "short", char(3, default="")),
        ConvertFields("Book", {"short": F("code")}, {"code": F("short")}),
        migrations.RemoveField("Book", "code"),
    )
    migrate("--pre-deploy")

    execute("INSERT INTO shop_book (title, code) VALUES ('Emma', 'abc')")
    with pytest.raises(DataError):
        execute("INSERT INTO shop_book (title, code) VALUES ('Emma', 'abcdefg')")
    migrate()

    assert column("short") == ["abc"]


def test_adopted_table_is_protected(books: Books) -> None:
    books.deploy()
    books.insert(title="Persuasion")
    execute("DELETE FROM django_migrations")
    books.add(migrations.AlterField("Book", "title", char(4)))

    run("migrate", "--fake-initial", status=1)

    assert column("title") == ["Persuasion"]


def test_key_of_zero_is_not_renumbered(books: Books) -> None:
    books.deploy(id=BigIntegerField(primary_key=True))
    books.insert(id=0, title="Emma")
    books.insert(id=5, title="Persuasion")
    books.add(migrations.AlterField("Book", "id", BigAutoField(primary_key=True)))

    migrate()

    assert column("id") == [0, 5]


def test_new_automatic_key_numbers_the_rows(books: Books) -> None:
    books.deploy(id=BigIntegerField(primary_key=True))
    books.insert(id=7, title="Emma")
    books.insert(id=8, title="Persuasion")
    books.add(
        migrations.RemoveField("Book", "id"),
        migrations.AddField("Book", "id", BigAutoField(primary_key=True)),
    )

    migrate()

    assert column("id") == [1, 2]


def test_server_still_shortens_an_index_that_is_too_long(books: Books) -> None:
    """A strict mode would reject these, although they don't change any values."""
    books.deploy(url=char(200, db_index=True))
    books.insert(title="Emma", url="x" * 200)
    books.add(
        migrations.AlterField("Book", "url", char(2000, db_index=True)),
        migrations.AddField("Book", "path", char(1000, null=True, db_index=True)),
        migrations.AddField("Book", "notes", char(70000, null=True)),
    )

    roll_out()

    assert column("url") == ["x" * 200]
    assert applied() == ["0001", "0002"]


def test_longer_index_is_no_excuse_to_lose_characters(books: Books) -> None:
    """Django's MODIFY would reset the column's character set to the table's."""
    books.deploy(url=char(200, db_index=True))
    books.insert(title="Emma", url="\N{SNOWMAN}")
    execute("ALTER TABLE shop_book DEFAULT CHARSET latin1")
    books.add(migrations.AlterField("Book", "url", char(4000, db_index=True)))

    run("migrate", status=1)

    assert column("url") == ["\N{SNOWMAN}"]


def test_zero_dates_are_still_copied(books: Books) -> None:
    books.deploy(pages=IntegerField(), published=DateField())
    execute("INSERT INTO shop_book VALUES (1, 'Emma', 474, '0000-00-00')")
    books.add(migrations.AlterField("Book", "pages", BigIntegerField()))

    roll_out()

    assert column("CAST(published AS char)") == ["0000-00-00"]


def test_own_code_and_its_triggers_keep_the_connections_mode(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "pages", IntegerField(null=True)),
        migrations.RunPython(insert_long_title),
        migrations.RunSQL(
            "CREATE TRIGGER own BEFORE UPDATE ON shop_book FOR EACH ROW SET @a = 1"
        ),
    )

    migrate()

    assert column("title") == ["x" * 20]
    assert query(
        "SELECT sql_mode FROM information_schema.triggers "
        "WHERE trigger_schema = database()"
    ) == [("NO_ZERO_DATE",)]


def test_new_database_runs_its_history_as_django_does(books: Books) -> None:
    fields = [("id", BigAutoField(primary_key=True)), ("title", char())]
    books.add(migrations.CreateModel("Book", fields))
    books.add(migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('Persuasion')"))
    books.add(migrations.AlterField("Book", "title", char(4)))

    migrate()

    assert applied() == ["0001", "0002", "0003"]
    assert column("title") == ["Pers"]
