"""Errors are reported as what they are, and nothing is destroyed in silence."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import suppress
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, ProgrammingError, connection, migrations
from django.db.migrations.exceptions import InconsistentMigrationHistory
from django.db.models import (
    PROTECT,
    RESTRICT,
    BigAutoField,
    ForeignKey,
    Func,
    IntegerField,
    UniqueConstraint,
    Value,
)

from syzygy.database.rows import batches
from syzygy.operations import Backfill
from tests.support.books import Books, create_without_title, rename_by_conversion
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import only_mysql, only_servers
from tests.support.project import Project
from tests.support.sql import applied, column, execute, query


def get_notes(error: BaseException) -> str:
    return "\n".join(error.__notes__)


def test_caller_gets_the_error_of_the_database_with_notes(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.insert(title="a")
    books.add(migrations.AlterField("Book", "title", char(unique=True)))
    with pytest.raises(IntegrityError) as caught:
        call_command("migrate", verbosity=0)
    notes = get_notes(caught.value)
    assert notes.count("shop.0002_step: Alter field title on Book") == 1
    assert notes.count("To find ") == 1


def go_on_after_an_error(apps: Any, editor: Any) -> None:
    with suppress(IntegrityError):
        create_without_title(apps, editor)
    apps.get_model("shop", "Book").objects.count()


def create_with_invalid_key(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.create(id="one")


@pytest.mark.parametrize(
    ("code", "error", "message"),
    [
        (create_without_title, CommandError, r"py:\d+: Raw Python operation\n.*title"),
        (go_on_after_an_error, CommandError, "IntegrityError: .*title"),
        (create_with_invalid_key, ValueError, "expected a number"),
    ],
)
def test_failed_data_migration_gives_its_first_error(
    books: Books, code: Any, error: type[Exception], message: str
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(code))
    with pytest.raises(error, match=message):
        migrate("--pre-deploy")
    assert applied() == ["0001"]
    assert column("title") == ["a"]
    if connection.vendor == "sqlite":
        assert query("PRAGMA foreign_keys") == [(1,)]


def delete_books(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.all().delete()


@pytest.mark.parametrize("is_reverse", [False, True])
@pytest.mark.parametrize("on_delete", [PROTECT, RESTRICT])
def test_blocked_deletion_names_the_foreign_key(
    books: Books, on_delete: Any, is_reverse: bool
) -> None:
    books.deploy()
    books.insert(title="a")
    key = ForeignKey("shop.Book", on_delete)
    books.add(
        migrations.CreateModel(
            "Loan", [("id", BigAutoField(primary_key=True)), ("book", key)]
        )
    )
    migrate()
    execute("INSERT INTO shop_loan (book_id) VALUES (1)")
    arguments = []
    if is_reverse:
        books.add(migrations.RunPython(migrations.RunPython.noop, delete_books))
        migrate()
        arguments = ["shop", "0002"]
    else:
        books.add(migrations.RunPython(delete_books))
    with pytest.raises(CommandError, match=r"\n +Cannot delete .* 'Loan\.book'\.\n"):
        migrate(*arguments)
    assert column("title") == ["a"]


def test_error_of_the_server_is_printed_without_its_number(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunSQL("UPDATE shop_missing SET id = 1"))
    with pytest.raises(CommandError, match=r"\n +[a-zA-Z][^(\n]*shop_missing"):
        migrate()


def test_caller_gets_the_error_of_a_row_in_a_backfill(books: Books) -> None:
    books.deploy(n=IntegerField(null=True, unique=True))
    books.insert(title="a", n=None)
    books.insert(title="b", n=None)
    books.add(Backfill("Book", "n", Value(1)), atomic=False)
    with pytest.raises(IntegrityError) as caught:
        call_command("migrate", verbosity=0)
    assert "Row 2 of shop_book can't be changed" in get_notes(caught.value)


@pytest.mark.parametrize("command", ["migrate", "makemigrations"])
def test_caller_gets_an_inconsistent_history_as_in_django(
    books: Books, command: str, settings: Any
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "code", char(null=True)))
    migrate()
    execute("DELETE FROM django_migrations WHERE name LIKE '0001%'")
    # makemigrations checks the history only if an installed app has a model.
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    with pytest.raises(InconsistentMigrationHistory):
        call_command(command, verbosity=0)
    done = books.project.run(command)
    assert done.stderr.startswith("CommandError: Migration shop.0002_step is applied")


def test_caller_gets_a_refusal_as_command_error(books: Books) -> None:
    books.deploy()
    books.add(migrations.RenameField("Book", "title", "name"))
    with refused_with("rename-field"):
        call_command("migrate", "--pre-deploy", verbosity=0)


def test_mistyped_constraint_name_fails(books: Books) -> None:
    books.deploy(
        options={"constraints": [UniqueConstraint(fields=["title"], name="one")]}
    )
    books.add(migrations.RemoveConstraint("Book", "onee"))
    with pytest.raises(CommandError, match="onee"):
        migrate()
    assert applied() == ["0001"]


@only_mysql
def test_sql_that_drops_a_missing_index_fails(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.RunSQL("ALTER TABLE shop_book DROP INDEX typo, ADD UNIQUE (title)")
    )
    with pytest.raises(CommandError, match="typo"):
        migrate()
    assert applied() == ["0001"]


def test_backfill_with_wrong_sql_fails_without_blaming_a_row(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "STRETCH", 2)  # The first rows need no value.
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.insert(title="c", n=None)
    books.add(
        Backfill("Book", "n", Func("id", function="no_such_function")), atomic=False
    )
    with pytest.raises(CommandError, match="no_such_function") as caught:
        migrate()
    assert "Row " not in str(caught.value)


def test_error_while_a_column_is_restored_is_not_blamed_on_the_rows(
    books: Books,
) -> None:
    def deny(run: Any, sql: str, *args: Any) -> Any:
        if sql.startswith("ALTER TABLE"):
            raise ProgrammingError("permission denied")
        return run(sql, *args)

    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=3)))
    migrate("--pre-deploy")
    with (
        connection.execute_wrapper(deny),
        pytest.raises(CommandError, match="permission denied"),
    ):
        migrate()


def test_rows_that_keep_a_column_relaxed_are_reported_at_any_verbosity(
    books: Books,
) -> None:
    books.deploy(code=char(unique=True))
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new')")
    assert "because existing rows violate it" in migrate(
        "shop", "0001", "--verbosity=0"
    )


@pytest.mark.parametrize(
    ("operation", "dropped"),
    [
        (migrations.RemoveField("Book", "code"), "column shop_book.code"),
        (migrations.DeleteModel("Book"), "table shop_book"),
    ],
)
def test_view_stops_a_drop(books: Books, operation: Any, dropped: str) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="x")
    execute("CREATE VIEW report AS SELECT b.code FROM shop_book b")
    books.add(operation)
    migrate("--pre-deploy")
    with pytest.raises(
        CommandError, match=f"{dropped} wasn't dropped because .* uses it: report"
    ):
        migrate()
    assert query("SELECT code FROM report") == [("x",)]
    execute("DROP VIEW report")
    migrate()


def test_view_of_other_columns_stops_nothing(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="x")
    execute("CREATE VIEW report AS SELECT title FROM shop_book")
    books.add(migrations.RemoveField("Book", "code"))
    migrate()
    assert query("SELECT title FROM report") == [("a",)]


def test_migration_may_drop_the_view_itself(books: Books) -> None:
    books.deploy(code=char(null=True))
    execute("CREATE VIEW report AS SELECT code FROM shop_book")
    books.add(
        migrations.RunSQL("DROP VIEW report"), migrations.RemoveField("Book", "code")
    )
    migrate()
    assert applied() == ["0001", "0002"]


@only_servers
def test_view_stops_nothing_in_a_new_database(books: Books) -> None:
    books.add(migrations.CreateModel("Book", [("id", BigAutoField(primary_key=True))]))
    books.add(migrations.RunSQL("CREATE VIEW report AS SELECT id FROM shop_book"))
    books.add(migrations.DeleteModel("Book"))
    migrate()
    assert applied() == ["0001", "0002", "0003"]


DESTRUCTIVE_SQL = [
    "DROP TABLE shop_book; CREATE TABLE shop_book (id bigint)",
    "DO $$ BEGIN EXECUTE 'ALTER TABLE shop_book DROP COLUMN title'; END $$",
    "ALTER TABLE shop_book RENAME shop_novel",
    "# a comment\ntruncate shop_book",
    ["SELECT 1", ("DROP VIEW report", None)],
]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("sql", DESTRUCTIVE_SQL)
def test_destructive_sql_needs_a_stage(books: Books, sql: Any, is_nested: bool) -> None:
    books.deploy()
    books.insert(title="a")
    operation = migrations.RunSQL(sql, "")
    books.add(
        migrations.SeparateDatabaseAndState([operation]) if is_nested else operation
    )
    with pytest.raises(
        CommandError, match=r"contains (DROP|RENAME|TRUNCATE) and would run before"
    ):
        migrate("--pre-deploy")
    assert column("title") == ["a"]
    with pytest.raises(SystemExit, match="1"):
        call_command("check_migrations", stdout=StringIO())


@pytest.mark.parametrize("reason", ["declared", "third-party", "postponed"])
def test_destructive_sql_is_accepted(
    books: Books, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.deploy(code=char(null=True))
    monkeypatch.setattr(
        "syzygy.conf.is_third_party", lambda app_label: reason == "third-party"
    )
    if reason == "postponed":
        books.add(migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN code", ""))
    else:
        stage = {"stage": "pre_deploy"} if reason == "declared" else {}
        books.add(migrations.RunSQL("DROP VIEW IF EXISTS report", ""), **stage)
    migrate("--pre-deploy")
    assert ("0002" in applied()) is (reason != "postponed")


def assert_rehearsal_fails_as_migrate_does(complaint: str) -> None:
    with pytest.raises(CommandError, match=complaint):
        migrate("--pre-deploy")
    output = StringIO()
    with pytest.raises(SystemExit, match="1"):
        call_command("rehearse", stdout=output)
    assert complaint in output.getvalue()


def test_rehearsal_fails_for_a_finding_of_the_checks(books: Books) -> None:
    books.deploy(code=char())
    books.project.write(
        "shop",
        "0002_copy",
        """
