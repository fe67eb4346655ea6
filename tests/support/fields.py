"""Shorthands for the fields that many tests use."""

from typing import Any

from django.db.models import (
    CASCADE,
    CharField,
    DecimalField,
    Field,
    ForeignKey,
    TextField,
)


def char(length: int = 20, **options: Any) -> Field:
    return CharField(max_length=length, **options)


def money(digits: int, places: int, **options: Any) -> Field:
    return DecimalField(max_digits=digits, decimal_places=places, **options)


def refer(to: str, kind: type[ForeignKey] = ForeignKey, **options: Any) -> Field:
    return kind(to, CASCADE, **options)


def brand(kind: type[ForeignKey] = ForeignKey, **options: Any) -> Field:
    return refer("shop.Brand", kind, **options)


class UppercasedField(TextField):
    """A field that changes its values in SQL, as one that encrypts them would."""

    def get_placeholder(self, value: Any, compiler: Any, connection: Any) -> str:
        return "UPPER(%s)"

    # Django 6.1 calls this method instead.
    def get_placeholder_sql(self, value: Any, compiler: Any, connection: Any) -> Any:
        if hasattr(value, "as_sql"):
            sql, params = compiler.compile(value)
            return f"UPPER({sql})", params
        return "UPPER(%s)", [value]


class CommaSeparatedField(TextField):
    """A custom field that holds a list, and stores it as text."""

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return None if value is None else value.split(",")

    def get_prep_value(self, value: Any) -> Any:
        return None if value is None else ",".join(value)


class Vector(tuple[str, ...]):
    """Like a NumPy array, this can't be compared to give a single true or false."""

    __slots__ = ()
    __hash__ = tuple.__hash__

    def __eq__(self, other: object) -> bool:
        raise ValueError("The truth value of an array is ambiguous.")

    __ne__ = __eq__
