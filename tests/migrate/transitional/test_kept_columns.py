"""A renamed field that keeps its column also keeps its values."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    CASCADE,
    Case,
    CharField,
    CheckConstraint,
    F,
    Field,
    ForeignKey,
    Index,
    IntegerField,
    Q,
    UniqueConstraint,
    Value,
    When,
)
from django.db.models.functions import Cast, Length, Lower
from django.db.models.lookups import GreaterThan

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.changes import develop
from tests.support.commands import check_migrations, migrate, refusal
from tests.support.planned import recording_ddl
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sources import write
from tests.support.sql import applied, column, execute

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
    books.deploy(place=CharField(max_length=20, **old))
    books.insert(title="a", place="attic")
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
    books.deploy(place=CharField(max_length=20))
    books.insert(title="a", place="7")
    with pytest.raises(CommandError, match="Deploy the rename first") as error:
        rename_and_deploy(books, IntegerField(db_column="place"))
    assert "adding db_column" not in str(error.value)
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
    books.deploy(place=CharField(max_length=20))
    books.insert(title="a", place="attic")
    for number, operations in enumerate(files, start=2):
        write(books, number, operations)
    message = refusal()
    assert message.index("If you renamed place") < message.index("lose the data in")
    assert "delete the migrations that remove and add the field" in message
    assert "(operation 1)" not in message

    for number in range(2, len(files) + 2):
        books.project.path("shop", f"{number:04}_step").unlink()
    rename_and_deploy(books, shelf())
    assert column("place") == ["attic"]


def test_each_command_says_what_to_do_with_the_file(books: Books) -> None:
    books.deploy(place=CharField(max_length=20))
    books.insert(title="a", place="attic")
    write(books, 2, 'm.RenameField("book", "place", "shelf")')
    with pytest.raises(CommandError) as error:
        call_command("check", tags=["syzygy"])
    for message in (str(error.value), check_migrations(), refusal()):
        assert 'adding db_column="place" to shelf' in message
        assert message.count("Delete the migration and any") == 1

    books.project.path("shop", "0002_step").unlink()
    rename_and_deploy(books, shelf())
    assert column("place") == ["attic"]


def get_meta(text: str, key: str) -> dict[str, Any]:
    """Return all kinds of indexes and constraints on a text and a foreign key."""
    # A value may look like the name of a field, and Q() sorts its arguments.
    is_set = ~Q(**{f"{text}__in": ["", "place"], "rating": 0})
    choice = Case(When(**{text: "place"}, then=text), default=Value("place"))
    constraints = [
        CheckConstraint(condition=is_set, name="set", violation_error_message=text),
        CheckConstraint(condition=Q(title__lt=F(text)), name="ordered"),
        CheckConstraint(condition=GreaterThan(Length(choice), 1), name="long"),
        UniqueConstraint(fields=[text, f"{key}_id"], name="once"),
        UniqueConstraint(fields=["title"], condition=is_set, name="partial"),
        UniqueConstraint(Lower(text).desc(), key, name="folded"),
    ]
    if VENDOR == "postgresql":
        from django.contrib.postgres.constraints import ExclusionConstraint

        pairs = [(text, "=")]
        constraints.append(
            ExclusionConstraint(name="apart", expressions=pairs, index_type="spgist")
        )
    return {
        "constraints": constraints,
        "indexes": [
            Index(fields=[f"-{text}", key], name="descending"),
            Index(fields=["title"], include=[text], condition=is_set, name="covering"),
            Index(Cast(text, CharField(max_length=5)), name="short"),
        ],
        "unique_together": {("title", text)},
    }


def rename_with_meta(books: Books, **options: Any) -> None:
    books.deploy(
        options=get_meta("place", "prequel"),
        place=CharField(max_length=20),
        rating=IntegerField(null=True),
        prequel=ForeignKey("shop.book", CASCADE, null=True),
    )
    books.execute_in_both("INSERT INTO shop_book (title, place) VALUES ('a', 'attic')")
    key = ForeignKey("shop.book", CASCADE, null=True, db_column="prequel_id")
    changes = {
        "Book.place": None,
        "Book.shelf": shelf(**options),
        "Book.prequel": None,
        "Book.follows": key,
        "Book": get_meta("shelf", "follows"),
    }
    make_migrations(books, changes)


def test_no_sql_runs_for_indexes_and_constraints(books: Books) -> None:
    rename_with_meta(books)
    back = ["--rollback-to", old_release()]
    with recording_ddl() as statements:
        for arguments in (["--pre-deploy"], [], ["--pre-deploy", *back], back):
            migrate(*arguments)
    assert applied() == ["0001"]
    assert [sql for sql in statements if "syzygy_" not in sql] == []


def test_constraints_hold_if_the_field_is_also_altered(books: Books) -> None:
    rename_with_meta(books, null=True)
    before = schema()
    back = ["--rollback-to", old_release()]
    for arguments in (["--pre-deploy"], [], ["--pre-deploy", *back], back):
        migrate(*arguments)
        for row in ("'a', 'attic'", "'z', 'hall'"):
            with pytest.raises(IntegrityError):
                execute(f"INSERT INTO shop_book (title, place) VALUES ({row})")
    assert len(schema()) == len(before)
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Q(place="place"), Q(shelf="shelf")),
        (Q(place=Lower(Value("place"))), Q(shelf=Lower(Value("shelf")))),
        (Q(place="place"), ~Q(shelf="place")),
    ],
)
def test_constraint_that_also_changes_is_replaced(books: Books, old: Q, new: Q) -> None:
    def meta(condition: Q) -> dict[str, Any]:
        return {"constraints": [CheckConstraint(condition=condition, name="fixed")]}

    books.deploy(options=meta(old), place=shelf())
    make_migrations(
        books, {"Book.place": None, "Book.shelf": shelf(), "Book": meta(new)}
    )
    migrate()
    execute("INSERT INTO shop_book (title, place) VALUES ('a', 'shelf')")
