"""A resumed migration skips no edited operation, and repeats only harmless SQL."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from django.db import migrations as m
from django.db.migrations.operations.base import Operation

from syzygy.steps.resume.outline import Outline
from syzygy.steps.resume.sessions import Session
from syzygy.steps.resume.tracking import Author, get_author
from tests.support.fields import char


def define(result: int) -> Any:
    """Return one of two versions of a function, which have the same name."""
    if result == 1:
        return lambda *arguments: 1
    return lambda *arguments: 2


def define_operation(result: int) -> Any:
    return type("Custom", (Operation,), {"database_forwards": define(result)})()


def add_code(**options: Any) -> Operation:
    return m.AddField("Book", "code", char(**options))


def after_state(operation: Operation) -> list[Operation]:
    separate = m.SeparateDatabaseAndState(state_operations=[operation])
    return [separate, m.AlterField("Book", "code", char(50))]


EDITS: dict[str, tuple[list[Operation], list[Operation]]] = {
    "db_column": ([add_code()], [add_code(db_column="isbn")]),
    "blank": ([add_code()], [add_code(blank=True)]),
    "managed": (
        [m.CreateModel("Shelf", [], {"managed": False})],
        [m.CreateModel("Shelf", [])],
    ),
    "parameters": ([m.RunSQL([("DO %s", [1])])], [m.RunSQL([("DO %s", [2])])]),
    "hints": ([m.RunSQL("DO 1")], [m.RunSQL("DO 1", hints={"database": "other"})]),
    "function": ([m.RunPython(define(1))], [m.RunPython(define(2))]),
    "partial": (
        [m.RunPython(partial(define(1), 1))],
        [m.RunPython(partial(define(1), 2))],
    ),
    "custom operation": ([define_operation(1)], [define_operation(2)]),
    "earlier state": (after_state(add_code()), after_state(add_code(null=True))),
}


def get_digest(operations: list[Operation]) -> str:
    migration = m.Migration("0002_step", "shop")
    migration.operations = operations
    return Outline(migration, is_backward=False).digests[-1]


@pytest.mark.parametrize("edit", EDITS)
def test_edit_that_changes_the_effect_changes_the_digest(edit: str) -> None:
    original, edited = EDITS[edit]
    assert get_digest(original) != get_digest(edited)


@pytest.mark.parametrize(
    "sql",
    [
        "SET STATEMENT sql_mode = '' FOR DELETE FROM a",
        "SET @a = 1; DELETE FROM a",
        "SET @a = delete_rows()",
        "SET GLOBAL read_only = 1",
        "SET autocommit = 0",
    ],
)
def test_statement_with_another_effect_is_not_repeated_as_a_setting(sql: str) -> None:
    assert Session([(sql, None)]).settings == []


@pytest.mark.parametrize("sql", ["CALL count_rows(@a)", "SELECT @a := max(b) FROM c"])
def test_computed_variable_is_lost(sql: str) -> None:
    session = Session([(sql, None)])
    assert session.find_lost_value([("UPDATE c SET b = @a", None)]) == "@a"


def test_code_of_a_subclass_does_not_run_to_list_its_statements() -> None:
    subclass = type("Script", (m.RunSQL,), {"_run_sql": define(1)})
    assert get_author(subclass("DO 1")) is Author.CUSTOM
