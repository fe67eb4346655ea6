"""How errors and warnings are laid out in a log and in a terminal."""

import re
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command, load_command_class
from django.db import migrations
from django.db.models import IntegerField

from syzygy.diagnostics import Layout
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import (
    find_codes,
    find_diagnostics,
    find_places,
    find_queries,
    find_warnings,
)
from tests.support.fields import refer
from tests.support.sources import write
from tests.support.terminal import run_in_terminal

RENAME_FIELD_REPORT_AT_80_COLUMNS = """\
error[rename-field]: Renaming this field would break one of the two releases.
  --> FILE:8: Rename field title on book to name
    The old release queries the column "title", but the new release would query
    "name".
    help: Keep the current name in the database. If this migration hasn't been
          deployed yet, replace it:
          1. If you've applied it locally, run "migrate shop 0001_step".
          2. Delete the migration and any that depend on it. Save any
             handwritten code first.
          3. Keep the current column by adding db_column="title" to name in
             models.py.
          4. Run makemigrations.
    note: If the field hasn't been deployed yet, replace the migration that
          added it instead:
          1. If you've applied that migration locally, run "migrate shop NAME",
             where NAME is the one before it.
          2. If it's the app's latest migration, run "makemigrations --update".
          3. Otherwise, save any handwritten code, delete the migration and any
             that depend on it, and rerun makemigrations.
    note: To rename the column as well, see
          "check_migrations --explain rename-field".

note: You can deploy without a fix, but there are risks:
    - The old release may fail until it's shut down (shop_book).
    To accept these risks, add this to the class in FILE:
      # syzygy: ignore[rename-field] Your reason.
      stage = Stage.PRE_DEPLOY  # from syzygy import Stage

Checked 1 migration: 1 error, no warnings.
"""


@pytest.fixture
def books(books: Books, monkeypatch: pytest.MonkeyPatch) -> Books:
    """Work in the migrations' folder, so that commands print short paths."""
    monkeypatch.chdir(books.project.path("shop", "0001_step").parent)
    return books


def test_terminal_wraps_the_lines_that_a_log_keeps_whole(books: Books) -> None:
    """The terminal shows the whole "rename-field" report, wrapped at 80 columns.

    Joining its wrapped lines gives the log's text, and ``migrate --pre-deploy`` prints
    the same diagnostics.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    write(books, 2, 'migrations.RenameField("book", "title", "name")')
    books.monkeypatch.setenv("COLUMNS", "80")

    screen = run_in_terminal("check_migrations", "--no-color", status=1)
    log = run("check_migrations", status=1)
    pre_deploy_error = refusal()

    assert screen == RENAME_FIELD_REPORT_AT_80_COLUMNS.replace("FILE", "0002_step.py")
    # A wrapped line continues at the indentation of its list item, help or reason.
    line_break = r'\n( {13}| {10}(?=[a-z"])| {4}(?="))'
    assert log == re.sub(line_break, " ", screen)
    assert find_diagnostics(pre_deploy_error) == find_diagnostics(log)
    assert find_codes(log, "error") == ["rename-field"]
    assert len(find_diagnostics(log, "note")) == 1


def test_narrow_terminal_does_not_wrap_a_suggested_query(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(migrations.AlterField("book", "pages", IntegerField(null=False)))
    books.monkeypatch.setenv("COLUMNS", "30")

    log = migrate("--pre-deploy", "--plan")
    screen = run_in_terminal("migrate", "--pre-deploy", "--plan")

    [query] = find_queries(log)
    assert query in screen


def test_narrow_terminal_does_not_wrap_code_or_short_commands(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(migrations.RenameField("book", "title", "name"))
    books.monkeypatch.setenv("COLUMNS", "30")

    screen = run_in_terminal("check_migrations", "--no-color", status=1)

    assert '"migrate shop 0001_step"' in screen
    assert "# syzygy: ignore[rename-field] Your reason." in screen


@pytest.mark.parametrize("width", range(20, 32))
def test_option_stays_with_its_value(width: int) -> None:
    assert "-v 2" in Layout(width).wrap("note: There are 7 more (see -v 2).")


def test_terminal_does_not_wrap_sql_in_a_plan(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    long_sql = f"SELECT 1 /*\n{'Many words. ' * 9}The end.\n*/"
    books.add(migrations.RunSQL([long_sql]))

    screen = run_in_terminal("migrate", "--plan", "--verbosity=2")

    assert long_sql in screen


@pytest.mark.parametrize("name", ["github", "gitlab", "markdown"])
def test_other_formats_have_the_headline_and_ignore_the_terminal(
    books: Books, name: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(migrations.RenameField("book", "title", "name"))

    screen = run_in_terminal(
        "check_migrations", "--force-color", "--format", name, status=1
    )
    log = run("check_migrations", "--format", name, status=1)

    assert screen == log
    assert "Renaming this field would break one of the two releases." in screen


def test_colors_can_be_forced_into_a_log(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunSQL("ALTER TABLE shop_book ADD n integer", ""))
    log = StringIO()

    call_command("check_migrations", "--force-color", stdout=log)

    assert log.getvalue().startswith("\x1b[33;1mwarning[undeclared-stage]:\x1b[0m ")
    without_colors = re.sub(r"\x1b\[[\d;]*m", "", log.getvalue())
    assert without_colors == run("check_migrations")


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("book", "sequel", refer("shop.Book", null=True)),
        migrations.AlterField("book", "pages", IntegerField(null=False)),
    ],
    ids=["warning-with-a-code", "warning-without-a-code"],
)
def test_plan_and_deployment_print_the_same_warning(
    books: Books, operation: Any
) -> None:
    """This also proves that ``find_warnings()`` sees both kinds of warning."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(operation)

    plan = migrate("--pre-deploy", "--plan")
    output = migrate("--pre-deploy")

    assert ", 1 warning.\n" in plan
    [warning] = find_warnings(plan)
    assert find_warnings(output) == [warning]


