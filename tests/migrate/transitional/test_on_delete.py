"""While a key's removal is postponed, the old release relies on its ON DELETE action.

Django doesn't apply ``DB_CASCADE``, ``DB_SET_NULL`` or ``DB_SET_DEFAULT`` in Python, so
a plain DELETE does the same as either release's ``delete()``.
"""

from typing import Any

import django
import pytest
from django.db import migrations, models

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, read_status, refusal, roll_out, run
from tests.support.diagnostics import find_diagnostics, find_warnings
from tests.support.marks import only_postgresql
from tests.support.relations import create
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

pytestmark = pytest.mark.skipif(django.VERSION < (6, 1), reason="It needs Django 6.1.")


def key_to_shelf(action: str, **options: Any) -> models.Field:
    return models.ForeignKey("shop.Shelf", getattr(models, action), **options)


def deploy_one_book_on_each_of_two_shelves(books: Books, key: models.Field) -> None:
    books.add(create("Shelf"))
    books.deploy(shelf=key)
    books.execute_in_both("INSERT INTO shop_shelf (id) VALUES (1), (2)")
    books.insert(title="first", shelf_id=1)
    books.insert(title="second", shelf_id=2)


def state_only(operation: Any) -> Any:
    return migrations.SeparateDatabaseAndState(state_operations=[operation])


@pytest.mark.parametrize(
    ("action", "options", "expected"),
    [
        ("DB_SET_NULL", {"null": True}, [None, 2]),
        pytest.param(
            "DB_SET_DEFAULT",
            {"db_default": 2},
            [2, 2],
            marks=pytest.mark.skipif(
                VENDOR == "mysql", reason="InnoDB doesn't have it."
            ),
        ),
    ],
)
def test_removed_key_still_gets_a_new_value(
    books: Books, action: str, options: dict[str, Any], expected: list[int | None]
) -> None:
    deploy_one_book_on_each_of_two_shelves(books, key_to_shelf(action, **options))
    books.add(migrations.RemoveField("Book", "shelf"))
    assert "no errors or warnings" in run("check_migrations")

    migrate("--pre-deploy")
    execute("DELETE FROM shop_shelf WHERE id = 1")
    assert column("shelf_id") == expected

    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('new release')")
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    "files",
    [
        pytest.param([[migrations.DeleteModel("Book")]], id="alone"),
        pytest.param(
            [[migrations.RemoveField("Book", "shelf"), migrations.DeleteModel("Book")]],
            id="after its field",
        ),
        pytest.param(
            [
                [migrations.RemoveField("Book", "shelf")],
                [migrations.DeleteModel("Book")],
            ],
            id="in the next file",
        ),
    ],
)
def test_deletions_still_cascade_to_a_deleted_model(
    books: Books, files: list[list[Any]]
) -> None:
    deploy_one_book_on_each_of_two_shelves(books, key_to_shelf("DB_CASCADE"))
    for operations in files:
        books.add(*operations)
    assert "no errors or warnings" in run("check_migrations")

    migrate("--pre-deploy")
    execute("DELETE FROM shop_shelf WHERE id = 1")
    assert column("title") == ["second"]

    migrate()
    assert read_status()["postponed"] == []


def test_cascade_is_back_when_a_rollback_begins(books: Books) -> None:
    deploy_one_book_on_each_of_two_shelves(books, key_to_shelf("DB_CASCADE"))
    before = schema()
    books.add(migrations.DeleteModel("Book"))
    roll_out()

    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, shelf_id) VALUES ('old release', 1)")
    execute("DELETE FROM shop_shelf WHERE id = 1")
    assert column("title") == []

    migrate("--rollback-to", old_release())
    assert schema() == before


