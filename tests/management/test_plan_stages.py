"""The stage and the reason that ``migrate --plan`` shows under each operation."""

from __future__ import annotations

import re

import pytest
from django.db import migrations
from django.db.models import CheckConstraint, Index, IntegerField, Q

from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate

ADD = migrations.AddField("Book", "new", IntegerField(null=True))
REMOVE = migrations.RemoveField("Book", "old")
CHECK = migrations.AddConstraint(
    "Book", CheckConstraint(condition=Q(n__gte=1), name="positive")
)
INDEX = migrations.AddIndex("Book", Index(fields=["n"], name="by_n"))
OPTIONS = migrations.AlterModelOptions("Book", {"ordering": ["n"]})


@pytest.fixture(autouse=True)
def _deployed(books: Books) -> None:
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))


def read_labels(*arguments: str) -> list[str]:
    operations, _, _ = migrate("--plan", *arguments).partition("\nSteps:")
    return re.findall(r"^ {8}(\S.*)", operations, re.MULTILINE)


def test_each_operation_has_its_own_reason(books: Books) -> None:
    books.add(REMOVE, CHECK)
    removal, check = read_labels()
    assert re.match(r"post-deploy: The old release uses \w+ column", removal)
    assert re.match(r"post-deploy: .*violate", check)


def test_reasons_follow_their_operations_backwards(books: Books) -> None:
    books.add(REMOVE, CHECK)
    migrate()
    removal, check = read_labels("shop", "0001", "--pre-deploy")
    assert re.match(r"reversed before the rollback: .*violate", check)
    assert re.match(r"reversed before the rollback: .* uses \w+ column", removal)


def test_flexible_operation_shows_when_it_really_runs(books: Books) -> None:
    books.add(INDEX)
    migrate()
    books.add(migrations.RemoveIndex("Book", "by_n"), OPTIONS, ADD)
    *flexible, _ = read_labels()
    assert flexible == ["pre-deploy: It runs with the rest of its migration."] * 2


def test_migration_without_an_effect_suits_either_stage(books: Books) -> None:
    books.add(OPTIONS)
    [label] = read_labels()
    assert label.startswith("either stage: ")


def test_declared_stage_explains_every_operation(books: Books) -> None:
    books.add(
        INDEX, migrations.RunSQL("UPDATE shop_book SET n = 1"), stage="post_deploy"
    )
    assert read_labels() == ["post-deploy: The migration declares this stage."] * 2


def test_postponed_dependency_is_the_reason(books: Books) -> None:
    books.add(migrations.AlterField("Book", "n", IntegerField(default=0)))
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=0, db_index=True))
    )
    _, label = read_labels()
    assert label.startswith("post-deploy: It depends on shop.0002_step")


def test_migration_in_two_parts_shows_both_stages(books: Books) -> None:
    books.add(*rename_by_conversion("old", "new", IntegerField(null=True)))
    addition, conversion, removal = read_labels()
    assert re.match(r"pre-deploy: The new release uses \w+ column", addition)
    assert "sync triggers" in conversion
    assert re.match(r"post-deploy: The old release uses \w+ column", removal)


def test_mixed_migration_has_a_plan_without_stages(books: Books) -> None:
    books.add(ADD, REMOVE)
    assert read_labels() == []
