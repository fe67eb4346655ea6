"""Which stage a project's or third-party app's custom operation runs in."""

import pytest
from django.core.management import CommandError
from django.db import connection

from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.sources import write
from tests.support.sql import applied, execute

# The source of Drop(), a custom operation that drops the table "titles".
DROP_OPERATION_SOURCE = """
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


@pytest.mark.parametrize(
    "operations",
    [
        "Drop()",
        "migrations.SeparateDatabaseAndState([Drop()])",
    ],
)
def test_removal_needs_a_declared_stage(books: Books, operations: str) -> None:
    """Drop() is a custom operation in the category REMOVAL that drops "titles"."""
    books.deploy()
    execute("CREATE TABLE titles (id integer)")
    write(books, 2, "migrations.CreateModel('Title', [], {'managed': False})")
    migrate()
    write(books, 3, operations, head=DROP_OPERATION_SOURCE)

    assert "is a removal" in run("migrate", "--pre-deploy", status=1)
    assert applied() == ["0001", "0002"]
    assert "is a removal" in run("check_migrations", status=1)

    write(books, 3, operations, "stage = Stage.POST_DEPLOY", head=DROP_OPERATION_SOURCE)
    migrate("--pre-deploy")
    assert "titles" in connection.introspection.table_names()
    migrate()
    assert "titles" not in connection.introspection.table_names()


def test_removal_with_a_rule_needs_no_declared_stage(books: Books) -> None:
    """Drop() is a custom operation that drops "titles". Its rule says pre-deploy."""
    books.deploy()
    execute("CREATE TABLE titles (id integer)")
    rule = "rule(Drop)(lambda operation, context: pre('drop', 'The rule says so.'))"
    write(books, 2, "Drop()", head=DROP_OPERATION_SOURCE + rule)

    migrate("--pre-deploy")

    assert "titles" not in connection.introspection.table_names()


@pytest.mark.parametrize("result", ["None", "[]", "Stage.POST_DEPLOY", "'post'"])
def test_rule_without_a_verdict_is_an_error(books: Books, result: str) -> None:
    """Drop() is a custom operation that would drop "titles"."""
    books.deploy()
    execute("CREATE TABLE titles (id integer)")
    rule = f"rule(Drop)(lambda operation, context: {result})"
    write(books, 2, "Drop()", head=DROP_OPERATION_SOURCE + rule)

    message = r"The rule for Drop in \S+0002\w+ returned no verdict"
    with pytest.raises(CommandError, match=message):
        run("check", "--tag=syzygy")
    with pytest.raises(CommandError, match=message):
        run("check_migrations")
    with pytest.raises(CommandError, match=message):
        migrate("--pre-deploy")

    assert "titles" in connection.introspection.table_names()


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize(
    "model",
    [
        "migrations.CreateModel('Title', [], {'proxy': True}, bases=('shop.book',))",
        "migrations.CreateModel('Title', [], {'managed': False})",
    ],
    ids=["proxy", "unmanaged"],
)
def test_rule_applies_to_a_model_without_a_table(
    books: Books, model: str, is_new: bool
) -> None:
    """Drop() is a custom operation on the model Title that drops "titles".

    Its rule postpones it, even though Django doesn't manage a table for that model.
    """
    books.deploy()
    execute("CREATE TABLE titles (id integer)")
    write(books, 2, model)
    if not is_new:
        migrate()
    rule = "rule(Drop)(lambda operation, context: post('drop', 'The rule says so.'))"
    write(books, 3, "Drop()", head=DROP_OPERATION_SOURCE + rule)

    migrate("--pre-deploy")
    assert "titles" in connection.introspection.table_names()
    migrate()
    assert "titles" not in connection.introspection.table_names()
