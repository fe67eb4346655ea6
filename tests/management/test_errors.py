"""Commands report an error's real cause, and never destroy anything silently."""

import os
import subprocess
import sys
from contextlib import suppress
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
from django.db.models.signals import post_migrate

from syzygy import Stage
from syzygy.database.rows import batches
from syzygy.operations import Backfill
from tests.support.books import Books, create_without_title, rename_by_conversion
from tests.support.commands import migrate, migrate_unrestored, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import only_mysql, only_servers
from tests.support.project import Project
from tests.support.sql import applied, column, execute, query
from tests.support.third_party import set_third_party


def get_notes(error: BaseException) -> str:
    return "\n".join(error.__notes__)


def test_call_command_raises_the_database_error_with_notes(books: Books) -> None:
    """Python callers can catch the original exception. The advice is in its notes."""
    books.deploy()
    books.insert(title="a")
    books.insert(title="a")
    books.add(migrations.AlterField("Book", "title", char(unique=True)))

    with pytest.raises(IntegrityError) as caught:
        call_command("migrate", verbosity=0)

    notes = get_notes(caught.value)
    assert notes.count("shop.0002_step: Alter field title on Book") == 1
    assert notes.count("To find ") == 1


def test_error_in_a_receiver_is_not_blamed_on_the_target(
    books: Books, settings: Any
) -> None:
    # Django only sends the signal for apps that have a models module.
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    books.deploy()
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))

    def query_missing_table(**arguments: Any) -> None:
        execute("SELECT * FROM nowhere")

    post_migrate.connect(query_missing_table)
    try:
        output = run("migrate", "shop", "0002", status=1)
    finally:
        post_migrate.disconnect(query_missing_table)

    assert "Applying shop.0002_step... OK" in output
    assert "\nDatabase error: " in output


def test_error_before_the_target_names_the_migration_that_failed(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunSQL("SELECT * FROM nowhere"), name="broken")
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))

    output = run("migrate", "shop", "0003", status=1)

    assert "shop.0002_broken failed with a database error." in output


def create_without_title_and_ignore_the_error(apps: Any, editor: Any) -> None:
    with suppress(IntegrityError):
        create_without_title(apps, editor)
    apps.get_model("shop", "Book").objects.count()


