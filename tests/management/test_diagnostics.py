"""The shape of a diagnostic, in a log and at a terminal."""

from __future__ import annotations

import re
from contextlib import suppress
from io import StringIO

import pytest
from django.core.management import call_command, load_command_class
from django.db.models import IntegerField

from syzygy.diagnostics import Layout
from tests.management.test_terminal import RENAME, Screen
from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, refusal
from tests.support.diagnostics import (
    find_codes,
    find_diagnostics,
    find_places,
    find_queries,
    find_warnings,
)
from tests.support.sources import write

REQUIRE = 'm.AlterField("book", "pages", models.IntegerField())'
UPDATE = 'm.RunSQL("UPDATE shop_book SET pages = 1", "")'
AT_80_COLUMNS = """\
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
    note: To rename the column as well, see "Rename a field" in the
          documentation.

note: You can deploy without a fix, but there are risks:
    - The old release may fail until it's shut down (shop_book).
    To accept these risks, add this to the class in FILE:
      # syzygy: ignore[rename-field] Your reason.
      stage = Stage.PRE_DEPLOY  # from syzygy import Stage

Checked 1 migration: 1 error, no warnings.
"""


@pytest.fixture
def shop(books: Books, monkeypatch: pytest.MonkeyPatch) -> Books:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    monkeypatch.chdir(books.project.path("shop", "0001_step").parent)
    monkeypatch.setenv("COLUMNS", "80")
    return books


def print_to(stream: StringIO, *arguments: str) -> str:
    with suppress(SystemExit):
        call_command(*arguments, stdout=stream)
    return stream.getvalue()


def test_terminal_wraps_what_a_log_has_in_whole_lines(shop: Books) -> None:
    write(shop, 2, RENAME)
    screen = print_to(Screen(), "check_migrations", "--no-color")
    assert screen == AT_80_COLUMNS.replace("FILE", "0002_step.py")
    log = check_migrations()
    assert log == re.sub(r'\n( {13}| {10}(?=[a-z])| {4}(?="))', " ", screen)
    assert find_diagnostics(refusal()) == find_diagnostics(log)
    assert find_codes(log, "error") == ["rename-field"]
    assert len(find_diagnostics(log, "note")) == 1


def test_code_and_short_commands_stay_whole(shop: Books) -> None:
    shop.monkeypatch.setenv("COLUMNS", "30")
    write(shop, 2, REQUIRE)
    [query] = find_queries(migrate("--pre-deploy", "--plan"))
    assert query in print_to(Screen(), "migrate", "--pre-deploy", "--plan")
    write(shop, 2, RENAME)
    screen = print_to(Screen(), "check_migrations", "--no-color")
    assert '"migrate shop 0001_step"' in screen
    assert "# syzygy: ignore[rename-field] Your reason." in screen


@pytest.mark.parametrize("width", range(20, 32))
def test_option_stays_with_its_value(width: int) -> None:
    assert "-v 2" in Layout(width).wrap("note: There are 7 more (see -v 2).")


def test_script_in_a_plan_stays_whole(shop: Books) -> None:
    script = f"SELECT 1 /*\n{'Many words. ' * 9}The end.\n*/"
    write(shop, 2, f"m.RunSQL([{script!r}])")
    assert script in print_to(Screen(), "migrate", "--plan", "--verbosity=2")


@pytest.mark.parametrize("name", ["github", "gitlab", "markdown"])
def test_other_formats_have_the_headline_and_ignore_the_terminal(
    shop: Books, name: str
) -> None:
    write(shop, 2, RENAME)
    screen = print_to(Screen(), "check_migrations", "--force-color", "--format", name)
    assert screen == check_migrations("--format", name)
    assert "Renaming this field would break one of the two releases." in screen


def test_colors_can_be_forced_into_a_log(shop: Books) -> None:
    write(shop, 2, UPDATE)
    log = print_to(StringIO(), "check_migrations", "--force-color")
    assert log.startswith("\x1b[33;1mwarning[undeclared-stage]:\x1b[0m ")
    assert re.sub(r"\x1b\[[\d;]*m", "", log) == check_migrations()


@pytest.mark.parametrize("operation", [UPDATE, REQUIRE], ids=["code", "no code"])
def test_warning_of_a_deployment_is_found_and_counted(
    shop: Books, operation: str
) -> None:
    """So an assertion that an output has no warning can fail."""
    write(shop, 2, operation)
    plan = migrate("--pre-deploy", "--plan")
    assert ", 1 warning.\n" in plan
    [warning] = find_warnings(plan)
    assert find_warnings(migrate("--pre-deploy")) == [warning]


def test_warning_is_silenced_as_the_review_says(shop: Books) -> None:
    write(shop, 2, UPDATE)
    [comment] = re.findall('To silence a warning, add "(.+)"', check_migrations())
    write(shop, 2, f"\n{comment.replace('CODE', 'undeclared-stage')}\n{UPDATE}")
    assert not find_diagnostics(check_migrations())


@pytest.mark.parametrize("choice", [0, 1])
def test_advised_stage_answers_the_finding(shop: Books, choice: int) -> None:
    write(shop, 2, UPDATE)
    lines = re.findall(r"stage = Stage\.\w+", check_migrations())
    write(shop, 2, UPDATE, lines[choice])
    assert not find_diagnostics(check_migrations() + migrate("--pre-deploy"))


@pytest.mark.parametrize(
    ("operation", "name"),
    [
        ("m.RunPython(fill)", "RunPython(fill)"),
        ("m.RunPython(partial(fill))", "RunPython(fill)"),
        (r"m.RunSQL('-- Why.\nSELECT\n1')", 'RunSQL("SELECT 1")'),
        ("m.RunSQL([\"SELECT 'secret'\"])", 'RunSQL("SELECT ...")'),
    ],
)
def test_operation_is_named_by_its_code(shop: Books, operation: str, name: str) -> None:
    head = "from functools import partial\ndef fill(apps, editor): pass"
    write(shop, 2, operation, head=head)
    [place] = find_places(check_migrations(), "warning", "irreversible")
    assert place.endswith(f": {name}")


def test_command_instance_forgets_its_colors(
    shop: Books, capsys: pytest.CaptureFixture[str]
) -> None:
    write(shop, 2, UPDATE)
    command = load_command_class("syzygy", "check_migrations")
    call_command(command, force_color=True)
    assert "\x1b" in capsys.readouterr().out
    call_command(command, format="markdown")
    assert "\x1b" not in capsys.readouterr().out
