"""When an operation of the project, or of a third-party app, runs."""

from __future__ import annotations

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, refusal
from tests.support.sources import write
from tests.support.sql import execute

OPERATION = """
from django.db.migrations.operations.base import Operation, OperationCategory
from syzygy.stages.rules import post, pre, rule

class Drop(Operation):
    category = OperationCategory.REMOVAL
    model_name = model_name_lower = "title"

    def state_forwards(self, app_label, state):
        pass

    def database_forwards(self, app_label, editor, *states):
        editor.execute("DROP TABLE titles")
"""
RULE = "rule(Drop)(lambda operation, context: {}('drop', 'The rule says so.'))"
PROXY = "m.CreateModel('Title', [], {'proxy': True}, bases=('shop.book',))"
UNMANAGED = "m.CreateModel('Title', [], {'managed': False})"


@pytest.fixture(autouse=True)
def _deployed(books: Books) -> None:
    books.deploy()
    execute("CREATE TABLE titles (id integer)")


def assert_drop_is_postponed() -> None:
    migrate("--pre-deploy")
    assert "titles" in connection.introspection.table_names()
    migrate()
    assert "titles" not in connection.introspection.table_names()


@pytest.mark.parametrize(
    "operations",
    [
        "Drop()",
        "m.SeparateDatabaseAndState([Drop()])",
    ],
)
def test_removal_needs_a_declared_stage(books: Books, operations: str) -> None:
    write(books, 2, UNMANAGED)
    migrate()
    write(books, 3, operations, head=OPERATION)
    assert "is a removal" in refusal()
    assert "is a removal" in check_migrations()
    write(books, 3, operations, "stage = Stage.POST_DEPLOY", OPERATION)
    assert_drop_is_postponed()


def test_removal_with_a_rule_needs_no_declared_stage(books: Books) -> None:
    write(books, 2, "Drop()", head=OPERATION + RULE.format("pre"))
    migrate("--pre-deploy")
    assert "titles" not in connection.introspection.table_names()


@pytest.mark.parametrize("result", ["None", "[]", "Stage.POST_DEPLOY", "'post'"])
def test_rule_without_a_verdict_is_an_error(books: Books, result: str) -> None:
    rule = f"rule(Drop)(lambda operation, context: {result})"
    write(books, 2, "Drop()", head=OPERATION + rule)
    message = r"The rule for Drop in \S+0002\w+ returned no verdict"
    for command in ["check", "--tag=syzygy"], ["check_migrations"]:
        with pytest.raises(CommandError, match=message):
            call_command(*command)
    with pytest.raises(CommandError, match=message):
        migrate("--pre-deploy")
    assert "titles" in connection.introspection.table_names()


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("model", [PROXY, UNMANAGED], ids=["proxy", "unmanaged"])
def test_rule_applies_to_a_model_without_a_table(
    books: Books, model: str, is_new: bool
) -> None:
    write(books, 2, model)
    if not is_new:
        migrate()
    write(books, 3, "Drop()", head=OPERATION + RULE.format("post"))
    assert_drop_is_postponed()
