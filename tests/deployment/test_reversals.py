"""Between the two stages of a rollback, ``--status`` names the second command."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import migrations as m
from django.db.models import IntegerField

from tests.support.books import Books, applied, migrate, read_status
from tests.support.schema import schema

ADD = m.AddField("book", "total", IntegerField(null=True))
DROP = m.RemoveField("book", "pages")


@pytest.mark.parametrize("target", [["shop", "0001"], ["--undo"]], ids=str)
@pytest.mark.parametrize("deployment", [[], ["--pre-deploy"]], ids=str)
@pytest.mark.parametrize("operations", [[ADD], [DROP], [ADD, DROP]])
def test_status_names_the_same_command_as_the_first_stage(
    books: Books, operations: list[Any], deployment: list[str], target: list[str]
) -> None:
    books.deploy("'a', 1", pages=IntegerField(default=0))
    for operation in operations:
        books.add(operation)
    migrate(*deployment)
    command = migrate("--pre-deploy", *target).splitlines()[-1].strip()
    assert read_status()["next"] == f"When only the old release is running: {command}"
    migrate(*command.split()[1:])
    assert applied() == ["0001"]
    assert schema() == schema("other")
    assert read_status()["next"] == "Nothing."


def test_only_the_new_release_calls_off_the_rollback(books: Books) -> None:
    books.deploy()
    books.add(ADD)
    migrate()
    migrate("--pre-deploy", "--fake", "shop", "0001")
    books.project.path("shop", "0002_step").unlink()
    migrate()
    assert read_status()["next"].endswith("migrate shop 0001_step --fake")
    books.project.add("shop", "0002_step", [ADD])
    migrate("--pre-deploy")
    assert read_status()["next"] == "Nothing."