def test_cascade_through_a_deleted_model_spares_the_rows_that_stay(
    books: Books,
) -> None:
    """Rooms and books stay, but the shelves that connect them are being removed."""
    room: models.Field = models.ForeignKey("shop.Room", vars(models)["DB_CASCADE"])
    books.add(create("Room"), create("Shelf", room=room))
    books.deploy(shelf=key_to_shelf("DB_CASCADE"))
    execute("INSERT INTO shop_room (id) VALUES (1)")
    execute("INSERT INTO shop_shelf (id, room_id) VALUES (1, 1)")
    execute("INSERT INTO shop_book (title, shelf_id) VALUES ('Emma', 1)")
    books.add(
        migrations.RemoveField("Book", "shelf"),
        migrations.DeleteModel("Shelf"),
        ignore="removed-foreign-key",
    )

    migrate("--pre-deploy")
    execute("DELETE FROM shop_room")

    assert query("SELECT id FROM shop_shelf") == []
    assert column("title") == ["Emma"]


def test_end_of_a_cascade_is_refused_until_it_is_accepted(books: Books) -> None:
    deploy_one_book_on_each_of_two_shelves(books, key_to_shelf("DB_CASCADE", null=True))
    books.add(migrations.RemoveField("Book", "shelf"))

    [error] = find_diagnostics(
        run("check_migrations", status=1), "error", "removed-foreign-key"
    )
    assert "shop.book.shelf is dropped before the rollout" in error

    books.correct(migrations.RemoveField("Book", "shelf"), ignore="removed-foreign-key")
    migrate("--pre-deploy")
    execute("DELETE FROM shop_shelf WHERE id = 1")
    assert column("shelf_id") == [1, 2]


def test_cascade_without_a_constraint_is_not_reported(books: Books) -> None:
    key = key_to_shelf("DB_CASCADE", null=True, db_constraint=False)
    deploy_one_book_on_each_of_two_shelves(books, key)
    books.add(migrations.RemoveField("Book", "shelf"))

    assert "no errors or warnings" in run("check_migrations")


def test_forgotten_cascade_is_refused_until_it_has_no_constraint(books: Books) -> None:
    deploy_one_book_on_each_of_two_shelves(books, key_to_shelf("DB_CASCADE", null=True))
    books.add(state_only(migrations.RemoveField("Book", "shelf")))
    [error] = find_diagnostics(refusal(), "error", "removed-foreign-key")
    assert "deletions still cascade" in error
    assert "Set db_constraint=False" in error

    key = key_to_shelf("DB_CASCADE", null=True, db_constraint=False)
    books.correct(migrations.AlterField("Book", "shelf", key))
    books.add(state_only(migrations.RemoveField("Book", "shelf")))
    assert not find_warnings(migrate("--pre-deploy"), "removed-foreign-key")

    execute("DELETE FROM shop_shelf")
    assert column("title") == ["first", "second"]


@pytest.mark.parametrize(
    ("action", "removal"),
    [
        ("DB_SET_NULL", migrations.RemoveField("Book", "shelf")),
        ("DB_CASCADE", migrations.DeleteModel("Book")),
    ],
)
def test_forgotten_key_that_spares_the_new_releases_rows_is_not_reported(
    books: Books, action: str, removal: Any
) -> None:
    deploy_one_book_on_each_of_two_shelves(books, key_to_shelf(action, null=True))
    books.add(state_only(removal))

    assert not find_warnings(migrate("--pre-deploy"), "removed-foreign-key")


@only_postgresql
def test_target_of_a_kept_constraint_loses_unique_in_the_next_deployment(
    books: Books,
) -> None:
    books.add(create("Shelf", number=models.IntegerField(unique=True)))
    books.deploy(shelf=key_to_shelf("DB_SET_NULL", null=True, to_field="number"))
    books.add(migrations.RemoveField("Book", "shelf"))
    books.add(migrations.AlterField("Shelf", "number", models.IntegerField()))
    run("migrate", "--pre-deploy", status=1)
    assert applied() == ["0001", "0002"]

    books.delete("0004_step")
    roll_out()
    books.add(migrations.AlterField("Shelf", "number", models.IntegerField()))
    roll_out()

    books.assert_same_as_django()
