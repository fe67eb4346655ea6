"""A deployment is refused if it lets in rows that both releases consider invalid."""

from typing import Any

import pytest
from django.db import DatabaseError, migrations
from django.db.models import (
    CheckConstraint,
    IntegerField,
    PositiveIntegerField,
    Q,
    UniqueConstraint,
)

from syzygy import Stage
from syzygy.operations import RequiredStop
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.fields import char
from tests.support.pasting import paste
from tests.support.sql import applied, column, execute
from tests.support.third_party import set_third_party


def at_least(pages: int) -> CheckConstraint:
    return CheckConstraint(condition=Q(pages__gte=pages), name="enough")


def insert_book(pages: int | None) -> None:
    value = "NULL" if pages is None else pages
    execute(f"INSERT INTO shop_book (title, pages) VALUES ('a', {value})")


def read_error() -> str:
    """Assert that both commands only fail with one gap, and return that error."""
    assert find_codes(run("check_migrations", status=1), "error") == ["constraint-gap"]
    [error] = find_diagnostics(refusal(), "error", "constraint-gap")
    return error


@pytest.mark.parametrize(
    ("stage", "fewest"), [(Stage.POST_DEPLOY, 0), (Stage.PRE_DEPLOY, 1)]
)
def test_either_advised_stage_keeps_a_check_in_force(
    books: Books, stage: Stage, fewest: int
) -> None:
    books.deploy(options={"constraints": [at_least(0)]}, pages=IntegerField())
    operations = [
        migrations.RemoveConstraint("Book", "enough"),
        migrations.AddConstraint("Book", at_least(1)),
    ]
    books.add(*operations)
    assert f"stage = Stage.{stage.name} in shop.0002_step" in read_error()

    books.correct(*operations, stage=stage)
    migrate("--pre-deploy")

    insert_book(pages=fewest)
    with pytest.raises(DatabaseError):
        insert_book(pages=fewest - 1)


def test_accepted_gap_lets_an_invalid_row_in(books: Books) -> None:
    books.deploy(options={"constraints": [at_least(0)]}, pages=IntegerField())
    books.add(migrations.RemoveConstraint("Book", "enough"))
    add = migrations.AddConstraint("Book", at_least(1))
    books.add(add)
    assert '"# syzygy: ignore[constraint-gap]" to shop.0003_step' in read_error()

    books.correct(add, ignore="constraint-gap")
    migrate("--pre-deploy")
    insert_book(pages=-1)

    run("migrate", status=1)
    assert applied() == ["0001", "0002"]


def test_check_that_a_field_replaces_is_removed_in_a_later_release(
    books: Books,
) -> None:
    books.deploy(options={"constraints": [at_least(0)]}, pages=IntegerField())
    remove = migrations.RemoveConstraint("Book", "enough")
    restrict = migrations.AlterField("Book", "pages", PositiveIntegerField())
    books.add(remove)
    books.add(restrict)
    assert "Remove the constraint in a later release" in read_error()

    books.delete("0002_step", "0003_step")
    books.add(restrict)
    migrate("--pre-deploy")
    insert_book(pages=0)
    with pytest.raises(DatabaseError):
        insert_book(pages=-1)

    migrate()
    books.add(RequiredStop(), remove)
    migrate("--pre-deploy")
    with pytest.raises(DatabaseError):
        insert_book(pages=-1)
    assert column("pages") == [0]


def test_check_can_be_removed_while_another_field_is_restricted(books: Books) -> None:
    books.deploy(
        options={"constraints": [at_least(0)]},
        pages=IntegerField(),
        stock=IntegerField(),
    )
    books.add(migrations.RemoveConstraint("Book", "enough"))
    books.add(migrations.AlterField("Book", "stock", PositiveIntegerField()))

    roll_out()

    books.assert_same_as_django()


def test_restriction_that_is_lifted_and_restored_is_left_in_place(books: Books) -> None:
    books.deploy(pages=IntegerField())
    books.add(
        migrations.AlterField("Book", "pages", IntegerField(null=True, default=1))
    )
    restore = migrations.AlterField("Book", "pages", IntegerField(default=1))
    books.add(restore)
    assert "leave the restriction in place in both operations" in read_error()

    books.delete("0002_step", "0003_step")
    books.add(restore)
    books.add(restore)
    migrate("--pre-deploy")
    insert_book(pages=3)
    with pytest.raises(DatabaseError):
        insert_book(pages=None)
    migrate()

    assert column("pages") == [3]


def test_restriction_can_be_restored_in_a_later_release(books: Books) -> None:
    books.deploy(pages=IntegerField())
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))
    roll_out()
    books.add(migrations.AlterField("Book", "pages", IntegerField()))

    roll_out()

    books.assert_same_as_django()


def test_late_constraint_on_a_new_field_is_moved_as_advised(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField(null=True))
    books.add(migrations.AddField("Book", "isbn", char(null=True)))
    remove = migrations.RemoveField("Book", "pages")
    add = migrations.AddConstraint(
        "Book", UniqueConstraint(fields=["title", "isbn"], name="one_isbn")
    )
    books.add(remove, add)
    assert "Move this operation to its own migration" in read_error()

    books.correct(add)
    books.add(remove)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', 474)")
    execute("INSERT INTO shop_book (title, isbn) VALUES ('Emma', '1')")
    with pytest.raises(DatabaseError):
        execute("INSERT INTO shop_book (title, isbn) VALUES ('Emma', '1')")
    migrate()

    assert column("isbn") == [None, None, "1"]


def test_gap_in_a_third_party_app_is_accepted_in_the_settings(
    books: Books, settings: Any
) -> None:
    books.deploy(options={"constraints": [at_least(0)]}, pages=IntegerField())
    books.add(migrations.RemoveConstraint("Book", "enough"))
    books.add(migrations.AddConstraint("Book", at_least(1)))
    set_third_party(books.monkeypatch, lambda app_label: True)
    error = refusal()
    assert "# syzygy: ignore" not in error

    paste("MIGRATION_IGNORED_CHECKS", error, settings)
    roll_out()

    assert settings.MIGRATION_IGNORED_CHECKS == {"shop.0003_step": ["constraint-gap"]}
    books.assert_same_as_django()


def test_gap_in_a_third_party_app_is_avoided_with_downtime(books: Books) -> None:
    books.deploy(options={"constraints": [at_least(0)]}, pages=IntegerField())
    books.add(migrations.RemoveConstraint("Book", "enough"))
    books.add(migrations.AddConstraint("Book", at_least(1)))
    set_third_party(books.monkeypatch, lambda app_label: True)
    assert 'stop the old release and run "migrate" without --pre-deploy' in refusal()

    migrate()

    books.assert_same_as_django()
