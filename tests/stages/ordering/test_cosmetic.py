"""A new choice, label, or ordering can run ahead of a postponed data migration."""

from typing import Any

import pytest
from django.db import migrations
from django.db.migrations import AddField, AlterField, AlterModelOptions, RunPython
from django.db.models import CASCADE, PROTECT, ForeignKey, IntegerField, Q, Value

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out
from tests.support.diagnostics import find_codes
from tests.support.fields import char
from tests.support.relations import create
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import applied, column, execute

STATE = char(default="new", choices=[("new", "Before")])
RELABEL = AlterField("Book", "state", char(default="new", choices=[("new", "After")]))
REORDER = AlterModelOptions("Book", {"ordering": ["-id"]})
ADD_PAGES = AddField("Book", "pages", IntegerField(default=0))
TRIM = migrations.RunSQL("UPDATE shop_book SET title = trim(title)", "")


def label_first_book(apps: Any, editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(editor.connection.alias)
    first = books.first()
    books.filter(pk=first.pk).update(title=first.get_state_display())


def count_books(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.using(editor.connection.alias).count()


def add_backfill(books: Books, value: str) -> None:
    """Write a ``Backfill`` of the title. ``value`` is an expression with ``book``."""
    arguments = f"from_row=lambda book: {value}, where=models.Q()"
    write(books, 2, f"Backfill('Book', 'title', {arguments})", "atomic = False")
    books.count += 1


def deploy_two_books(books: Books) -> None:
    books.deploy("'Emma', 'new'", "'Kim', 'new'", state=STATE)


@pytest.mark.parametrize(
    "change",
    [RELABEL, REORDER, AlterField("Book", "title", char(help_text="?", blank=True))],
    ids=["choices", "ordering", "help_text"],
)
def test_data_migration_gets_the_models_that_it_was_written_for(
    books: Books, change: Any
) -> None:
    deploy_two_books(books)
    books.add(RunPython(label_first_book, RunPython.noop), stage=Stage.POST_DEPLOY)
    books.add(ADD_PAGES, change)

    migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]
    execute("INSERT INTO shop_book (title, state) VALUES ('old', 'new')")
    execute("INSERT INTO shop_book (title, state, pages) VALUES ('new', 'new', 7)")
    migrate()

    assert column("title") == ["Before", "Kim", "old", "new"]
    assert column("pages") == [0, 0, 0, 7]


@pytest.mark.parametrize(
    "operations",
    [
        [Backfill("Book", "title", Value("new"), where=Q())],
        [RunPython(label_first_book, count_books)],
        [TRIM, AlterField("Book", "title", char(unique=True))],
    ],
    ids=["backfill", "with a reverse", "with a constraint"],
)
def test_choice_runs_ahead_of_other_kinds_of_data_migration(
    books: Books, operations: list[Any]
) -> None:
    deploy_two_books(books)
    books.add(*operations, stage=Stage.POST_DEPLOY, atomic=False)
    books.add(ADD_PAGES, RELABEL)

    roll_out()

    books.assert_same_as_django()


def test_choice_runs_ahead_of_a_function_that_ignores_labels(books: Books) -> None:
    deploy_two_books(books)
    add_backfill(books, "book.state.upper()")
    books.add(ADD_PAGES, RELABEL)

    roll_out()

    assert column("title") == ["NEW", "NEW"]


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ("book.get_state_display()", RELABEL),
        ("__import__('labels').find(book)", RELABEL),
        ("type(book).objects.first().pk", REORDER),
    ],
    ids=["label", "unreadable", "ordering"],
)
def test_change_that_a_backfills_function_could_notice_stays_behind_it(
    books: Books, value: str, change: Any
) -> None:
    deploy_two_books(books)
    add_backfill(books, value)
    books.add(ADD_PAGES, change)

    assert find_codes(refusal(), "error") == ["ambiguous-plan"]


def test_related_name_stays_behind_a_backfill_that_filters_on_it(books: Books) -> None:
    books.add(create("Shelf"))
    books.deploy(shelf=ForeignKey("shop.Shelf", PROTECT, related_name="books"))
    books.add(AddField("Shelf", "size", IntegerField(null=True)))
    books.add(Backfill("Shelf", "size", 1, where=Q(books__title="Emma")), atomic=False)
    renamed = ForeignKey("shop.Shelf", PROTECT, related_name="works")
    books.add(ADD_PAGES, AlterField("Book", "shelf", renamed))

    assert find_codes(refusal(), "error") == ["ambiguous-plan"]


def test_field_is_followed_through_a_rename_and_a_one_off_default(books: Books) -> None:
    books.deploy("'Emma'")
    books.add(AddField("Book", "size", IntegerField(default=1), preserve_default=False))
    books.add(migrations.RenameField("Book", "size", "length"))
    migrate()
    books.add(TRIM, stage=Stage.POST_DEPLOY)
    books.add(ADD_PAGES, AlterField("Book", "length", IntegerField(help_text="?")))

    roll_out()

    books.assert_same_as_django()


def test_old_release_can_still_omit_a_new_field_that_gets_a_label(books: Books) -> None:
    books.deploy()
    books.add(AddField("Book", "code", char(default="x"), preserve_default=False))
    books.add(TRIM, stage=Stage.POST_DEPLOY)
    books.add(ADD_PAGES, AlterField("Book", "code", char(blank=True)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()

    assert column("code") == ["x"]


@pytest.mark.parametrize("is_finished", [True, False])
def test_choice_that_ran_ahead_is_rolled_back(books: Books, is_finished: bool) -> None:
    deploy_two_books(books)
    books.add(TRIM, stage=Stage.POST_DEPLOY)
    books.add(ADD_PAGES, RELABEL)
    migrate("--pre-deploy")
    if is_finished:
        migrate()
    release = old_release()

    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)

    assert applied() == ["0001"]
    assert column("title") == ["Emma", "Kim"]


@pytest.mark.parametrize(
    ("data", "change"),
    [
        (RunPython(label_first_book, label_first_book), RELABEL),
        (TRIM, AlterModelOptions("Book", {"managed": False})),
        (TRIM, AlterModelOptions("Book", {"permissions": [("lend", "Can lend")]})),
        (TRIM, AlterField("Book", "state", char(default="old"))),
        (TRIM, AlterField("Book", "shelf", ForeignKey("shop.Shelf", CASCADE))),
    ],
    ids=["label in reverse", "managed", "permission", "default", "on_delete"],
)
def test_change_that_the_data_migration_could_notice_stays_behind_it(
    books: Books, data: Any, change: Any
) -> None:
    books.add(create("Shelf"))
    books.deploy(state=STATE, shelf=ForeignKey("shop.Shelf", PROTECT))
    books.add(data, stage=Stage.POST_DEPLOY, atomic=False)
    books.add(ADD_PAGES, change)

    assert "ambiguous-plan" in find_codes(refusal(), "error")
