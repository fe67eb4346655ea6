"""A renamed field that keeps its column also keeps its values."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    CASCADE,
    CharField,
    CheckConstraint,
    Field,
    ForeignKey,
    IntegerField,
    Q,
    UniqueConstraint,
)

from tests.support.books import Books, column, execute, migrate
from tests.support.changes import develop
from tests.support.sources import check_migrations, refusal, write

ADD = 'm.AddField("book", "shelf", models.CharField(max_length=20, db_column="place"))'
DROP = 'm.RemoveField("book", "place")'


def shelf(**options: Any) -> CharField:
    return CharField(**{"max_length": 20, "db_column": "place", **options})


def make_migrations(books: Books, changes: dict[str, Any]) -> None:
    state = MigrationLoader(None).project_state()
    develop(books.project, state, changes, disable_syzygy=False)
    # A second run finds nothing.
    written = MigrationLoader(None).graph.leaf_nodes()
    develop(books.project, state, changes, disable_syzygy=False)
    assert MigrationLoader(None).graph.leaf_nodes() == written


def rename_and_deploy(books: Books, field: Field) -> None:
    make_migrations(books, {"Book.place": None, "Book.shelf": field})
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {"verbose_name": "shelf mark"}),
        ({}, {"max_length": 30}),
        ({}, {"max_length": 10}),
        ({}, {"unique": True, "null": True}),
        ({"null": True}, {}),
        ({"db_column": "place"}, {"max_length": 30}),
    ],
)
def test_other_options_may_change_with_the_name(
    books: Books, old: dict[str, Any], new: dict[str, Any]
) -> None:
    books.deploy("'a', 'attic'", place=CharField(max_length=20, **old))
    rename_and_deploy(books, shelf(**new))
    assert column("place") == ["attic"]


def test_foreign_key_may_get_another_related_name(books: Books) -> None:
    books.deploy(place=ForeignKey("shop.book", CASCADE))
    books.execute_in_both(
        "INSERT INTO shop_book (id, title, place_id) VALUES (1, 'a', 1)"
    )
    key = ForeignKey("shop.book", CASCADE, related_name="+", db_column="place_id")
    rename_and_deploy(books, key)
    assert column("place_id") == [1]


def test_new_type_is_not_advised_to_get_a_new_column(books: Books) -> None:
    books.deploy("'a', '7'", place=CharField(max_length=20))
    with pytest.raises(CommandError, match="Deploy the rename first") as error:
        rename_and_deploy(books, IntegerField(db_column="place"))
    assert "add db_column" not in str(error.value)
    rename_and_deploy(books, shelf())
    assert column("place") == ["7"]


@pytest.mark.parametrize(
    "files",
    [[f"{DROP}, {ADD}"], [DROP, ADD], [ADD, DROP]],
    ids=["one-file", "removal-first", "addition-first"],
)
def test_advice_on_a_removal_and_an_addition_keeps_the_values(
    books: Books, files: list[str]
) -> None:
    books.deploy("'a', 'attic'", place=CharField(max_length=20))
    for number, operations in enumerate(files, start=2):
        write(books, number, operations)
    message = refusal()
    assert message.index("If place was renamed") < message.index("loses the values")
    assert "delete the files of the removal and of the addition" in message
    assert "File 1" not in message

    for number in range(2, len(files) + 2):
        books.project.path("shop", f"{number:04}_step").unlink()
    rename_and_deploy(books, shelf())
    assert column("place") == ["attic"]


def test_each_command_says_what_to_do_with_the_file(books: Books) -> None:
    books.deploy("'a', 'attic'", place=CharField(max_length=20))
    write(books, 2, 'm.RenameField("book", "place", "shelf")')
    with pytest.raises(CommandError) as error:
        call_command("check", tags=["syzygy"])
    for message in (str(error.value), check_migrations(), refusal()):
        assert 'add db_column="place" to shelf' in message
        assert message.count("delete its file") == 1

    books.project.path("shop", "0002_step").unlink()
    rename_and_deploy(books, shelf())
    assert column("place") == ["attic"]


def test_unique_constraint_holds_during_the_rollout(books: Books) -> None:
    def unique(name: str) -> dict[str, Any]:
        return {"constraints": [UniqueConstraint(fields=[name], name="once")]}

    books.deploy("'a', 'attic'", options=unique("place"), place=shelf())
    changes = {"Book.place": None, "Book.shelf": shelf(), "Book": unique("shelf")}
    make_migrations(books, changes)
    migrate("--pre-deploy")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, place) VALUES ('b', 'attic')")


def test_check_constraint_holds_if_its_migration_is_declared(books: Books) -> None:
    def check(name: str) -> dict[str, Any]:
        return {"constraints": [CheckConstraint(condition=~Q((name, "")), name="set")]}

    books.deploy("'a', 'attic'", options=check("place"), place=shelf())
    changes = {"Book.place": None, "Book.shelf": shelf(), "Book": check("shelf")}
    make_migrations(books, changes)
    [last] = MigrationLoader(None).graph.leaf_nodes("shop")
    books.declare_pre_deploy(*last)
    books.project.forget(*last)
    migrate("--pre-deploy")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, place) VALUES ('b', '')")
