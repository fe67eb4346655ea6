"""The JSON output tells a pipeline everything that the text tells a person."""

import json
import subprocess
import sys
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import migrations
from django.db.models import IntegerField

from syzygy import Stage
from tests.support import ROOT
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import assert_same_diagnostics
from tests.support.example_shop import find_blocks
from tests.support.fields import refer
from tests.support.marks import only_servers
from tests.support.planned import read_document
from tests.support.sql import applied, execute
from tests.support.third_party import set_third_party


def run_failing_plan(*arguments: str) -> tuple[str, CommandError]:
    """Run ``migrate --plan``, and return its standard output and error separately."""
    stdout = StringIO()
    with pytest.raises(CommandError) as caught:
        call_command("migrate", "--plan", *arguments, stdout=stdout, short_errors=True)
    return stdout.getvalue(), caught.value


@pytest.mark.parametrize(
    ("operation", "has_warning"),
    [
        (migrations.AddField("book", "total", IntegerField(null=True)), False),
        (migrations.RemoveField("book", "pages"), False),
        (migrations.AlterField("book", "pages", IntegerField(null=False)), True),
        (migrations.AddField("book", "sequel", refer("shop.Book", null=True)), True),
    ],
    ids=["add", "remove", "disallow-null", "foreign-key"],
)
def test_json_has_the_same_warnings_as_the_text(
    books: Books, operation: Any, has_warning: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(operation)

    plan_text = migrate("--plan", "--pre-deploy")
    plan_json = migrate("--plan", "--pre-deploy", "--format=json")
    check_text = run("check_migrations")
    check_json = run("check_migrations", "--format=json")

    assert_same_diagnostics(plan_text, plan_json)
    assert bool(json.loads(plan_json)["diagnostics"]) == has_warning
    assert_same_diagnostics(check_text, check_json)


def test_json_has_the_same_errors_as_the_text(books: Books) -> None:
    """``run_failing_plan()`` runs ``migrate --plan``, and returns output and error."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(migrations.RenameField("book", "title", "name"))

    plan_text, text_error = run_failing_plan("--pre-deploy")
    plan_json, json_error = run_failing_plan("--pre-deploy", "--format=json")
    check_text = run("check_migrations", status=1)
    check_json = run("check_migrations", "--format=json", status=1)

    assert str(json_error) == str(text_error)
    assert json_error.returncode == text_error.returncode
    assert_same_diagnostics(plan_text + str(text_error), plan_json)
    assert json.loads(plan_json)["diagnostics"]
    assert_same_diagnostics(check_text, check_json)


def test_json_reports_an_unsafe_third_party_migration(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    set_third_party(books.monkeypatch, lambda _: True)
    books.add(migrations.RenameField("book", "title", "name"))

    document = run("check_migrations", "--format=json")

    assert '"code": "third-party"' in document
    assert_same_diagnostics(run("check_migrations"), document)


def test_json_plan_warns_about_rows_that_a_data_migration_missed(books: Books) -> None:
    """The old release inserts a row after the UPDATE has run."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(
        migrations.AddField("book", "total", IntegerField(default=0)),
        migrations.RunSQL("UPDATE shop_book SET total = 1", reverse_sql=""),
        stage=Stage.PRE_DEPLOY,
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")

    json_plan = read_document()

    [warning] = json_plan["diagnostics"]
    assert (warning["level"], warning["code"]) == ("warning", "missed-rows")
    assert_same_diagnostics(migrate("--plan"), migrate("--plan", "--format=json"))


@only_servers
@pytest.mark.parametrize("stage", [Stage.PRE_DEPLOY, Stage.POST_DEPLOY])
def test_json_plan_has_the_long_locks_of_both_stages(
    books: Books, stage: Stage
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.count_as_large()
    sql = "ALTER TABLE shop_book ADD CONSTRAINT small CHECK (pages < 9)"
    books.add(migrations.RunSQL(sql, reverse_sql=""), name="check", stage=stage)

    json_plan = read_document("--pre-deploy")

    [lock] = [each for each in json_plan["diagnostics"] if each["code"] == "long-lock"]
    assert lock["location"] == "shop.0002_check"
    assert_same_diagnostics(
        migrate("--plan", "--pre-deploy"),
        migrate("--plan", "--pre-deploy", "--format=json"),
    )


def test_json_plan_says_which_postponed_migrations_destroy_data(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(
        migrations.AlterField("book", "pages", IntegerField(null=False)), name="require"
    )
    books.add(migrations.RemoveField("book", "title"), name="remove")
    books.add(migrations.RunPython(print, print), name="code", stage=Stage.POST_DEPLOY)

    json_plan = read_document("--pre-deploy")

    # The name, whether it destroys data, and whether it runs Python code.
    assert [tuple(each.values()) for each in json_plan["postponed"]] == [
        ("shop.0002_require", False, False),
        ("shop.0003_remove", True, False),
        ("shop.0004_code", False, True),
    ]
    assert "unknown for Python code, which" in migrate("--pre-deploy", "--plan")


def test_check_migrations_reports_a_syntax_error_as_json(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.project.write("shop", "0002_broken", "(")

    result = books.project.run("check_migrations", "--format=json")

    [error] = json.loads(result.stdout)["diagnostics"]
    assert "SyntaxError" in error["message"]
    assert result.returncode == 1


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (["--rollback-to", "v1"], 1),
        (["--rollback-to", "v9"], 2),
        (["shop", "0009"], 1),
    ],
    ids=["irreversible-release", "unknown-release", "unknown-migration"],
)
def test_plan_reports_an_error_without_a_code_as_json(
    books: Books, settings: Any, arguments: list[str], status: int
) -> None:
    """``migrate --plan`` fails, but still prints JSON, with no steps and one error."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    settings.MIGRATION_RELEASE = "v1"
    migrate()
    settings.MIGRATION_RELEASE = "v2"
    irreversible = migrations.RunSQL("UPDATE shop_book SET title = title")
    books.add(irreversible, stage=Stage.PRE_DEPLOY)
    roll_out()

    output, error = run_failing_plan(*arguments, "--format=json")

    assert error.returncode == status
    document = json.loads(output)
    assert (document["steps"], document["postponed"]) == ([], [])
    [refusal] = document["diagnostics"]
    assert (refusal["level"], refusal["code"]) == ("error", None)
    assert str(error).startswith(refusal["message"])


@pytest.mark.parametrize(
    ("operation", "needs_approval"),
    [
        (migrations.AddField("book", "total", IntegerField(null=True)), False),
        (migrations.RemoveField("book", "pages"), True),
        (migrations.AddField("book", "sequel", refer("shop.Book", null=True)), True),
        (migrations.RenameField("book", "title", "name"), True),
    ],
    ids=["harmless", "postponed drop", "warning", "refused"],
)
def test_documented_gate_script_fails_if_the_plan_needs_approval(
    books: Books, operation: Any, needs_approval: bool
) -> None:
    """Pipe the JSON plan into the manual's gate.py, which exits with 1 or 0."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)
    books.add(operation)
    page = (ROOT / "docs" / "plan.rst").read_text()
    [gate] = [code for _, name, code in find_blocks(page) if name == "gate.py"]

    arguments = "migrate", "--pre-deploy", "--plan", "--format", "json"
    planning = books.project.run(*arguments, SYZYGY_TEST_APPS="syzygy tests.shop")
    result = subprocess.run(
        [sys.executable, "-c", gate],
        input=planning.stdout,
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == needs_approval
    assert "Traceback" not in result.stderr
    assert applied() == ["0001"]