def create_with_invalid_key(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.create(id="one")


@pytest.mark.parametrize(
    ("code", "error", "message"),
    [
        (create_without_title, CommandError, r"py:\d+: Raw Python operation\n.*title"),
        (
            create_without_title_and_ignore_the_error,
            CommandError,
            "IntegrityError: .*title",
        ),
        (create_with_invalid_key, ValueError, "expected a number"),
    ],
    ids=["database-error", "ignored-database-error", "python-error"],
)
def test_failed_data_migration_gives_its_first_error(
    books: Books, code: Any, error: type[Exception], message: str
) -> None:
    """The RunPython creates a book with a NULL title, or with ``id="one"``.

    The second function swallows the IntegrityError and sends another query, whose own
    failure mustn't hide the cause.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(code), stage=Stage.PRE_DEPLOY)

    with pytest.raises(error, match=message):
        migrate("--pre-deploy")

    assert applied() == ["0001"]
    assert column("title") == ["a"]
    if connection.vendor == "sqlite":  # Foreign keys are enforced again.
        assert query("PRAGMA foreign_keys") == [(1,)]


def delete_books(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.all().delete()


@pytest.mark.parametrize("on_delete", [PROTECT, RESTRICT])
def test_blocked_deletion_names_the_foreign_key(books: Books, on_delete: Any) -> None:
    books.deploy()
    books.insert(title="a")
    key = ("id", BigAutoField(primary_key=True))
    book = ("book", ForeignKey("shop.Book", on_delete))
    books.add(migrations.CreateModel("Loan", [key, book]))
    migrate()
    execute("INSERT INTO shop_loan (book_id) VALUES (1)")
    books.add(migrations.RunPython(delete_books))

    with pytest.raises(CommandError, match=r"\n +Cannot delete .* 'Loan\.book'\.\n"):
        migrate()

    assert column("title") == ["a"]


@pytest.mark.parametrize("on_delete", [PROTECT, RESTRICT])
def test_blocked_deletion_in_reverse_code_names_the_foreign_key(
    books: Books, on_delete: Any
) -> None:
    books.deploy()
    books.insert(title="a")
    key = ("id", BigAutoField(primary_key=True))
    book = ("book", ForeignKey("shop.Book", on_delete))
    books.add(migrations.CreateModel("Loan", [key, book]))
    migrate()
    execute("INSERT INTO shop_loan (book_id) VALUES (1)")
    books.add(
        migrations.RunPython(migrations.RunPython.noop, reverse_code=delete_books)
    )
    migrate()

    with pytest.raises(CommandError, match=r"\n +Cannot delete .* 'Loan\.book'\.\n"):
        migrate("shop", "0002")

    assert column("title") == ["a"]


def test_database_error_is_printed_without_its_number(books: Books) -> None:
    """The line starts with the server's words, not with MySQL's "(1146, ..."."""
    books.deploy()
    books.add(migrations.RunSQL("UPDATE shop_missing SET id = 1"))

    with pytest.raises(CommandError, match=r"\n +[a-zA-Z][^(\n]*shop_missing"):
        migrate()


def test_call_command_raises_a_backfill_error_that_names_the_row(books: Books) -> None:
    """The backfill gives both rows the same value in a unique column."""
    books.deploy(n=IntegerField(null=True, unique=True))
    books.insert(title="a", n=None)
    books.insert(title="b", n=None)
    books.add(Backfill("Book", "n", Value(1)), atomic=False)

    with pytest.raises(IntegrityError) as caught:
        call_command("migrate", verbosity=0)

    assert "Row 2 of shop_book can't be changed" in get_notes(caught.value)


@pytest.mark.parametrize("command", ["migrate", "makemigrations"])
def test_call_command_raises_inconsistent_history_as_in_django(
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

    result = books.project.run(command)  # The command line gets a short error instead.
    assert result.stderr.startswith("CommandError: Migration shop.0002_step is applied")


def test_call_command_raises_a_command_error_for_a_rejected_migration(
    books: Books,
) -> None:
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
    # Scan two rows at a time, so that the first batch has nothing to fill.
    monkeypatch.setattr(batches, "STRETCH", 2)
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
    """The second stage fails to drop the temporary default, and says why."""

    def deny_alter_table(send: Any, sql: str, *args: Any) -> Any:
        if sql.startswith("ALTER TABLE"):
            raise ProgrammingError("permission denied")
        return send(sql, *args)

    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=3)))
    migrate("--pre-deploy")

    with (
        connection.execute_wrapper(deny_alter_table),
        pytest.raises(CommandError, match="permission denied"),
    ):
        migrate()


def test_rows_that_keep_a_column_relaxed_are_reported_at_any_verbosity(
    books: Books,
) -> None:
    """The new row doesn't have a code, so NOT NULL can't be restored."""
    books.deploy(code=char(unique=True))
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new')")

    assert "because existing rows violate it" in migrate_unrestored(
        "shop", "0001", "--verbosity=0"
    )


@pytest.mark.parametrize(
    ("operation", "dropped"),
    [
        (migrations.RemoveField("Book", "code"), "column shop_book.code"),
        (migrations.DeleteModel("Book"), "table shop_book"),
    ],
)
def test_column_or_table_is_not_dropped_while_a_view_uses_it(
    books: Books, operation: Any, dropped: str
) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="x")
    execute("CREATE VIEW report AS SELECT b.code FROM shop_book b")
    books.add(operation)
    migrate("--pre-deploy")

    with refused_with("used-by-view") as refusal:
        migrate()

    refusal.match(f"{dropped} wasn't dropped because .* uses it: report")
    assert query("SELECT code FROM report") == [("x",)]

    execute("DROP VIEW report")
    migrate()


def test_view_of_other_columns_does_not_prevent_a_drop(books: Books) -> None:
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
def test_view_does_not_prevent_a_drop_in_a_new_database(books: Books) -> None:
    books.add(migrations.CreateModel("Book", [("id", BigAutoField(primary_key=True))]))
    books.add(migrations.RunSQL("CREATE VIEW report AS SELECT id FROM shop_book"))
    books.add(migrations.DeleteModel("Book"))

    migrate()

    assert applied() == ["0001", "0002", "0003"]


@pytest.mark.parametrize("is_nested", [False, True], ids=["plain", "nested"])
@pytest.mark.parametrize(
    "sql",
    [
        "DROP TABLE shop_book; CREATE TABLE shop_book (id bigint)",
        "DO $$ BEGIN EXECUTE 'ALTER TABLE shop_book DROP COLUMN title'; END $$",
        "ALTER TABLE shop_book RENAME shop_novel",
        "# a comment\ntruncate shop_book",
        ["SELECT 1", ("DROP VIEW report", None)],
    ],
)
def test_destructive_sql_needs_a_stage(books: Books, sql: Any, is_nested: bool) -> None:
    books.deploy()
    books.insert(title="a")
    operation = migrations.RunSQL(sql, reverse_sql="")
    books.add(
        migrations.SeparateDatabaseAndState([operation]) if is_nested else operation
    )

    with pytest.raises(
        CommandError, match=r"contains (DROP|RENAME|TRUNCATE) and would run before"
    ):
        migrate("--pre-deploy")

    assert column("title") == ["a"]
    assert "and would run before" in run("check_migrations", status=1)


def test_destructive_sql_runs_pre_deploy_if_it_declares_that_stage(
    books: Books,
) -> None:
    books.deploy(code=char(null=True))
    books.add(migrations.RunSQL("DROP VIEW IF EXISTS report", ""), stage="pre_deploy")

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


def test_destructive_sql_runs_pre_deploy_in_a_third_party_app(books: Books) -> None:
    books.deploy(code=char(null=True))
    set_third_party(books.monkeypatch, lambda app_label: True)
    books.add(migrations.RunSQL("DROP VIEW IF EXISTS report", ""))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


def test_sql_that_only_drops_a_column_is_postponed(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.add(migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN code", ""))

    migrate("--pre-deploy")

    assert applied() == ["0001"]


def test_rehearsal_fails_if_a_check_rejects_a_migration(books: Books) -> None:
    """Ignoring "rehearsal" doesn't hide an error that would stop ``migrate``."""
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

    with refused_with("copy-then-drop"):
        migrate("--pre-deploy")
    assert "copy-then-drop" in run("rehearse", status=1)


def test_rehearsal_without_pending_migrations_fails_if_migrate_would(
    books: Books,
) -> None:
    books.deploy(code=char(null=True))
    books.add(migrations.RemoveField("Book", "code"))
    migrate()
    books.delete("0002_step")  # The code is reverted, but its column is gone.

    with pytest.raises(CommandError, match="code was dropped"):
        run("rehearse")


def test_rehearsal_fails_for_a_column_of_the_real_database(books: Books) -> None:
    """A hand-made column, which the scratch database doesn't have, is in the way."""
    books.deploy()
    execute("ALTER TABLE shop_book ADD name varchar(10)")
    books.add(*rename_by_conversion("title", "name", char(default="")))

    with pytest.raises(CommandError, match="the old release also has name"):
        migrate("--pre-deploy")
    assert "the old release also has name" in run("rehearse", status=1)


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
