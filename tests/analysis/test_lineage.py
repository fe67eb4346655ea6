"""A rename that changes nothing in the database changes nothing about a rollout.

SYZYGY_TEST_DB names the database.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import pytest
from django.db import IntegrityError
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, refusal, roll_out
from tests.support.diagnostics import find_codes
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import applied, column, execute

OPTIONS = {"db_table": "shop_book"}
RENAME_MODEL = 'm.RenameModel("Book", "Tome")'
RENAME_FIELD = 'm.RenameField("book", "size", "width")'


def in_state(operation: str) -> str:
    return f"m.SeparateDatabaseAndState(state_operations=[{operation}])"


class Renaming(NamedTuple):
    """The operations that rename ``book.size``, and its names after them."""

    operations: list[str]
    model: str = "book"
    name: str = "size"


RENAMINGS = {
    "nothing": Renaming([]),
    "model": Renaming([RENAME_MODEL], model="tome"),
    "field": Renaming([RENAME_FIELD], name="width"),
    "both-in-state": Renaming(
        [in_state(f"{RENAME_FIELD}, {RENAME_MODEL}")], "tome", "width"
    ),
}
each_renaming = pytest.mark.parametrize("renaming", RENAMINGS.values(), ids=RENAMINGS)


def define(options: str, field_class: str = "IntegerField") -> str:
    return f'models.{field_class}(db_column="size", {options})'


# In these operations, MODEL and NAME stand for the names that the field has by then.
def add(options: str) -> str:
    return f'm.AddField("MODEL", "NAME", {define(options)})'


def alter(options: str, field_class: str = "IntegerField") -> str:
    return f'm.AlterField("MODEL", "NAME", {define(options, field_class)})'


def update(assignment: str) -> str:
    books = 'apps.get_model("shop", "MODEL").objects.using(editor.connection.alias)'
    return f"m.RunPython(lambda apps, editor: {books}.update({assignment}))"


def constrain(constraint: str) -> str:
    return f'm.AddConstraint("MODEL", models.{constraint})'


REMOVE = 'm.RemoveField("MODEL", "NAME")'
BACKFILL = 'Backfill("MODEL", "NAME", models.F("n"))'
BACKFILL_TITLE = 'Backfill("MODEL", "title", models.Value("x"), where=models.Q(id=0))'
CONVERT = (
    'ConvertFields("MODEL", {"NAME": models.F("n")}, {"n": models.F("NAME")}), '
    'm.RemoveField("MODEL", "n")'
)


def deploy(books: Books) -> None:
    books.deploy(options=OPTIONS, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)


def deploy_with_size(books: Books, **options: object) -> None:
    size = IntegerField(null=True, db_column="size")
    books.deploy(options=OPTIONS | options, size=size)
    books.insert(title="a", size=1)
    books.insert(title="b", size=2)


def write_around(
    books: Books, renaming: Renaming, before: Sequence[str], after: Sequence[str]
) -> None:
    """Write a migration for each operation, with the renaming between them."""
    operations = [
        *(each.replace("MODEL", "book").replace("NAME", "size") for each in before),
        *renaming.operations,
        *(
            each.replace("MODEL", renaming.model).replace("NAME", renaming.name)
            for each in after
        ),
    ]
    for number, operation in enumerate(operations, start=2):
        attributes = "atomic = False" if "Backfill" in operation else ""
        write(books, number, operation, attributes)


def assert_refused(code: str) -> None:
    assert set(find_codes(check_migrations(), "error")) == {code}
    assert set(find_codes(refusal(), "error")) == {code}


@each_renaming
@pytest.mark.parametrize(
    ("code", "before", "after"),
    [
        ("add-unique-field", [add("default=0")], alter("default=0, unique=True")),
        (
            "shared-key",
            [add("default=0")],
            constrain('UniqueConstraint(fields=["NAME"], name="one")'),
        ),
        ("empty-backfill", [add("null=True, default=0")], BACKFILL),
        ("nulls-not-filled", [add("null=True")], alter("")),
        ("default-hides-rows", [add("null=True"), BACKFILL], alter("db_default=0")),
    ],
    ids=["unique", "constraint", "backfill", "required", "db_default"],
)
def test_harmful_change_of_a_new_field_is_refused(
    books: Books, renaming: Renaming, code: str, before: list[str], after: str
) -> None:
    deploy(books)
    write_around(books, renaming, before, [after])
    assert_refused(code)


@each_renaming
@pytest.mark.parametrize(
    ("code", "before", "after"),
    [
        ("ambiguous-plan", alter("default=0"), alter("null=True")),
        ("ambiguous-plan", alter("default=0"), REMOVE),
        ("copy-then-drop", update('title=models.F("NAME")'), REMOVE),
    ],
    ids=["lifted", "omitted", "copied"],
)
def test_harmful_change_of_an_old_field_is_refused(
    books: Books, renaming: Renaming, code: str, before: str, after: str
) -> None:
    deploy_with_size(books)
    write_around(books, renaming, [before], [after])
    assert_refused(code)


def test_removed_field_keeps_its_name_in_a_renamed_model(books: Books) -> None:
    deploy_with_size(books)
    write_around(books, RENAMINGS["model"], [REMOVE], [add("null=True")])
    assert_refused("replace-field")


@each_renaming
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([add("null=True")], alter("null=True", "TextField")),
        (
            [add("null=True")],
            'm.AlterField("MODEL", "NAME", models.IntegerField(null=True))',
        ),
        ([add("null=True"), BACKFILL], alter("")),
        ([add("null=True"), BACKFILL], alter("default=5")),
    ],
    ids=["type", "column", "required", "default"],
)
def test_harmless_change_of_a_new_field_is_deployed(
    books: Books, renaming: Renaming, before: list[str], after: str
) -> None:
    deploy(books)
    write_around(books, renaming, before, [after])
    assert not find_codes(check_migrations(), "error", "warning")
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title, n) VALUES ('c', 3)")
    migrate()
    books.assert_same_as_django()


@each_renaming
def test_check_of_a_new_field_exists_before_the_rollout(
    books: Books, renaming: Renaming
) -> None:
    deploy(books)
    check = constrain(
        'CheckConstraint(condition=models.Q(NAME__gt=0), name="positive")'
    )
    write_around(books, renaming, [add("null=True")], [check])
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, size) VALUES ('new', 0)")


@each_renaming
def test_new_key_that_exempts_the_old_release_is_refused(
    books: Books, renaming: Renaming
) -> None:
    options = {**OPTIONS, "unique_together": {("title", "n")}}
    books.deploy(options=options, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    exchange = 'm.AlterUniqueTogether("MODEL", {("title", "n", "NAME")})'
    write_around(books, renaming, [add("null=True")], [exchange])
    assert_refused("constraint-gap")


@each_renaming
def test_rows_that_a_data_migration_has_missed_are_reported(
    books: Books, renaming: Renaming
) -> None:
    deploy(books)
    write_around(books, renaming, [add("default=0"), update('NAME=models.F("n")')], [])
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('c', 3)")
    assert find_codes(migrate(), "warning") == ["missed-rows"]


@each_renaming
def test_postponed_rename_keeps_a_unique_together(
    books: Books, renaming: Renaming
) -> None:
    deploy_with_size(books, unique_together={("title", "size")})
    another = 'm.AlterUniqueTogether("MODEL", {("title", "NAME"), ("id", "title")})'
    write_around(books, renaming, [alter("default=0")], [another])
    migrate("--pre-deploy")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, size) VALUES ('a', 1)")
    migrate()
    books.assert_same_as_django()


@each_renaming
def test_field_can_be_omitted_while_its_rename_and_removal_are_postponed(
    books: Books, renaming: Renaming
) -> None:
    books.deploy(options=OPTIONS, size=IntegerField(db_column="size"))
    books.insert(title="a", size=1)
    write_around(books, renaming, [BACKFILL_TITLE], [REMOVE])
    migrate("--pre-deploy")
    assert applied() == ["0001"]
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    migrate()
    assert column("title") == ["a", "b"]


@each_renaming
def test_temporary_default_is_dropped_by_a_rollback(
    books: Books, renaming: Renaming
) -> None:
    deploy(books)
    write_around(books, renaming, [add("default=7")], [])
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('c')")
    assert column("size") == [7, 7, 7]
    migrate("--rollback-to", old_release())
    assert applied() == ["0001"]
    roll_out()
    books.execute_in_both("DELETE FROM shop_book WHERE title = 'c'")
    books.assert_same_as_django()


@each_renaming
def test_unique_field_is_backfilled_before_the_next_migration(
    books: Books, renaming: Renaming
) -> None:
    deploy(books)
    field = define("default=uuid.uuid4, unique=True", "UUIDField")
    operations = [f'm.AddField("book", "size", {field})', *renaming.operations]
    write(books, 2, ", ".join(operations), head="import uuid")
    write(books, 3, 'm.RunSQL("UPDATE shop_book SET n = 0 WHERE size IS NULL")')
    migrate()
    assert column("n") == [1, 2]


def test_old_field_that_takes_the_name_of_a_new_field_is_still_old(
    books: Books,
) -> None:
    deploy_with_size(books)
    write(books, 2, 'm.AddField("book", "width", models.IntegerField(null=True))')
    write(books, 3, f'm.RenameField("book", "width", "depth"), {RENAME_FIELD}')
    write(books, 4, 'm.RemoveField("book", "width")')
    migrate("--pre-deploy")
    assert column("size") == [1, 2]
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize("kind", ["model", "field", "both-in-state"])
def test_rename_between_a_new_field_and_its_conversion_is_refused(
    books: Books, kind: str
) -> None:
    deploy(books)
    renaming = RENAMINGS[kind]
    write_around(books, renaming, [add("null=True")], [CONVERT])
    assert "under its final name, and only after any model rename" in refusal()

    rename_model = RENAME_MODEL if renaming.model == "tome" else ""
    advised = renaming._replace(operations=[rename_model])
    write_around(books, advised, [], [add("null=True"), CONVERT])
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, size) VALUES ('c', 3)")
    migrate("--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, n) VALUES ('d', 4)")
    assert column("n") == [1, 2, 3, 4]


def test_unique_field_that_is_renamed_in_the_state_gets_its_values(
    books: Books,
) -> None:
    deploy(books)
    field = define("default=uuid.uuid4, unique=True", "UUIDField")
    operations = f'm.AddField("book", "size", {field}), {in_state(RENAME_FIELD)}'
    write(books, 2, operations, head="import uuid")
    write(books, 3, 'm.RunSQL("UPDATE shop_book SET n = 0 WHERE size IS NULL")')
    migrate()
    assert column("n") == [1, 2]
