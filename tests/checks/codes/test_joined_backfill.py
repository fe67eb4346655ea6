"""``joined-backfill`` reports a ``Backfill`` whose value follows a relation."""

from typing import Any

import pytest
from django.db import migrations, models
from django.db.models import Case, Count, F, Q, Value, When
from django.db.models.functions import Cast, Upper

from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import find_codes, refused_with
from tests.support.fields import char, refer
from tests.support.sql import applied, column


def deploy_books_with_prequels(books: Books) -> None:
    """Deploy "Dune" (1) and its sequel "Messiah" (2). Neither has a label."""
    books.deploy(prequel=refer("shop.Book", null=True), label=char(null=True))
    books.insert(id=1, title="Dune")
    books.insert(id=2, title="Messiah", prequel_id=1)


@pytest.mark.parametrize(
    "value",
    [
        F("prequel__title"),
        Upper("prequel__title"),
        Case(When(prequel__title="Dune", then=Value("sequel"))),
        Count("book"),
    ],
    ids=["field", "function", "condition", "reverse"],
)
def test_value_that_needs_a_join_is_reported(books: Books, value: Any) -> None:
    deploy_books_with_prequels(books)
    books.add(Backfill("Book", "label", value), atomic=False)

    report = run("check_migrations", status=1)

    assert find_codes(report, "error") == ["joined-backfill"]
    assert "from_row" in report


def test_relation_that_is_added_in_the_same_file_is_followed(books: Books) -> None:
    books.deploy(label=char(null=True))
    books.add(
        migrations.AddField("Book", "prequel", refer("shop.Book", null=True)),
        Backfill("Book", "label", F("prequel__title")),
        atomic=False,
    )

    assert "joined-backfill" in find_codes(run("check_migrations", status=1), "error")


def get_title_of_prequel(book: Any) -> Any:
    return book.prequel.title if book.prequel else None


def test_failed_backfill_works_with_a_function_as_advised(books: Books) -> None:
    deploy_books_with_prequels(books)
    books.add(Backfill("Book", "label", F("prequel__title")), atomic=False)

    with refused_with("joined-backfill") as raised:
        migrate()
    assert "from_row" in str(raised.value)

    books.correct(
        Backfill("Book", "label", from_row=get_title_of_prequel), atomic=False
    )
    assert "no errors or warnings" in run("check_migrations")
    migrate()

    assert column("label") == [None, "Dune"]


def test_join_blocks_no_command_if_there_is_nothing_to_fill(books: Books) -> None:
    """Such a file may already be deployed, and new databases have to apply it."""
    books.deploy(prequel=refer("shop.Book", null=True), label=char(null=True))
    books.add(Backfill("Book", "label", F("prequel__title")), atomic=False)

    run("check", "--tag=syzygy")
    roll_out()

    assert applied() == ["0001", "0002"]


def test_related_key_and_join_in_where_are_accepted(books: Books) -> None:
    """The prequel's key is in the book's own row."""
    deploy_books_with_prequels(books)
    key = Cast("prequel__id", models.TextField())
    books.add(
        Backfill("Book", "label", key, where=Q(prequel__title="Dune")), atomic=False
    )

    assert "no errors or warnings" in run("check_migrations")
    roll_out()

    assert column("label") == [None, "1"]
