"""Migrating back into a squash that another app depends on."""

import pytest
from django.db import migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.schema import schema
from tests.support.sql import execute, query

ADD_NULLABLE_A = migrations.AddField("Book", "a", IntegerField(null=True))
ADD_NULLABLE_B = migrations.AddField("Book", "b", IntegerField(null=True))


def squash_0002_and_0003(books: Books, name: str) -> None:
    """Write a migration that replaces the two that add the fields "a" and "b"."""
    books.project.add(
        "shop",
        name,
        [ADD_NULLABLE_A, ADD_NULLABLE_B],
        replaces=[("shop", "0002_add_a"), ("shop", "0003_add_b")],
        dependencies=[("shop", "0001_step")],
    )


@pytest.mark.parametrize("options", [[], ["--pre-deploy"]], ids=["plain", "pre-deploy"])
def test_dependent_of_squash_keeps_its_rows(books: Books, options: list[str]) -> None:
    books.deploy()
    books.add(ADD_NULLABLE_A, name="add_a")
    books.add(ADD_NULLABLE_B, name="add_b")
    squash_0002_and_0003(books, name="0002_squashed")
    page = migrations.CreateModel("Page", [("id", IntegerField(primary_key=True))])
    books.project.add(
        "press", "0001_page", [page], dependencies=[("shop", "0002_squashed")]
    )
    migrate()
    execute("INSERT INTO press_page (id) VALUES (1)")
    before = schema()

    with refused_with("dependent-of-squash") as error:
        migrate("shop", "0002_add_a", *options)
    assert "press.0001_page" in str(error.value)
    assert schema() == before
    assert query("SELECT id FROM press_page") == [(1,)]

    # The advice works.
    migrate("press", "zero")
    migrate("shop", "0002_add_a")
    assert query("SELECT * FROM shop_book WHERE a = 1") == []


def test_dependent_of_the_target_is_left_alone(books: Books) -> None:
    books.deploy()
    books.add(ADD_NULLABLE_A, name="add_a")
    books.add(ADD_NULLABLE_B, name="add_b")
    squash_0002_and_0003(books, name="0002_squashed")
    page = migrations.CreateModel("Page", [("id", IntegerField(primary_key=True))])
    books.project.add(
        "press", "0001_page", [page], dependencies=[("shop", "0002_add_a")]
    )

    migrate()
    execute("INSERT INTO press_page (id) VALUES (1)")

    assert "Unapplying shop.0003_add_b" in migrate("shop", "0002_add_a")
    assert query("SELECT id FROM press_page") == [(1,)]


def test_dependent_that_django_also_unapplies_is_not_refused(books: Books) -> None:
    books.deploy()
    books.add(ADD_NULLABLE_A, name="add_a")
    books.add(ADD_NULLABLE_B, name="add_b")
    squash_0002_and_0003(books, name="0002_squashed")
    page = migrations.CreateModel("Page", [("id", IntegerField(primary_key=True))])
    books.project.add(
        "press", "0001_page", [page], dependencies=[("shop", "0003_add_b")]
    )

    migrate()
    execute("INSERT INTO press_page (id) VALUES (1)")

    assert "Unapplying press.0001_page" in migrate("shop", "0002_add_a")
