"""The defaults that a column has only while two releases use it.

In the database they are plain defaults. In a ``ProjectState`` their class tells them from a
declared ``db_default``, and the journal does so from one command to the next.
"""

import datetime as dt
import uuid
from enum import Enum
from typing import Any

from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import NOT_PROVIDED, Field, Func, Value
from django.db.models.functions import Cast, Now
from django.utils import timezone

from syzygy import internals
from syzygy.backends import get_backend
from syzygy.stages.fields import change, has_computed_default


class Purpose(Enum):
    """Why a column has a temporary default."""

    NEW = "new"  # The old release doesn't know the column.
    LEAVING = "leaving"  # The new release doesn't know the column.
    EARLY = "early"  # A postponed migration declares this db_default.
    COPY = "copy"  # The column is the other name of a renamed one.


# The value of a temporary default that tells a trigger or a backfill which rows to fill.
NULL = object()


class TemporaryValue(Value):
    """A constant as a temporary default. With ``is_computed``, a function has returned it."""

    is_computed = False

    def __init__(self, value: Any, purpose: Purpose) -> None:
        # MariaDB can't read the "_binary" again that Django writes before bytes.
        output_field = Field() if isinstance(value, bytes) else None
        super().__init__(None if value is NULL else value, output_field)
        self.purpose = purpose


class TemporaryExpression(Func):
    """An expression as a temporary default."""

    template = "%(expressions)s"

    def __init__(self, expression: Any, purpose: Purpose) -> None:
        # With a decimal field as its output, SQLite would cast it once more on each copy.
        super().__init__(expression, output_field=Field())
        self.purpose = purpose


# What a column holds in rows of a release that doesn't know it any more, by its kind of values.
EMPTY = {
    "integer": 0,
    "text": "",
    "decimal": 0,
    "ArrayField": [],
    "BooleanField": False,
    "BinaryField": b"",
    "DateField": dt.date(1970, 1, 1),
    "DateTimeField": dt.datetime(1970, 1, 1, tzinfo=dt.UTC),
    "DurationField": dt.timedelta(0),
    "FloatField": 0.0,
    "GenericIPAddressField": "::",
    "JSONField": "{}",
    "TimeField": dt.time(0),
    "UUIDField": uuid.UUID(int=0),
}


def get_purpose(field: Any) -> Purpose | None:
    """Return why a field has a temporary default, or ``None`` if it has none."""
    return getattr(field.db_default, "purpose", None)


def is_null_default(field: Any) -> bool:
    """Return whether a field has NULL as its temporary default."""
    return isinstance(field.db_default, TemporaryValue) and field.db_default.value is None


def has_own_values(field: Any) -> bool:
    """Return whether each row needs another value of a new field."""
    has_function = field.has_default() and callable(field.default)
    return has_function and field.unique and not field.null and not field.has_db_default()


def with_default(
    field: Any, connection: BaseDatabaseWrapper, purpose: Purpose = Purpose.NEW, empty: Any = None
) -> Any:
    """Return the field with a temporary default: its own ``default``, or else the empty value.

    With ``NULL`` as the empty value, the field becomes nullable and gets that default instead. A
    field for which no default suits all rows is returned as it is.
    """
    if field.many_to_many or field.generated or field.has_db_default():
        return field
    default: Any
    if empty is NULL or has_own_values(field):
        # Each row gets its value from the database, where it can make one, or from a backfill.
        sql = None
        if empty is not NULL:
            sql = get_backend(connection).sql_random_uuid.get(field.db_type(connection))
        default = (
            TemporaryExpression(Func(template=sql), purpose)
            if sql
            else TemporaryValue(NULL, purpose)
        )
        return change(field, db_default=default, null=True, default=NOT_PROVIDED)
    if field.unique:
        return field
    is_automatic = getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)
    if is_automatic or field.default is timezone.now:
        now = Cast(Now(), change(field, name=None))  # With a name, Django asks for its model.
        return change(field, db_default=TemporaryExpression(now, purpose))
    value = _get_default_value(field, connection)
    if isinstance(empty, dt.datetime) and not settings.USE_TZ:
        empty = empty.replace(tzinfo=None)
    value = empty if value is None else value
    if value is None:
        return field
    default = TemporaryValue(value, purpose)
    default.is_computed = has_computed_default(field)
    return change(field, db_default=default)


def _get_default_value(field: Any, connection: BaseDatabaseWrapper) -> Any:
    """Return the value that Django gives to existing rows, as the database takes it."""
    if field.remote_field:
        return Field.get_default(field)
    value = internals.get_effective_default(field)
    return None if value is None else field.get_db_prep_save(value, connection)
