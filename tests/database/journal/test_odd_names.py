"""Tables and columns whose names came from somewhere else, such as a spreadsheet."""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import Index, IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.sql import applied


@pytest.mark.parametrize(
    "name", ["Unit\xa0price", "a\u200cb", "a\u200fb", "a\u3000b", "a\xadb"], ids=ascii
)
def test_name_with_an_invisible_character_is_deployed_in_two_stages(
    books: Books, name: str
) -> None:
    books.deploy(options={"db_table": name}, price=IntegerField(db_column=name))
    books.add(migrations.RemoveField("Book", "price"))

    roll_out()

    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RemoveField("Book", "price"),
        migrations.AlterField(
            "Book", "price", IntegerField(null=True, db_column="a\nb")
        ),
        migrations.AddField("Book", "size", IntegerField(default=1, db_column="a\tb")),
    ],
    ids=["remove", "alter", "add"],
)
def test_column_with_a_control_character_needs_a_plain_migrate(
    books: Books, operation: Any
) -> None:
    books.deploy(price=IntegerField(db_column="a\nb"))
    books.add(operation)

    error = refusal()
    migrate()

    assert "has a control character" in error
    assert "No migrations to apply" in migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("Book", "size", IntegerField(default=1)),
        migrations.AddIndex("Book", Index(fields=["title"], name="by_title")),
    ],
    ids=["field", "index"],
)
def test_table_with_a_control_character_needs_a_plain_migrate(
    books: Books, operation: Any
) -> None:
    books.deploy()
    books.insert(title="Emma")
    books.add(migrations.AlterModelTable("Book", "shop\tbook"))
    migrate()
    books.count_as_large()
    books.add(operation)

    error = refusal()
    migrate()

    assert r'"shop\tbook" has a control character' in error
    assert "No migrations to apply" in migrate()


def test_other_columns_of_the_table_are_deployed_in_two_stages(books: Books) -> None:
    books.deploy(price=IntegerField(db_column="a\nb"), pages=IntegerField())
    books.add(migrations.RemoveField("Book", "pages"))

    roll_out()

    books.assert_same_as_django()


def test_check_predicts_the_refusal(books: Books) -> None:
    books.deploy(price=IntegerField(db_column="a\nb"))
    books.add(migrations.RemoveField("Book", "price"))

    assert "has a control character" in run("check_migrations", status=1)


def test_rollback_is_refused_before_it_records_such_a_name(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(db_column="a\nb")))
    migrate()

    error = run("migrate", "shop", "0001", "--pre-deploy", status=1)
    migrate("shop", "0001")

    assert "has a control character" in error
    assert applied() == ["0001"]
