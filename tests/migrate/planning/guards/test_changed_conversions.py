"""A conversion that's edited after its sync triggers were created is refused."""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import Case, F, IntegerField, When
from django.db.models.functions import Cast

from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import both_pipelines
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, find_sync_triggers


def replace_price(forwards: Any, backwards: Any) -> list[Any]:
    return [
        migrations.AddField("Book", "cents", IntegerField(null=True)),
        ConvertFields("Book", {"cents": forwards}, {"price": backwards}),
        migrations.RemoveField("Book", "price"),
    ]


@pytest.fixture(autouse=True)
def price_of_5_converted_to_50_cents(books: Books) -> None:
    books.deploy(price=IntegerField(null=True), tax=IntegerField(null=True))
    books.insert(title="Emma", price=5, tax=0)
    books.add(*replace_price(F("price") * 10, F("cents") / 10))
    migrate("--pre-deploy")


@both_pipelines
@pytest.mark.parametrize(
    ("forwards", "backwards"),
    [
        (F("price") * 100, F("cents") / 100),
        (F("price") * 100, F("cents") / 10),
    ],
    ids=["both", "forwards"],
)
def test_corrected_expression_is_refused_before_anything_is_applied(
    books: Books, first_step: list[str], forwards: Any, backwards: Any
) -> None:
    books.correct(*replace_price(forwards, backwards))
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))

    with refused_with("changed-conversion"):
        migrate(*first_step)

    assert applied() == ["0001"]
    assert "pages" not in books.column_names()
    assert column("price") == [5]


@both_pipelines
def test_conversion_of_another_set_of_fields_is_refused(
    books: Books, first_step: list[str]
) -> None:
    books.correct(
        migrations.AddField("Book", "cents", IntegerField(null=True)),
        ConvertFields(
            "Book",
            {"cents": F("price") * 100 + F("tax")},
            {"price": F("cents") / 100, "tax": F("cents") % 100},
        ),
        migrations.RemoveField("Book", "price"),
        migrations.RemoveField("Book", "tax"),
    )

    with refused_with("changed-conversion"):
        migrate(*first_step)

    assert column("price") == [5]


def test_changed_backwards_only_matters_before_the_rollout(books: Books) -> None:
    books.correct(*replace_price(F("price") * 10, F("cents") / 5 / 2))

    with refused_with("changed-conversion"):
        migrate("--pre-deploy")
    migrate()

    assert column("cents") == [50]


def test_order_of_a_set_is_no_change(books: Books) -> None:
    def replace_tax(rates: list[int]) -> list[Any]:
        rate = Case(When(tax__in=rates, then=F("tax")))
        return [
            migrations.AddField("Book", "rate", IntegerField(null=True)),
            ConvertFields("Book", {"rate": rate}, {"tax": F("rate")}),
            migrations.RemoveField("Book", "tax"),
        ]

    migrate()
    books.add(*replace_tax([0, 7, 19]))
    migrate("--pre-deploy")
    books.correct(*replace_tax([19, 0, 7]))

    migrate("--pre-deploy")
    migrate()

    assert column("rate") == [0]


def look_in_list(titles: list[str]) -> Case:
    return Case(When(title__in=titles, then=4))


def look_up_each(titles: list[str]) -> Case:
    return Case(*[When(title=title, then=len(title)) for title in titles])


def deploy_rate(books: Books, deployed: Case, corrected: Case) -> None:
    """Start to compute ``rate`` with one expression, and write another in its place."""

    def replace_fields(rate: Case) -> list[Any]:
        backwards = {"tax": F("rate"), "title": Cast("rate", char())}
        return [
            migrations.AddField("Book", "rate", IntegerField(null=True)),
            ConvertFields("Book", {"rate": rate}, backwards),
            migrations.RemoveField("Book", "tax"),
            migrations.RemoveField("Book", "title"),
        ]

    migrate()
    books.add(*replace_fields(deployed), ignore="lossy-conversion")
    migrate("--pre-deploy")
    books.correct(*replace_fields(corrected), ignore="lossy-conversion")


@pytest.mark.parametrize("build", [look_in_list, look_up_each])
def test_order_of_a_set_of_strings_is_no_change(books: Books, build: Any) -> None:
    titles = ["Emma", "n/a (old)", "Kim, too", "It's THE END", "C:\\Books"]
    deploy_rate(books, build(titles), build(titles[::-1]))

    migrate("--pre-deploy")
    migrate()

    assert column("rate") == [4]


@pytest.mark.parametrize(
    ("deployed", "corrected"),
    [
        (
            Case(When(tax=0, then=1), When(tax=7, then=2)),
            Case(When(tax=0, then=2), When(tax=7, then=1)),
        ),
        (
            Case(When(tax__lt=9, then=1), When(tax__lt=5, then=2)),
            Case(When(tax__lt=5, then=2), When(tax__lt=9, then=1)),
        ),
        (
            Case(When(tax=0, then=1), When(title="Emma", then=2)),
            Case(When(title="Emma", then=2), When(tax=0, then=1)),
        ),
    ],
    ids=["results", "ranges", "columns"],
)
def test_order_that_changes_the_result_is_refused(
    books: Books, deployed: Case, corrected: Case
) -> None:
    deploy_rate(books, deployed, corrected)

    with refused_with("changed-conversion"):
        migrate("--pre-deploy")
    assert column("rate") == [1]


def test_later_conversion_of_the_same_columns_is_no_change(books: Books) -> None:
    books.add(
        migrations.AddField("Book", "price", IntegerField(null=True)),
        ConvertFields("Book", {"price": F("cents") * 2}, {"cents": F("price") / 2}),
        migrations.RemoveField("Book", "cents"),
    )

    migrate()

    assert column("price") == [100]


def test_plan_is_refused_too(books: Books) -> None:
    books.correct(*replace_price(F("price") * 100, F("cents") / 100))

    with refused_with("changed-conversion"):
        migrate("--pre-deploy", "--plan")


def test_correction_is_deployed_after_the_advised_rollback(books: Books) -> None:
    books.correct(*replace_price(F("price") * 100, F("cents") / 100))
    output = run("migrate", "--pre-deploy", status=1)
    assert "migrate --pre-deploy --rollback-to OLD_RELEASE" in output

    books.correct(*replace_price(F("price") * 10, F("cents") / 10))
    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)
    books.correct(*replace_price(F("price") * 100, F("cents") / 100))
    migrate("--pre-deploy")
    books.insert(title="Persuasion", price=7, tax=0)

    assert column("cents") == [500, 700]
    migrate()
    books.assert_same_as_django()


def test_rewritten_file_with_the_same_expressions_is_accepted(books: Books) -> None:
    books.correct(*replace_price(F("price") * 10, F("cents") / 10), ignore="long-lock")

    migrate("--pre-deploy")
    migrate()

    assert find_sync_triggers() == []
    books.assert_same_as_django()


def test_rollback_is_not_blocked(books: Books) -> None:
    execute("UPDATE shop_book SET cents = 70")
    books.correct(*replace_price(10 * F("price"), F("cents") / 10))
    release = old_release()

    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)

    assert column("price") == [7]
