"""``makemigrations`` converts a field unless something really refers to it."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest
from django.db import migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models import F, Func, Q
from django.db.models.expressions import RawSQL
from django.db.models.functions import Abs

from tests.support.books import Books, column, roll_out
from tests.support.commands import run


def make_migrations(name: str, field: models.Field, *, status: int = 0) -> str:
    """Run ``makemigrations`` after changing one of the book's fields in models.py."""
    state = MigrationLoader(None).project_state()
    state.models["shop", "book"].fields[name] = field
    with patch.object(ProjectState, "from_apps", return_value=state):
        return run("makemigrations", "shop", "--noinput", status=status)


def text(**options: Any) -> models.Field:
    return models.CharField(max_length=20, db_column="as_text", **options)


def create_model(name: str, **fields: models.Field) -> migrations.CreateModel:
    key = models.BigAutoField(primary_key=True)
    return migrations.CreateModel(name, [("id", key), *fields.items()])


def test_field_of_a_many_to_many_target_is_converted(books: Books) -> None:
    books.deploy(size=models.IntegerField())
    books.insert(title="Emma", size=7)
    books.add(create_model("Reader", books=models.ManyToManyField("shop.Book")))
    roll_out()

    make_migrations("size", text())
    roll_out()

    assert column("as_text") == ["7"]


def test_field_of_a_through_model_is_converted(books: Books) -> None:
    books.deploy(size=models.IntegerField())
    books.insert(title="Emma", size=7)
    books.add(
        create_model("Author"),
        create_model("Shelf"),
        migrations.AddField(
            "book",
            "author",
            models.ForeignKey("shop.Author", models.CASCADE, null=True),
        ),
        migrations.AddField(
            "book", "shelf", models.ForeignKey("shop.Shelf", models.CASCADE, null=True)
        ),
        migrations.AddField(
            "shelf",
            "authors",
            models.ManyToManyField("shop.Author", through="shop.Book"),
        ),
    )
    roll_out()

    make_migrations("size", text())
    roll_out()

    assert column("as_text") == ["7"]


@pytest.mark.parametrize("name", ["name", "fields", "condition", "models", "draft"])
def test_field_named_like_a_word_in_a_definition_is_converted(
    books: Books, name: str
) -> None:
    is_final = models.CheckConstraint(condition=~Q(title="draft"), name="draft")
    by_title = models.Index(fields=["title"], name="by_title")
    books.deploy(options={"indexes": [by_title], "constraints": [is_final]})
    books.add(migrations.AddField("book", name, models.IntegerField(default=7)))
    books.insert(title="Emma")
    roll_out()

    make_migrations(name, text())
    roll_out()

    assert column("as_text") == ["7"]


@pytest.mark.parametrize(
    "condition",
    [
        Q(name__gt=0),
        Q(id__gt=Abs("name")),
        Q(id__in=[F("name"), 1]),
        RawSQL("name > 0", [], output_field=models.BooleanField()),
        Func(template="name > 0", output_field=models.BooleanField()),
    ],
    ids=["lookup", "function", "list", "raw", "template"],
)
def test_field_in_a_check_constraint_is_not_converted(
    books: Books, condition: Any
) -> None:
    constraint = models.CheckConstraint(condition=condition, name="positive")
    books.add(
        create_model("Book"),
        migrations.AddField("book", "name", models.IntegerField()),
        migrations.AddConstraint("book", constraint),
    )

    output = make_migrations("name", text(), status=3)

    assert "refers to this field" in output


def test_target_of_a_foreign_key_is_not_converted(books: Books) -> None:
    books.add(
        create_model("Book", size=models.IntegerField(unique=True)),
        create_model(
            "Reader",
            books=models.ManyToManyField("shop.Book"),
            favorite=models.ForeignKey(
                "shop.Book", models.CASCADE, to_field="size", related_name="+"
            ),
        ),
    )

    output = make_migrations("size", text(unique=True), status=3)

    assert "refers to this field" in output