from django.db import migrations
from django.db.models import F

def copy(apps, schema_editor):
    apps.get_model("shop", "Book").objects.update(title=F("code"))

class Migration(migrations.Migration):  # syzygy: ignore[rehearsal]
    dependencies = [("shop", "0001_step")]
    operations = [migrations.RunPython(copy, migrations.RunPython.noop)]
""",
    )
    books.project.add("shop", "0003_remove", [migrations.RemoveField("Book", "code")])
    assert_rehearsal_fails_as_migrate_does("copy-then-drop")


def test_rehearsal_of_nothing_fails_if_migrate_would(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.add(migrations.RemoveField("Book", "code"))
    migrate()
    books.project.path("shop", "0002_step").unlink()
    with pytest.raises(CommandError, match="code was dropped"):
        call_command("rehearse", stdout=StringIO())


def test_rehearsal_fails_for_a_column_of_the_real_database(books: Books) -> None:
    books.deploy()
    execute("ALTER TABLE shop_book ADD name varchar(10)")
    books.add(*rename_by_conversion("title", "name", char(default="")))
    assert_rehearsal_fails_as_migrate_does("the old release also has name")


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_closed_pipe_causes_no_traceback(
    project: Project, database: None, unbuffered: str
) -> None:
    reading_end, writing_end = os.pipe()
    os.close(reading_end)
    result = subprocess.run(
        [sys.executable, "-m", "django", "migrate", "--plan"],
        env=project.environment(PYTHONUNBUFFERED=unbuffered),
        stdout=writing_end,
        stderr=subprocess.PIPE,
        text=True,
        check=False,
    )
    os.close(writing_end)
    assert result.returncode == 1
    assert result.stderr == "The command stopped because its output was closed.\n"
