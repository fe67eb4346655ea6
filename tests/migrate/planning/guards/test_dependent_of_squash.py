"""Migrating back into a squash that another app depends on."""

from __future__ import annotations

import pytest
from django.db import migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.schema import schema
from tests.support.sql import execute, query

ADD_A = migrations.AddField("Book", "a", IntegerField(null=True))
ADD_B = migrations.AddField("Book", "b", IntegerField(null=True))


def deploy_page(books: Books, dependency: str) -> None:
    """Squash 0002 and 0003 of the shop, and deploy another app that has a row."""
    books.deploy()
    books.add(ADD_A)
    books.add(ADD_B)
    project = books.project
    replaces = [("shop", "0002_step"), ("shop", "0003_step")]
    project.add("shop", "0002_squashed", [ADD_A, ADD_B], replaces=replaces)
    path = project.path("shop", "0002_squashed")
    path.write_text(path.read_text().replace("0003_step", "0001_step", 1))
    page = migrations.CreateModel("Page", [("id", IntegerField(primary_key=True))])
    project.add("press", "0001_page", [page], dependencies=[("shop", dependency)])
    migrate()
    execute("INSERT INTO press_page (id) VALUES (1)")


@pytest.mark.parametrize("options", [[], ["--pre-deploy"]], ids=["plain", "pre-deploy"])
def test_dependent_of_squash_keeps_its_rows(books: Books, options: list[str]) -> None:
    deploy_page(books, "0002_squashed")
    before = schema()
    with refused_with("dependent-of-squash") as error:
        migrate("shop", "0002_step", *options)
    assert "press.0001_page" in str(error.value)
    assert schema() == before
    assert query("SELECT id FROM press_page") == [(1,)]
    # The advice works.
    migrate("press", "zero")
    migrate("shop", "0002_step")
    assert query("SELECT * FROM shop_book WHERE a = 1") == []


def test_dependent_of_the_target_is_left_alone(books: Books) -> None:
    deploy_page(books, "0002_step")
    assert "Unapplying shop.0003_step" in migrate("shop", "0002_step")
    assert query("SELECT id FROM press_page") == [(1,)]


def test_dependent_that_django_also_unapplies_is_not_refused(books: Books) -> None:
    deploy_page(books, "0003_step")
    assert "Unapplying press.0001_page" in migrate("shop", "0002_step")
