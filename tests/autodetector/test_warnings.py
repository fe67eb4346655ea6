"""``makemigrations`` warns of the defaults and columns that CI will refuse."""

from typing import Any
from uuid import uuid4

import pytest
from django.db.migrations.state import ProjectState
from django.db.models import IntegerField, UUIDField

from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.makemigrations import make


def deploy_models(books: Books) -> ProjectState:
    fields = {
        "Book.stock": IntegerField(db_default=0),
        "Book.key": UUIDField(null=True),
    }
    state = changed(ProjectState(), fields)
    make(books.project, state)
    migrate()
    return state


@pytest.mark.parametrize(
    ("change", "codes"),
    [
        ({"Book.token": UUIDField(default=uuid4)}, ["shared-default"]),
        ({"Book.key": UUIDField(default=uuid4)}, ["shared-default"]),
        ({"Book.stock": IntegerField(db_default=1)}, ["one-column"]),
        ({"Book.token": UUIDField(default=uuid4, unique=True)}, []),
        ({"Shelf.token": UUIDField(default=uuid4)}, []),
        ({"Book.stock": IntegerField(db_default=1, default=1)}, []),
    ],
    ids=["added", "required", "db_default", "unique", "new model", "with a default"],
)
def test_warnings_are_the_errors_of_check_migrations(
    books: Books, change: dict[str, Any], codes: list[str]
) -> None:
    models = changed(deploy_models(books), change)

    output = make(books.project, models)

    assert find_codes(output, "warning") == codes
    report = run("check_migrations", status=1 if codes else 0)
    assert find_codes(report, "error") == codes


def test_field_that_was_just_backfilled_gets_no_warning(books: Books) -> None:
    models = changed(deploy_models(books), {"Book.key": UUIDField(default=uuid4)})
    backfill = Backfill("Book", "key", uuid4)
    books.project.add("shop", "0002_fill", [backfill], atomic=False)

    assert find_codes(make(books.project, models), "warning") == []
    roll_out()
