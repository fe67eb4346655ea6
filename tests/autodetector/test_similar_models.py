"""``makemigrations`` asks whether a model was renamed while it gained a field."""

from typing import Any
from unittest.mock import Mock

import pytest
from django.db import connection
from django.db.migrations.state import ProjectState
from django.db.models import BooleanField

from syzygy.exceptions import Refused
from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import migrate, roll_out, run
from tests.support.fields import char, refer
from tests.support.makemigrations import make
from tests.support.sql import execute, query

RENAME = {
    "Faq": None,
    "Entry.question": char(),
    "Entry.pinned": BooleanField(default=False),
    "Vote.faq": refer("shop.Entry"),
}


@pytest.fixture
def deployed(books: Books) -> ProjectState:
    """Deploy ``Faq(question)`` with one row, and ``Vote(faq)``."""
    fields = {"Faq.question": char(), "Vote.faq": refer("shop.Faq")}
    state = changed(ProjectState(), fields)
    make(books.project, state)
    migrate()
    execute("INSERT INTO shop_faq (question) VALUES ('Why?')")
    return state


@pytest.mark.parametrize(
    "more",
    [{}, {"Entry.question": char(99)}, {"Draft.question": char(99)}],
    ids=["alone", "longer", "beside a similar model"],
)
def test_noinput_refuses_and_its_advice_keeps_the_rows(
    books: Books, deployed: ProjectState, more: dict[str, Any]
) -> None:
    new = changed(deployed, RENAME | more)
    with pytest.raises(Refused, match='Set db_table = "shop_faq"'):
        make(books.project, new)

    # Detecting a rename modifies the foreign keys, so each run gets its own models.
    fixed = RENAME | more | {"Entry": {"db_table": "shop_faq"}}
    make(books.project, changed(deployed, fixed))
    new = changed(deployed, fixed)
    run("check_migrations")
    migrate("--pre-deploy")
    deployed.apps.get_model("shop", "Faq").objects.create(question="Old?")
    new.apps.get_model("shop", "Entry").objects.create(question="New?", pinned=True)
    migrate()

    rows = query("SELECT question, pinned FROM shop_faq ORDER BY id")
    assert rows == [("Why?", False), ("Old?", False), ("New?", True)]
    assert "No changes detected" in make(books.project, new)


def test_each_similar_model_is_asked_about_once(
    books: Books, deployed: ProjectState
) -> None:
    candidates = {"Entry.question": char(99), "Draft.question": char()}
    new = changed(deployed, {"Faq": None, "Vote": None, **candidates})
    prompt = Mock(return_value="n")
    books.monkeypatch.setattr("builtins.input", prompt)

    output = make(books.project, new, interactive=True)
    roll_out()

    assert prompt.call_count == 2
    assert "shop.Faq renamed to Entry" in output
    assert query("SELECT question FROM shop_entry") == []


def test_model_with_other_fields_is_not_taken_for_a_rename(
    books: Books, deployed: ProjectState
) -> None:
    new = changed(deployed, {"Faq": None, "Vote": None, "Entry.text": char(99)})

    make(books.project, new)
    roll_out()

    assert query("SELECT text FROM shop_entry") == []


@pytest.mark.parametrize(
    "more", [{}, {"Entry.pinned": BooleanField(default=False)}], ids=["same", "more"]
)
def test_model_that_becomes_unmanaged_is_not_taken_for_a_rename(
    books: Books, deployed: ProjectState, more: dict[str, Any]
) -> None:
    changes = {"Faq": {"managed": False}, "Entry.question": char(), **more}
    new = changed(deployed, changes)

    make(books.project, new)
    migrate("--pre-deploy")
    deployed.apps.get_model("shop", "Faq").objects.create(question="Old?")
    new.apps.get_model("shop", "Entry").objects.create(question="New?")
    migrate()

    assert query("SELECT question FROM shop_faq ORDER BY id") == [("Why?",), ("Old?",)]
    assert query("SELECT question FROM shop_entry") == [("New?",)]
    assert "No changes detected" in make(books.project, changed(deployed, changes))


def test_model_that_becomes_managed_is_not_taken_for_a_rename(
    books: Books, deployed: ProjectState
) -> None:
    old = changed(deployed, {"Entry.question": char(99)})
    make(books.project, old)
    unmanaged = changed(old, {"Entry": {"managed": False}})
    make(books.project, unmanaged)
    migrate()
    execute("INSERT INTO shop_entry (question) VALUES ('How?')")

    make(books.project, changed(old, {"Faq": None, "Vote": None}))
    roll_out()

    assert query("SELECT question FROM shop_entry") == [("How?",)]
    assert "shop_faq" not in connection.introspection.table_names()


def test_model_that_becomes_managed_takes_over_a_removed_models_table(
    books: Books, deployed: ProjectState
) -> None:
    entry = {"Entry.question": char(99), "Entry": {"db_table": "shop_faq"}}
    unmanaged = {**entry, "Entry": {"db_table": "shop_faq", "managed": False}}
    make(books.project, changed(deployed, unmanaged))
    migrate()

    make(books.project, changed(deployed, {"Faq": None, "Vote": None, **entry}))
    roll_out()

    assert query("SELECT question FROM shop_faq") == [("Why?",)]