def test_suggested_comment_silences_a_warning(books: Books) -> None:
    books.deploy()
    operation = 'migrations.RunSQL("ALTER TABLE shop_book ADD n integer", "")'
    write(books, 2, operation)
    output = run("check_migrations")
    [template] = re.findall('To silence a warning, add "(.+)"', output)

    comment = template.replace("CODE", "undeclared-stage")
    write(books, 2, f"\n{comment}\n{operation}")

    assert not find_diagnostics(run("check_migrations"))


@pytest.mark.parametrize(
    "choice", [0, 1], ids=["first-suggestion", "second-suggestion"]
)
def test_either_suggested_stage_resolves_the_warning(books: Books, choice: int) -> None:
    """The SQL has no stage, so the warning suggests two ``stage = ...`` lines.

    Paste one of them into the migration, and neither command has anything to report.
    """
    books.deploy()
    operation = 'migrations.RunSQL("ALTER TABLE shop_book ADD n integer", "")'
    write(books, 2, operation)
    suggestions = re.findall(r"stage = Stage\.\w+", run("check_migrations"))

    write(books, 2, operation, attributes=suggestions[choice])

    assert not find_diagnostics(run("check_migrations") + migrate("--pre-deploy"))


@pytest.mark.parametrize(
    ("source", "description"),
    [
        ("migrations.RunPython(fill)", "RunPython(fill)"),
        ("migrations.RunPython(partial(fill))", "RunPython(fill)"),
        (r"migrations.RunSQL('-- Why.\nSELECT\n1')", 'RunSQL("SELECT 1")'),
        ("migrations.RunSQL([\"SELECT 'secret'\"])", 'RunSQL("SELECT ...")'),
    ],
)
def test_warning_describes_an_operation_by_its_function_or_sql(
    books: Books, source: str, description: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    head = "from functools import partial\ndef fill(apps, editor): pass"
    write(books, 2, source, head=head)

    output = run("check_migrations")

    [place] = find_places(output, "warning", "irreversible")
    assert place.endswith(f": {description}")


def test_reused_command_instance_forgets_its_colors(
    books: Books, capsys: pytest.CaptureFixture[str]
) -> None:
    books.deploy()
    books.add(migrations.RunSQL("ALTER TABLE shop_book ADD n integer", ""))
    command = load_command_class("syzygy", "check_migrations")

    call_command(command, force_color=True)
    assert "\x1b" in capsys.readouterr().out

    call_command(command, format="markdown")
    assert "\x1b" not in capsys.readouterr().out
