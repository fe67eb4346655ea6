"""The rows that the releases insert and update."""

import datetime as dt
from collections.abc import Sequence
from decimal import Decimal
from enum import IntEnum
from typing import Any
from uuid import UUID

from django.db import DatabaseError, connection, transaction
from django.db.models import AutoField, Model, QuerySet

from tests.generative.enumeration.databases import Cell
from tests.settings import VENDOR

# Each default of the alphabet is the key of an author, as is each ordinary value.
AUTHORS = 20
# The column n identifies a row in all tables. It is this number plus that of the Row.
FIRST_NUMBERS = {
    "Book": 100,
    "Novel": 100,
    "Review": 200,
    "Critique": 200,
    "Loan": 300,
    "Ebook": 400,
    "Link": 500,
}
# What the old release writes to the second book while it inserts its last row.
UPDATED_VALUE = 3

LARGEST_VALUES = {
    "BigAutoField": 2**63 - 1,
    "BigIntegerField": 2**63 - 1,
    "BooleanField": True,
    "DateField": dt.date(9999, 12, 30),
    "DateTimeField": dt.datetime(9999, 12, 30, 23, 59, 59, 999999, dt.UTC),
    "FloatField": 1.2345678901234e300,
    "ForeignKey": AUTHORS,
    "IntegerField": 2**31 - 1,
    "JSONField": {"a": ["x" * 300]},
    "OneToOneField": AUTHORS,
    # These two are unsigned on MySQL.
    "PositiveBigIntegerField": 2**64 - 1 if VENDOR == "mysql" else 2**63 - 1,
    "PositiveIntegerField": 2**32 - 1 if VENDOR == "mysql" else 2**31 - 1,
    "SmallIntegerField": 2**15 - 1,
    "TextField": "9" * 300,
    "UUIDField": UUID(int=2**128 - 1),
}


class Row(IntEnum):
    """A row in each table. The number is also the ordinary value of its fields."""

    FIRST = 5
    SECOND = 6
    # It has NULL wherever it can.
    SPARSE = 7
    # What the old release inserts last, and what the new release inserts.
    OLD = 8
    NEW = 9
    # The new release inserts the largest values that its fields allow.
    LARGEST = 10


FIRST_ROWS = (Row.FIRST, Row.SECOND, Row.SPARSE)
ALL_ROWS = (*FIRST_ROWS, Row.OLD)
NEW_ROWS = (Row.NEW, Row.LARGEST)


def get_ordinary_value(field: Any, number: int) -> object:
    """Return a value for a field that most other types can hold too."""
    if field.get_internal_type() == "ArrayField":
        return [get_ordinary_value(field.base_field, number)]
    values = {
        "BooleanField": number % 2 == 1,
        "CharField": str(number),
        "DateField": dt.date(2019, 3, number),
        "DateTimeField": dt.datetime(2019, 3, number, tzinfo=dt.UTC),
        "TextField": str(number),
        "UUIDField": UUID(int=10 * 2**124 + number),
    }
    return values.get(field.get_internal_type(), number)


def get_largest_value(field: Any) -> object:
    """Return the value that another type is least likely to hold."""
    if field.get_internal_type() == "ArrayField":
        return [get_largest_value(field.base_field)]
    if field.get_internal_type() == "DecimalField":
        return Decimal("9" * field.max_digits).scaleb(-field.decimal_places)
    if field.get_internal_type() == "CharField":
        return "9" * field.max_length
    return LARGEST_VALUES[field.get_internal_type()]


def is_in_rows(cell: Cell, rows: Sequence[Row]) -> bool:
    """Return whether a value belongs to one of these rows, in any table."""
    numbers = {str(first + row) for first in FIRST_NUMBERS.values() for row in rows}
    return cell.row in numbers


def insert_authors() -> None:
    """Insert the rows that foreign keys refer to. They get the keys from 1 on."""
    values = ", ".join(f"({1000 + number})" for number in range(AUTHORS))
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO shop_author (n) VALUES {values}")


def insert(models: Sequence[type[Model]], row: Row) -> str:
    """Insert a row in each table of a release, or in none. Return the error, if any.

    With its last row, the old release also updates an existing one.
    """
    try:
        with transaction.atomic():
            book = None
            for model in filter(gets_rows, models):
                instance = model(**get_values(model, row, book))
                instance.save_base(force_insert=True)
                book = book or instance
            if book:
                _insert_links(book, row)
            if book and row is Row.OLD:
                _update_second_book(type(book), models)
    except DatabaseError as error:
        return describe_error(error)
    return ""


def describe_error(error: Exception) -> str:
    """Return an error as one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())


def find_book(models: Sequence[type[Model]]) -> type[Model] | None:
    """Return the model ``Book`` under any name, if a release has it."""
    return next(filter(gets_rows, models), None)


def select(model: type[Model], row: Row) -> QuerySet[Any]:
    """Return a query for one row of a model."""
    return model._base_manager.filter(n=FIRST_NUMBERS[model.__name__] + row)


def get_data_fields(model: type[Model]) -> list[Any]:
    """Return the fields that a release can change without making it another row."""
    options: Any = model._meta
    return [
        field
        for field in options.concrete_fields
        if field.name not in {"n", "size", "_order"}
        and not (field.auto_created or field.generated or field in options.pk_fields)
    ]


def _update_second_book(book: type[Model], models: Sequence[type[Model]]) -> None:
    fields: list[Any] = [each for model in models for each in model._meta.local_fields]
    targets = [field.target_field for field in fields if field.is_relation]
    values = {
        field.attname: get_ordinary_value(field, UPDATED_VALUE)
        for field in get_data_fields(book)
        if field not in targets
    }
    select(book, Row.SECOND).update(**values)


def _insert_links(book: Model, row: Row) -> None:
    """Insert a row in each join table that has no column n."""
    field: Any
    for field in book._meta.many_to_many:
        through = field.remote_field.through
        if not gets_rows(through):
            link = through(id=FIRST_NUMBERS["Link"] + row, author_id=int(row))
            setattr(link, field.m2m_column_name(), book.pk)
            link.save_base(force_insert=True)


def gets_rows(model: type[Model]) -> bool:
    """Return whether each ``Row`` is inserted into a model's table."""
    return model.__name__ in FIRST_NUMBERS and not model._meta.proxy


def get_values(model: type[Model], row: Row, book: Model | None) -> dict[str, object]:
    """Return the values of a row. ``book`` is the one that it refers to, if any."""
    values: dict[str, object] = {}
    field: Any
    for field in model._meta.concrete_fields:
        if field.name in {"n", "size"}:
            values[field.name] = FIRST_NUMBERS[model.__name__] + row
        elif field.name == "book":
            values["book_id"] = getattr(book, field.target_field.attname)
        elif field.name == "_order":
            values["_order"] = int(row)
        elif not (field.auto_created or field.generated):
            # The rows of a child model must not repeat the values of its parent's rows.
            number = row + 6 if model.__name__ == "Ebook" else int(row)
            values[field.attname] = _get_value(field, row, number)
    return values


def _get_value(field: Any, row: Row, number: int) -> object:
    if row is Row.LARGEST and field.model.__name__ != "Loan" and number == row:
        return get_largest_value(field)
    if isinstance(field, AutoField) or (row is Row.SPARSE and field.null):
        return None
    return get_ordinary_value(field, number)
