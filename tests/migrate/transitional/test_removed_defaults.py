"""A removed field's default may be unusable, since Django never has to evaluate it."""

import datetime as dt
import uuid
from typing import Any

import pytest
from django.core.exceptions import FieldError
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.fields import char, money
from tests.support.marks import both_pipelines, only_servers
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute, query

pytestmark = pytest.mark.slow


def read_removed_field() -> Any:
    """Fail like a default that queries its own field through the current model."""
    raise FieldError("Cannot resolve keyword 'value' into field.")


def read_missing_table() -> Any:
    return query("SELECT max(id) FROM shop_missing")


def make_pin() -> int:
    from secrets import randbelow as draw

    return draw(2**31)


class EncodedField(models.CharField):
    """Stores more characters than ``max_length``, like an encrypted field."""

    def db_type(self, connection: Any) -> str:
        return "varchar(20)"

    def get_prep_value(self, value: Any) -> str:
        return f"encoded {value}"


def remove_and_insert(books: Books, field: models.Field) -> Any:
    """Start to remove a field, and return its value in the new release's row."""
    books.deploy(value=field)
    books.add(migrations.RemoveField("Book", "value"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new release')")
    [value] = column("value")
    return value


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        pytest.param(models.IntegerField(default=read_removed_field), 0, id="raises"),
        pytest.param(char(default=read_removed_field), "", id="raises for text"),
        pytest.param(
            models.TextField(default=read_removed_field), "", id="raises for long text"
        ),
        pytest.param(
            models.IntegerField(default=read_missing_table), 0, id="query fails"
        ),
        pytest.param(models.DateField(default=""), dt.date(1970, 1, 1), id="invalid"),
        pytest.param(char(1, default="Pending"), "", id="too long"),
        pytest.param(char(1, default=False), "", id="too long as text"),
        pytest.param(
            char(32, default=uuid.UUID(int=1)), "", id="too long with hyphens"
        ),
        pytest.param(char(36, default=uuid.uuid4), None, id="random"),
        pytest.param(models.PositiveIntegerField(default=-1), 0, id="negative"),
        pytest.param(
            models.SmallIntegerField(default=100_000),
            0,
            id="too large",
            marks=only_servers,
        ),
        pytest.param(money(3, 2, default=10), 0, id="too many digits"),
        pytest.param(money(3, 2, default="10.00"), 0, id="too many digits as text"),
        pytest.param(
            EncodedField(max_length=1, default=read_removed_field),
            None,
            id="custom field",
        ),
        pytest.param(
            models.IntegerField(default=read_removed_field, unique=True),
            None,
            id="unique",
        ),
    ],
)
def test_unusable_default_gives_way_to_an_empty_value(
    books: Books, field: models.Field, expected: Any
) -> None:
    assert remove_and_insert(books, field) == expected

    migrate("--pre-deploy", "--check")
    migrate("--pre-deploy")
    migrate()
    assert books.column_names() == {"id", "title"}


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        pytest.param(char(7, default="Pending"), "Pending", id="longest text"),
        pytest.param(char(5, default=False), "False", id="fits as text"),
        pytest.param(models.SmallIntegerField(default=32_767), 32_767, id="largest"),
        pytest.param(money(3, 2, default=-9), -9, id="most digits"),
        pytest.param(models.EmailField(default="none"), "none", id="fails validation"),
        pytest.param(
            EncodedField(max_length=1, default="a"), "encoded a", id="custom field"
        ),
    ],
)
def test_default_that_fits_is_used(
    books: Books, field: models.Field, expected: Any
) -> None:
    assert remove_and_insert(books, field) == expected


@pytest.mark.parametrize(
    "field",
    [
        pytest.param(char(default=read_removed_field), id="raises"),
        pytest.param(char(1, default="Ожидание"), id="too long and not ASCII"),
    ],
)
def test_removal_with_an_unusable_default_is_rolled_back(
    books: Books, field: models.Field
) -> None:
    books.deploy(value=field)
    books.insert(title="before", value="x")
    before = schema()
    books.add(migrations.RemoveField("Book", "value"))
    run("check_migrations")
    migrate("--pre-deploy", "--plan")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new release')")

    migrate("shop", "0001")

    assert schema() == before
    assert column("value") == ["x", ""]


def test_unusable_default_of_a_new_field_still_fails(books: Books) -> None:
    books.deploy()
    field: models.Field = models.IntegerField(default=read_removed_field)
    books.add(migrations.AddField("Book", "value", field))

    with pytest.raises(FieldError):
        migrate("--pre-deploy")

    assert books.column_names() == {"id", "title"}


def test_null_that_the_new_release_may_write_is_not_replaced(books: Books) -> None:
    """The field also gets shorter, so the migration that allows NULL is postponed."""
    books.deploy(token=char(50, unique=True, default=uuid.uuid4))
    optional = char(40, unique=True, default=uuid.uuid4, null=True)
    books.add(migrations.AlterField("Book", "token", optional))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, token) VALUES ('new release', NULL)")

    migrate()

    assert column("token") == [None]


@pytest.mark.parametrize(
    "stages", [[["--pre-deploy"]], [["--pre-deploy"], []]], ids=["postponed", "applied"]
)
def test_removed_unique_field_is_filled_for_a_rollback(
    books: Books, stages: list[list[str]]
) -> None:
    books.deploy(token=char(40, unique=True, default=uuid.uuid4))
    books.add(migrations.RemoveField("Book", "token"))
    for arguments in stages:
        migrate(*arguments)
    execute("INSERT INTO shop_book (title) VALUES ('new release')")

    migrate("--pre-deploy", "--rollback-to", old_release())

    assert None not in column("token")


def test_rows_never_share_a_random_default_that_is_imported_late(books: Books) -> None:
    books.deploy(pin=models.IntegerField(default=make_pin))
    books.add(migrations.RemoveField("Book", "pin"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new'), ('release')")
    assert column("pin") == [None, None]

    migrate("--pre-deploy", "--rollback-to", old_release())

    assert len(set(column("pin")) - {None}) == 2


@both_pipelines
def test_unique_field_is_filled_if_the_next_release_takes_its_removal_back(
    books: Books, first_step: list[str]
) -> None:
    books.deploy(token=char(40, unique=True, default=uuid.uuid4))
    books.add(migrations.RemoveField("Book", "token"), name="removal")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('withdrawn release')")
    books.delete("0002_removal")
    books.add(migrations.AddField("Book", "note", char(null=True)))

    migrate(*first_step)

    assert None not in column("token")


def test_new_unique_field_is_filled_once_before_a_postponed_removal(
    books: Books,
) -> None:
    books.deploy("'Emma', 7", code=models.IntegerField(null=True))
    token = char(40, unique=True, default=uuid.uuid4)
    books.add(migrations.AddField("Book", "token", token))
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old release')")

    output = migrate()

    assert output.count("shop_book.token for the old release's rows") == 1
    assert None not in column("token")
