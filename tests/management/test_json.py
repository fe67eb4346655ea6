"""A pipeline reads in the JSON all that a person reads in the text."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest
from django.db.models import IntegerField

from tests.support import ROOT
from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, roll_out, run_plan
from tests.support.diagnostics import assert_same_diagnostics
from tests.support.example_shop import find_blocks
from tests.support.marks import only_servers
from tests.support.planned import read_document
from tests.support.sources import write
from tests.support.sql import applied, execute

ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
RENAME = 'm.RenameField("book", "title", "name")'
REQUIRE = 'm.AlterField("book", "pages", models.IntegerField())'
UPDATE = 'm.RunSQL("UPDATE shop_book SET title = title", "")'


@pytest.mark.parametrize("operation", [ADD, DROP, RENAME, REQUIRE, UPDATE])
def test_plan_and_review_have_the_diagnostics_of_their_text(
    books: Books, operation: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    write(books, 2, operation)
    text, error, status = run_plan("--pre-deploy")
    document, json_error, json_status = run_plan("--pre-deploy", "--format=json")
    assert (json_error, json_status) == (error, status)
    assert_same_diagnostics(text + error, document)
    assert bool(json.loads(document)["diagnostics"]) == (operation not in {ADD, DROP})
    assert_same_diagnostics(check_migrations(), check_migrations("--format=json"))


def test_review_has_a_third_party_app(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    books.monkeypatch.setattr("syzygy.conf.is_third_party", lambda _: True)
    write(books, 2, RENAME)
    document = check_migrations("--format=json")
    assert '"code": "third-party"' in document
    assert_same_diagnostics(check_migrations(), document)


def test_plan_after_the_rollout_has_the_missed_rows(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    addition = 'm.AddField("book", "total", models.IntegerField(default=0))'
    write(books, 2, f'{addition}, m.RunSQL("UPDATE shop_book SET total = 1", "")')
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    [warning] = read_document()["diagnostics"]
    assert (warning["level"], warning["code"]) == ("warning", "missed-rows")
    assert_same_diagnostics(run_plan()[0], run_plan("--format=json")[0])


@only_servers
@pytest.mark.parametrize("stage", ["PRE_DEPLOY", "POST_DEPLOY"])
def test_plan_has_the_long_locks_of_both_stages(books: Books, stage: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    books.count_as_large()
    check = "ALTER TABLE shop_book ADD CONSTRAINT small CHECK (pages < 9)"
    write(books, 2, f'm.RunSQL("{check}", "")', f"stage = Stage.{stage}")
    diagnostics = read_document("--pre-deploy")["diagnostics"]
    [lock] = [each for each in diagnostics if each["code"] == "long-lock"]
    assert lock["location"] == "shop.0002_step"
    assert_same_diagnostics(
        run_plan("--pre-deploy")[0], run_plan("--pre-deploy", "--format=json")[0]
    )


def test_plan_says_which_postponed_migrations_destroy_data(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    write(books, 2, REQUIRE)
    write(books, 3, 'm.RemoveField("book", "title")')
    write(books, 4, "m.RunPython(print, print)", "stage = Stage.POST_DEPLOY")
    assert [
        tuple(each.values()) for each in read_document("--pre-deploy")["postponed"]
    ] == [
        ("shop.0002_step", False, False),
        ("shop.0003_step", True, False),
        ("shop.0004_step", False, True),
    ]
    assert "unknown for Python code, which" in migrate("--pre-deploy", "--plan")


def test_review_that_fails_is_json(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    write(books, 2, "(")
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
    ids=["guard", "unknown release", "Django's error"],
)
def test_refusal_without_a_code_is_json(
    books: Books, settings: Any, arguments: list[str], status: int
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    settings.MIGRATION_RELEASE = "v1"
    migrate()
    settings.MIGRATION_RELEASE = "v2"
    write(books, 2, 'm.RunSQL("UPDATE shop_book SET title = title")')
    roll_out()
    output, error, actual_status = run_plan(*arguments, "--format=json")
    document = json.loads(output)
    assert (document["steps"], document["postponed"], actual_status) == ([], [], status)
    [refusal] = document["diagnostics"]
    assert (refusal["level"], refusal["code"]) == ("error", None)
    assert error.startswith(refusal["message"])


@pytest.mark.parametrize(
    ("operation", "needs_approval"),
    [(ADD, False), (DROP, True), (UPDATE, True), (RENAME, True)],
    ids=["harmless", "postponed drop", "warning", "refused"],
)
def test_gate_of_the_manual(books: Books, operation: str, needs_approval: bool) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=None)

    page = (ROOT / "docs" / "plan.rst").read_text()
    [gate] = [code for _, name, code in find_blocks(page) if name == "gate.py"]
    write(books, 2, operation)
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
