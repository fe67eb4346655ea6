"""``makemigrations`` converts a field unless something really refers to it."""

from typing import Any
from unittest.mock import patch

import pytest
from django.db import IntegrityError, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import F, Func, Q
from django.db.models.expressions import RawSQL
from django.db.models.functions import Abs, Cast

from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.interference import after_each_statement
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute


def make_migrations(name: str, field: models.Field, *, status: int = 0) -> str:
    """Run ``makemigrations`` after changing one of the book's fields in models.py."""
    state = MigrationLoader(None).project_state()
    state.models["shop", "book"].fields[name] = field
    with patch.object(ProjectState, "from_apps", return_value=state):
        return run("makemigrations", "shop", "--noinput", status=status)


def char_in_column_as_text(**options: Any) -> models.Field:
    return models.CharField(max_length=20, db_column="as_text", **options)


def create_model(name: str, **fields: models.Field) -> migrations.CreateModel:
    key = models.BigAutoField(primary_key=True)
    return migrations.CreateModel(name, [("id", key), *fields.items()])


def test_field_of_a_many_to_many_target_is_converted(books: Books) -> None:
    """``make_migrations()`` turns Book's integer field into a CharField in the column
    "as_text", and runs ``makemigrations``. The relation involves Book but not "size",
    so the conversion is allowed.
    """
    books.deploy(size=models.IntegerField())
    books.insert(title="Emma", size=7)
    books.add(create_model("Reader", books=models.ManyToManyField("shop.Book")))
    roll_out()

    make_migrations("size", char_in_column_as_text())
    roll_out()

    assert column("as_text") == ["7"]


def test_field_of_a_through_model_is_converted(books: Books) -> None:
    """``make_migrations()`` turns Book's integer field into a CharField in the column
    "as_text", and runs ``makemigrations``. The relation involves Book but not "size",
    so the conversion is allowed.
    """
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

    make_migrations("size", char_in_column_as_text())
    roll_out()

    assert column("as_text") == ["7"]


@pytest.mark.parametrize("name", ["name", "fields", "condition", "models", "draft"])
def test_field_named_like_a_word_in_a_definition_is_converted(
    books: Books, name: str
) -> None:
    """``make_migrations()`` turns Book's integer field into a CharField in the column
    "as_text", and runs ``makemigrations``. The field's name appears in the source of
    the index or the constraint, but neither refers to it.
    """
    is_final = models.CheckConstraint(condition=~Q(title="draft"), name="draft")
    by_title = models.Index(fields=["title"], name="by_title")
    books.deploy(options={"indexes": [by_title], "constraints": [is_final]})
    books.add(migrations.AddField("book", name, models.IntegerField(default=7)))
    books.insert(title="Emma")
    roll_out()

    make_migrations(name, char_in_column_as_text())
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
    """``make_migrations()`` turns Book's integer field into a CharField in the column
    "as_text", and runs ``makemigrations``.
    """
    constraint = models.CheckConstraint(condition=condition, name="positive")
    books.add(
        create_model("Book"),
        migrations.AddField("book", "name", models.IntegerField()),
        migrations.AddConstraint("book", constraint),
    )

    output = make_migrations("name", char_in_column_as_text(), status=3)

    assert "refers to this field" in output


def test_target_of_a_foreign_key_is_not_converted(books: Books) -> None:
    """``make_migrations()`` turns Book's integer field into a CharField in the column
    "as_text", and runs ``makemigrations``.
    """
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

    output = make_migrations("size", char_in_column_as_text(unique=True), status=3)

    assert "refers to this field" in output


def convert_size_to_text_by_recipe(
    removal: Operation, addition: Operation, *, unique: bool = False
) -> list[Operation]:
    """Return the migration that "check_migrations --explain alter-type" describes."""
    old = models.IntegerField(null=True, db_column="size", unique=unique)
    return [
        migrations.AlterField("book", "size", old),
        removal,
        migrations.RenameField("book", "size", "size_before"),
        migrations.AddField("book", "size", char_in_column_as_text(null=True)),
        addition,
        ConvertFields(
            "book",
            forwards={"size": Cast("size_before", models.TextField())},
            backwards={"size_before": Cast("size", models.IntegerField())},
        ),
        migrations.RemoveField("book", "size_before"),
    ]


