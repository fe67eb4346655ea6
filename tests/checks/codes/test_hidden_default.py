"""A new column's default changes what other operations in the deployment do."""

from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.models import F, IntegerField

from syzygy import Stage
from syzygy.operations import RequiredStop
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.marks import only_servers
from tests.support.relations import create
from tests.support.sql import applied, column, execute


def set_default_place(apps: Any, editor: Any) -> None:
    editor.execute("ALTER TABLE shop_book ALTER COLUMN place SET DEFAULT 5")


def set_default_title(apps: Any, editor: Any) -> None:
    editor.execute("ALTER TABLE shop_book ALTER COLUMN title SET DEFAULT 'Untitled'")


def copy_pages_to_empty_sizes(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.filter(size=None).update(size=F("pages"))


class AddDefaultValue(Operation):
    """An operation that puts its SQL together from pieces."""

    def __init__(self, name: str, value: int) -> None:
        self.name, self.value = name, value

    def state_forwards(self, app_label: str, state: Any) -> None:
        pass

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        words = ["ALTER TABLE shop_book ALTER COLUMN", self.name, "SET", "DEFAULT"]
        editor.execute(" ".join([*words, str(self.value)]))


def read_error(code: str) -> str:
    """Assert that both commands only fail with this code, and return that error."""
    assert find_codes(run("check_migrations", status=1), "error") == [code]
    [error] = find_diagnostics(refusal(), "error", code)
    return error


def test_insert_has_to_name_a_new_nullable_column_with_a_default(books: Books) -> None:
    books.deploy()
    add = migrations.AddField("Book", "place", IntegerField(null=True, default=1))
    books.add(
        add, migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('seed')", "")
    )
    assert "Give place a value in the INSERT" in read_error("hidden-default")

    insert = "INSERT INTO shop_book (title, place) VALUES ('seed', NULL)"
    books.correct(add, migrations.RunSQL(insert, ""))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old release')")
    execute("INSERT INTO shop_book (title, place) VALUES ('new release', 2)")
    migrate()

    assert column("place") == [None, 1, 2]


def test_accepted_insert_gets_the_temporary_default(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "place", IntegerField(null=True, default=1)),
        migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('seed')", ""),
        ignore="hidden-default",
    )

    roll_out()

    assert column("place") == [1]


@pytest.mark.parametrize(
    "field",
    [IntegerField(null=True), IntegerField(null=True, db_default=1)],
    ids=["no-default", "db_default"],
)
def test_insert_can_omit_a_column_without_a_temporary_default(
    books: Books, field: IntegerField
) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "place", field),
        migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('seed')", ""),
    )

    roll_out()

    books.assert_same_as_django()


def test_insert_into_another_table_is_accepted(books: Books) -> None:
    books.add(create("Shelf"))
    books.deploy()
    books.add(
        migrations.AddField("Book", "place", IntegerField(null=True, default=1)),
        migrations.RunSQL("INSERT INTO shop_shelf (id) VALUES (1)", ""),
    )

    roll_out()

    books.assert_same_as_django()


def test_insert_can_omit_a_column_that_is_removed_again(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "place", IntegerField(null=True, default=1)),
        migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('seed')", ""),
    )
    books.add(migrations.RemoveField("Book", "place"))

    roll_out()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    "set_default",
    [migrations.RunPython(set_default_place), AddDefaultValue("place", 5)],
    ids=["python", "custom-operation"],
)
def test_default_that_code_sets_has_to_be_a_db_default(
    books: Books, set_default: Operation
) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "place", IntegerField(default=5)),
        set_default,
        stage=Stage.PRE_DEPLOY,
    )
    assert "Use db_default" in read_error("hidden-default")

    books.correct(migrations.AddField("Book", "place", IntegerField(db_default=5)))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old release')")
    migrate()
    execute("INSERT INTO shop_book (title) VALUES ('another client')")

    assert column("place") == [5, 5]


@only_servers
@pytest.mark.parametrize(
    "set_default",
    [
        migrations.RunSQL("ALTER TABLE shop_book ALTER COLUMN place SET DEFAULT 5"),
        migrations.RunPython(set_default_title),
    ],
    ids=["sql", "another-column"],
)
def test_default_that_survives_is_accepted(
    books: Books, set_default: Operation
) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "place", IntegerField(default=1)),
        set_default,
        stage=Stage.PRE_DEPLOY,
        atomic=False,
    )

    roll_out()

    books.assert_same_as_django()


def test_model_with_a_new_field_becomes_unmanaged_in_a_later_release(
    books: Books,
) -> None:
    books.deploy("'Emma'")
    add = migrations.AddField("Book", "place", IntegerField(default=1))
    stop_managing = migrations.AlterModelOptions("Book", {"managed": False})
    books.add(add, stop_managing)
    assert "unmanaged in a later release" in read_error("hidden-default")

    books.correct(add)
    roll_out()
    books.add(stop_managing)
    roll_out()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    "fill",
    [
        migrations.RunSQL("UPDATE shop_book SET size = pages WHERE size IS NULL", ""),
        migrations.RunPython(copy_pages_to_empty_sizes, migrations.RunPython.noop),
    ],
    ids=["sql", "python"],
)
def test_db_default_has_to_wait_for_the_release_after_a_fill(
    books: Books, fill: Operation
) -> None:
    """With the default, the fill wouldn't find the old release's book."""
    books.deploy("'Emma', 474", pages=IntegerField())
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(fill, stage=Stage.POST_DEPLOY)
    size = IntegerField(null=True, db_default=0)
    books.add(migrations.AlterField("Book", "size", size))
    assert "shop.0003_step may miss them" in read_error("default-hides-rows")

    books.delete("0004_step")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('old release', 20)")
    execute("INSERT INTO shop_book (title, pages, size) VALUES ('new release', 3, 4)")
    migrate()
    books.add(RequiredStop(), migrations.AlterField("Book", "size", size))
    roll_out()

    assert column("size") == [474, 20, 4]


@pytest.mark.parametrize(
    ("sql", "stage"),
    [
        ("UPDATE shop_book SET pages = 1 WHERE pages < 1", Stage.POST_DEPLOY),
        ("UPDATE shop_book SET size = pages WHERE size IS NULL", Stage.PRE_DEPLOY),
    ],
    ids=["another-field", "pre-deploy"],
)
def test_db_default_can_follow_other_updates(
    books: Books, sql: str, stage: Stage
) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(migrations.RunSQL(sql, ""), stage=stage)
    size = IntegerField(null=True, db_default=0)
    books.add(migrations.AlterField("Book", "size", size))

    roll_out()

    assert applied() == ["0001", "0002", "0003", "0004"]
    books.assert_same_as_django()


def test_db_default_of_an_old_field_can_follow_its_fill(books: Books) -> None:
    """The old release names the column in its inserts, so the default doesn't apply."""
    books.deploy("'Emma', NULL", size=IntegerField(null=True))
    fill = migrations.RunSQL("UPDATE shop_book SET size = 7 WHERE size IS NULL", "")
    books.add(fill, stage=Stage.POST_DEPLOY)
    size = IntegerField(null=True, db_default=0)
    books.add(migrations.AlterField("Book", "size", size))

    migrate("--pre-deploy")
    books.insert(title="old release", size=None)
    migrate()

    assert column("size") == [7, 7]
