"""The defaults that a column has only while two releases use it.

In the database they are plain defaults. In a ``ProjectState`` their class tells them
from a declared ``db_default``, and the journal does so from one command to the next.
"""

import datetime as dt
import uuid
from enum import Enum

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


# The value of a temporary default that tells a trigger or a backfill which rows lack a
# value.
NULL = object()


class TemporaryValue(Value):
    """A constant as a temporary default. With ``is_computed``, a function has returned it."""

    is_computed = False

    def __init__(self, value: object, purpose: Purpose) -> None:
        # MariaDB can't read the "_binary" again that Django writes before bytes.
        output_field = Field() if isinstance(value, bytes) else None
        super().__init__(None if value is NULL else value, output_field)
        self.purpose = purpose


class TemporaryExpression(Func):
    """An expression as a temporary default."""

    template = "%(expressions)s"

    def __init__(self, expression: Func, purpose: Purpose) -> None:
        # With a decimal field as its output, SQLite would cast it once more on each
        # copy.
        super().__init__(expression, output_field=Field())
        self.purpose = purpose


# What a column holds in rows of a release that doesn't know it any more, by its kind of
# values.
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


def get_purpose(field: Field) -> Purpose | None:
    """Return why a field has a temporary default, or ``None`` if it has none."""
    return getattr(field.db_default, "purpose", None)


def is_null_default(field: Field) -> bool:
    """Return whether a field has NULL as its temporary default."""
    return (
        isinstance(field.db_default, TemporaryValue) and field.db_default.value is None
    )


def has_own_values(field: Field) -> bool:
    """Return whether each row needs a distinct value of a new field."""
    has_function = field.has_default() and callable(field.default)
    return (
        has_function and field.unique and not field.null and not field.has_db_default()
    )


def with_default(
    field: Field,
    connection: BaseDatabaseWrapper,
    purpose: Purpose = Purpose.NEW,
    empty: object = None,
) -> Field:
    """Return the field with a temporary default: its own ``default``, or else the empty value.

    With ``NULL`` as the empty value, the field becomes nullable and gets that default
    instead. A field for which no single default is valid in all rows is returned
    unchanged.
    """
    if field.many_to_many or field.generated or field.has_db_default():
        return field
    if empty is NULL:
        return _make_nullable(field, TemporaryValue(NULL, purpose))
    if has_own_values(field):
        return _make_nullable(field, _get_distinct_default(field, connection, purpose))
    if field.unique:
        return field
    is_automatic = getattr(field, "auto_now", False) or getattr(
        field, "auto_now_add", False
    )
    if is_automatic or field.default is timezone.now:
        # With a name, Django would look for its model.
        output_field = change(field, name=None)
        current_time = Cast(Now(), output_field)
        return change(field, db_default=TemporaryExpression(current_time, purpose))
    return _with_constant_default(field, connection, purpose, empty)


def _get_distinct_default(
    field: Field, connection: BaseDatabaseWrapper, purpose: Purpose
) -> TemporaryValue | TemporaryExpression:
    """Return a random value if the database can generate one, or NULL, which is backfilled."""
    sql = get_backend(connection).sql_random_uuid.get(field.db_type(connection) or "")
    if sql:
        return TemporaryExpression(Func(template=sql), purpose)
    return TemporaryValue(NULL, purpose)


def _make_nullable(
    field: Field, db_default: TemporaryValue | TemporaryExpression
) -> Field:
    return change(field, db_default=db_default, null=True, default=NOT_PROVIDED)


def _with_constant_default(
    field: Field, connection: BaseDatabaseWrapper, purpose: Purpose, empty: object
) -> Field:
    value = _get_default_value(field, connection)
    if isinstance(empty, dt.datetime) and not settings.USE_TZ:
        empty = empty.replace(tzinfo=None)
    if value is None:
        value = empty
    if value is None:
        return field
    default = TemporaryValue(value, purpose)
    default.is_computed = has_computed_default(field)
    return change(field, db_default=default)


def _get_default_value(field: Field, connection: BaseDatabaseWrapper) -> object:
    """Return the value that Django gives to existing rows, as the database takes it."""
    if field.remote_field:
        return Field.get_default(field)
    value = internals.get_effective_default(field)
    return None if value is None else field.get_db_prep_save(value, connection)