def assert_duplicate_7_is_rejected(*column_names: str) -> None:
    for name in column_names:
        with pytest.raises(IntegrityError):
            execute(f"INSERT INTO shop_book (title, {name}) VALUES ('Copy', '7')")
        with pytest.raises(IntegrityError):
            execute(f"UPDATE shop_book SET {name} = '7' WHERE title = 'Persuasion'")


@pytest.mark.parametrize("db_column", [None, "as_text"])
def test_advice_for_a_constrained_field_leads_to_the_recipe(
    books: Books, db_column: str | None
) -> None:
    unique = models.UniqueConstraint(fields=["size"], name="one_size")
    books.deploy(size=models.IntegerField(), options={"constraints": [unique]})

    new = models.CharField(max_length=20, db_column=db_column)
    output = make_migrations("size", new, status=3)
    recipe = " ".join(run("check_migrations", "--explain", "alter-type").split())

    assert 'yourself, following "check_migrations --explain alter-type"' in output
    assert "will then write" not in output
    assert "just before the RenameField" in recipe
    assert "just after the AddField" in recipe
    assert "add unique=True to old" in recipe


def test_recipe_keeps_both_releases_from_writing_duplicates(books: Books) -> None:
    """A handwritten migration follows "check_migrations --explain alter-type" to
    convert the unique "size" to text in the column "as_text". Writing a second 7 has to
    fail at every point of the deployment and its rollback.
    """
    unique = models.UniqueConstraint(fields=["size"], name="one_size")
    books.deploy(size=models.IntegerField(null=True), options={"constraints": [unique]})
    books.insert(title="Emma", size=7)
    books.insert(title="Persuasion", size=8)
    books.count_as_large()
    before = schema()
    books.add(
        *convert_size_to_text_by_recipe(
            migrations.RemoveConstraint("book", "one_size"),
            migrations.AddConstraint("book", unique),
            unique=True,
        )
    )
    # MySQL commits each of these, so a client can write between any two.
    table_changes = r"ALTER TABLE .shop_book. (ADD CONSTRAINT|DROP (INDEX|COLUMN))"

    assert "constraint-gap" not in run("check_migrations")
    with after_each_statement(
        table_changes, lambda: assert_duplicate_7_is_rejected("size")
    ):
        migrate("--pre-deploy")
    assert_duplicate_7_is_rejected("size", "as_text")
    execute("INSERT INTO shop_book (title, size) VALUES ('Old', 9)")
    execute("INSERT INTO shop_book (title, as_text) VALUES ('New', '10')")
    with after_each_statement(
        table_changes, lambda: assert_duplicate_7_is_rejected("as_text")
    ):
        migrate()
    assert_duplicate_7_is_rejected("as_text")
    assert column("as_text") == ["7", "8", "9", "10"]
    assert "No changes detected" in make_migrations(
        "size", char_in_column_as_text(null=True)
    )

    migrate("--pre-deploy", "--rollback-to", old_release())
    assert_duplicate_7_is_rejected("size", "as_text")
    with after_each_statement(
        table_changes, lambda: assert_duplicate_7_is_rejected("size")
    ):
        migrate("--rollback-to", old_release())
    assert_duplicate_7_is_rejected("size")
    assert column("size") == [7, 8, 9, 10]
    assert schema() == before


def test_constraint_on_two_columns_is_not_enforced_during_the_rollout(
    books: Books,
) -> None:
    """Once the gap is accepted, a duplicate gets in, and ``migrate`` fails until it's
    deleted.
    """
    unique = models.UniqueConstraint(fields=["title", "size"], name="one_size")
    books.deploy(size=models.IntegerField(null=True), options={"constraints": [unique]})
    books.insert(title="Emma", size=7)
    operations = convert_size_to_text_by_recipe(
        migrations.RemoveConstraint("book", "one_size"),
        migrations.AddConstraint("book", unique),
    )
    books.add(*operations)

    report = run("check_migrations", status=1)
    with refused_with("constraint-gap"):
        migrate("--pre-deploy")
    assert "only write valid rows, and accept the gap" in report

    books.correct(*operations, ignore="constraint-gap")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, size) VALUES ('Emma', 7)")
    run("migrate", status=1)
    execute("DELETE FROM shop_book WHERE id > 1")
    migrate()

    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, as_text) VALUES ('Emma', '7')")
