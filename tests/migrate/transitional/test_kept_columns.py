"""A renamed field that keeps its column also keeps its values."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    CASCADE,
    Case,
    CharField,
    CheckConstraint,
    F,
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
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.fields import char
from tests.support.planned import recording_ddl
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute


def make_migrations(books: Books, changes: dict[str, Any]) -> None:
    """Run makemigrations for these model changes, where ``None`` removes a field."""
    state = MigrationLoader(None).project_state()
    develop(books.project, state, changes, disable_syzygy=False)
    # A second run must not find any more changes.
    written = MigrationLoader(None).graph.leaf_nodes()
    develop(books.project, state, changes, disable_syzygy=False)
    assert MigrationLoader(None).graph.leaf_nodes() == written


@pytest.mark.parametrize(
    ("old_options", "new_options"),
    [
        ({}, {"verbose_name": "shelf mark"}),
        ({}, {"max_length": 30}),
        ({}, {"max_length": 10}),
        ({}, {"unique": True, "null": True}),
        ({"null": True}, {}),
        ({"db_column": "place"}, {"max_length": 30}),
    ],
    ids=["verbose-name", "longer", "shorter", "unique", "required", "same-db-column"],
)
def test_other_options_may_change_with_the_name(
    books: Books, old_options: dict[str, Any], new_options: dict[str, Any]
) -> None:
    """The field place is renamed to shelf in models.py, and keeps its column."""
    books.deploy(place=CharField(max_length=20, **old_options))
    books.insert(title="a", place="attic")
    make_migrations(
        books,
        {
            "Book.place": None,
            "Book.shelf": CharField(
                db_column="place", **{"max_length": 20, **new_options}
            ),
        },
    )

    roll_out()

    books.assert_same_as_django()
    assert column("place") == ["attic"]


def test_foreign_key_may_get_another_related_name(books: Books) -> None:
    """The key place is renamed to shelf in models.py, and keeps its column."""
    books.deploy(place=ForeignKey("shop.book", CASCADE))
    books.execute_in_both(
        "INSERT INTO shop_book (id, title, place_id) VALUES (1, 'a', 1)"
    )
    key = ForeignKey("shop.book", CASCADE, related_name="+", db_column="place_id")
    make_migrations(books, {"Book.place": None, "Book.shelf": key})

    roll_out()

    books.assert_same_as_django()
    assert column("place_id") == [1]


def test_new_type_is_not_advised_to_get_a_new_column(books: Books) -> None:
    """makemigrations refuses to rename place to shelf and make it an integer at once.

    The rename alone, which it advises, keeps the column and its value.
    """
    books.deploy(place=CharField(max_length=20))
    books.insert(title="a", place="7")

    with pytest.raises(CommandError, match="Deploy the rename first") as error:
        make_migrations(
            books, {"Book.place": None, "Book.shelf": IntegerField(db_column="place")}
        )
    assert "adding db_column" not in str(error.value)

    make_migrations(books, {"Book.place": None, "Book.shelf": char(db_column="place")})
    roll_out()
    books.assert_same_as_django()
    assert column("place") == ["7"]


@pytest.mark.parametrize(
    "files",
    [[["remove", "add"]], [["remove"], ["add"]], [["add"], ["remove"]]],
    ids=["one-file", "removal-first", "addition-first"],
)
def test_advice_on_a_removal_and_an_addition_keeps_the_values(
    books: Books, files: list[list[str]]
) -> None:
    """Removing place and adding shelf with the same column would lose "attic".

    ``files`` lists the operations of each migration. The error first suggests a rename.
    """
    books.deploy(place=CharField(max_length=20))
    books.insert(title="a", place="attic")
    operations = {
        "remove": migrations.RemoveField("book", "place"),
        "add": migrations.AddField("book", "shelf", char(db_column="place")),
    }
    for names in files:
        books.add(*(operations[name] for name in names))

    message = refusal()
    assert message.index("If you renamed place") < message.index("lose the data in")
    assert "delete the migrations that remove and add the field" in message
    assert "(operation 1)" not in message

    # Follow the advice: delete the migrations and rerun makemigrations.
    books.delete(*["0002_step", "0003_step"][: len(files)])
    make_migrations(books, {"Book.place": None, "Book.shelf": char(db_column="place")})
    roll_out()
    books.assert_same_as_django()
    assert column("place") == ["attic"]


def test_each_command_says_what_to_do_with_the_file(books: Books) -> None:
    books.deploy(place=CharField(max_length=20))
    books.insert(title="a", place="attic")
    books.add(migrations.RenameField("book", "place", "shelf"), name="rename")

    messages = [
        run("check", "--tag=syzygy", status=1),
        run("check_migrations", status=1),
        refusal(),
    ]

    for message in messages:
        assert 'adding db_column="place" to shelf' in message
        assert message.count("Delete the migration and any") == 1

    # Follow the advice.
    books.delete("0002_rename")
    make_migrations(books, {"Book.place": None, "Book.shelf": char(db_column="place")})
    roll_out()
    books.assert_same_as_django()
    assert column("place") == ["attic"]


def get_every_index_and_constraint(text: str, key: str) -> dict[str, Any]:
    """Return every kind of index and constraint on a text field and a foreign key."""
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


def rename_place_and_prequel_with_constraints(books: Books, **options: Any) -> None:
    """Deploy a table, then run makemigrations to rename two of its fields.

    Both keep their columns, and are part of every kind of index and constraint.
    ``options`` are added to the renamed text field.
    """
    books.deploy(
        options=get_every_index_and_constraint("place", "prequel"),
        place=CharField(max_length=20),
        rating=IntegerField(null=True),
        prequel=ForeignKey("shop.book", CASCADE, null=True),
    )
    books.execute_in_both("INSERT INTO shop_book (title, place) VALUES ('a', 'attic')")
    key = ForeignKey("shop.book", CASCADE, null=True, db_column="prequel_id")
    changes = {
        "Book.place": None,
        "Book.shelf": char(db_column="place", **options),
        "Book.prequel": None,
        "Book.follows": key,
        "Book": get_every_index_and_constraint("shelf", "follows"),
    }
    make_migrations(books, changes)


def test_no_sql_runs_for_indexes_and_constraints(books: Books) -> None:
    """The fields keep their columns, so only Syzygy's own tables see any DDL.

    makemigrations has renamed two fields that are part of every kind of index and
    constraint. The loop deploys that and rolls it back, both in two stages.
    """
    rename_place_and_prequel_with_constraints(books)
    rollback = ["--rollback-to", old_release()]

    with recording_ddl() as statements:
        for arguments in (["--pre-deploy"], [], ["--pre-deploy", *rollback], rollback):
            migrate(*arguments)

    assert applied() == ["0001"]
    assert [sql for sql in statements if "syzygy_" not in sql] == []


def test_constraints_hold_if_the_field_is_also_altered(books: Books) -> None:
    """makemigrations renames place and makes it nullable, keeping its column.

    Its unique and check constraints hold after each stage of a deployment and rollback.
    """
    rename_place_and_prequel_with_constraints(books, null=True)
    duplicate_row = "'a', 'attic'"  # The table already has this row.
    row_that_fails_the_check = "'z', 'hall'"  # It requires title < place.
    before = schema()
    rollback = ["--rollback-to", old_release()]

    for arguments in (["--pre-deploy"], [], ["--pre-deploy", *rollback], rollback):
        migrate(*arguments)
        for row in (duplicate_row, row_that_fails_the_check):
            with pytest.raises(IntegrityError):
                execute(f"INSERT INTO shop_book (title, place) VALUES ({row})")
    assert len(schema()) == len(before)

    roll_out()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Q(place="place"), Q(shelf="shelf")),
        (Q(place=Lower(Value("place"))), Q(shelf=Lower(Value("shelf")))),
        (Q(place="place"), ~Q(shelf="place")),
    ],
    ids=["value", "value-in-expression", "negated"],
)
def test_constraint_that_also_changes_is_replaced(books: Books, old: Q, new: Q) -> None:
    """The field place is renamed to shelf, and its check changes in another way too."""

    def meta(condition: Q) -> dict[str, Any]:
        return {"constraints": [CheckConstraint(condition=condition, name="fixed")]}

    books.deploy(options=meta(old), place=char(db_column="place"))
    make_migrations(
        books,
        {"Book.place": None, "Book.shelf": char(db_column="place"), "Book": meta(new)},
    )

    migrate()

    # Only the new condition allows this row.
    execute("INSERT INTO shop_book (title, place) VALUES ('a', 'shelf')")
