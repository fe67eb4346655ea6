"""Generate field values for the rows that a rehearsal inserts."""

import datetime as dt
import json
import math
import uuid
from collections.abc import Callable
from decimal import Decimal
from typing import TYPE_CHECKING, Any, cast

from django.conf import settings
from django.core import validators
from django.core.exceptions import ValidationError
from django.db import connection
from django.db.models import DateField, DecimalField, Field, JSONField, Value

from syzygy.analysis.column_types import get_size

if TYPE_CHECKING:
    from django.contrib.gis.db.models import GeometryField, RasterField
    from django.contrib.postgres.fields import ArrayField, RangeField

__all__ = ["register_values"]

# A function that takes a field and a number and returns a value. The field is typed as
# Any because each function expects a different Field subclass.
type ValueMaker = Callable[[Any, int], object]

# The text length or number of decimal digits to use if the field doesn't set a limit.
DEFAULT_SIZE = 9
_SMALL_INTEGER_LIMIT = 2**15

# A well-known text (WKT) template for each geometry type. a, b, and c are points.
_GEOMETRIES = {
    "GEOMETRY": "POINT({a})",
    "GEOMETRYCOLLECTION": "GEOMETRYCOLLECTION(POINT({a}))",
    "LINESTRING": "LINESTRING({a}, {b})",
    "MULTILINESTRING": "MULTILINESTRING(({a}, {b}))",
    "MULTIPOINT": "MULTIPOINT(({a}))",
    "MULTIPOLYGON": "MULTIPOLYGON((({a}, {b}, {c}, {a})))",
    "POINT": "POINT({a})",
    "POLYGON": "POLYGON(({a}, {b}, {c}, {a}))",
}


class CannotMakeRow(ValueError):
    """No valid row can be generated. The message gives the reason and the fix."""


def register_values(key: str | type[Field]) -> Callable[[ValueMaker], ValueMaker]:
    """Return a decorator that registers a function to generate values for ``rehearse``.

    ``key`` is either a field label, such as ``"shop.Book.isbn"``, or a field class. The
    function is called with the field and a positive integer, and must return a
    different value for each integer.

    A function registered for a label takes precedence over the field's ``choices``,
    which in turn take precedence over one registered for a class. Among classes, the
    most specific one wins.
    """
    if isinstance(key, str):
        key = key.lower()

    def register(make_value: ValueMaker) -> ValueMaker:
        def make_value_from_positive_number(field: Field, number: int) -> object:
            return make_value(field, abs(number))

        _MAKERS[key] = make_value_from_positive_number
        return make_value

    return register


def value_for(field: Field, number: int) -> object:
    """Return a valid value for a field, derived from ``number``.

    Different numbers give different values where possible, and a negative number gives
    a negative value if the field accepts one. Raise ``CannotMakeRow`` if the field's
    type isn't supported.
    """
    label = _get_label(field)
    make_value = _MAKERS.get(label.lower())
    if make_value is not None:
        return make_value(field, number)
    # Compare against a tuple, not a set: array and JSON choices may be unhashable.
    choices = [value for value, _ in field.flatchoices if value not in (None, "")]
    if choices:
        return choices[number % len(choices)]
    field_class = type(field)
    make_value = _find_maker(field_class)
    if make_value is None:
        raise CannotMakeRow(
            f"can't generate values for a {field_class.__name__}; "
            f"use register_values({label!r})"
        )
    return make_value(field, number)


def fits(field: Field, value: object) -> bool:
    """Return whether a field's column can store a value.

    This doesn't use the field's validators, which might reject every generated value.
    """
    kind = field.get_internal_type()
    if isinstance(value, int) and kind in connection.ops.integer_field_ranges:
        lowest, highest = connection.ops.integer_field_ranges[kind]
        return lowest <= value <= highest
    try:
        if kind == "GenericIPAddressField" and isinstance(value, str):
            validators.validate_ipv46_address(value)
        elif isinstance(field, DecimalField) and isinstance(value, Decimal):
            if digits := get_size(field, "max_digits"):
                places = get_size(field, "decimal_places")
                validators.DecimalValidator(digits, places)(value)
        elif field.max_length and isinstance(value, str) and kind != "UUIDField":
            return len(value) <= get_size(field, "max_length")
    except ValidationError:
        return False
    return True


def _find_maker(field_class: type[Field]) -> ValueMaker | None:
    """Return the function registered for a field class or its nearest base class."""
    for base in field_class.__mro__:
        for key in (base, base.__name__):
            if key in _MAKERS:
                return _MAKERS[key]
    return None


def _get_label(field: Field) -> str:
    if not hasattr(field, "model"):
        return ""  # A range field's base field isn't attached to a model.
    return f"{field.model._meta.label}.{field.name}"


def _make_text(field: Field, number: int) -> str:
    # Use digits, because a migration may convert the text to a number or to JSON.
    length = get_size(field, "max_length") or DEFAULT_SIZE
    return str(number)[-length:]


def _make_integer(field: Field, number: int) -> int:
    kind = field.get_internal_type()
    if "Small" in kind:
        # Unlike the % operator, fmod() keeps the sign.
        number = int(math.fmod(number, _SMALL_INTEGER_LIMIT))
    if "Positive" in kind:
        return abs(number)
    return number


def _make_decimal(field: DecimalField, number: int) -> Decimal:
    max_digits = min(get_size(field, "max_digits") or DEFAULT_SIZE, DEFAULT_SIZE)
    limit = 10**max_digits
    # Unlike the % operator, fmod() keeps the sign.
    digits = int(math.fmod(number, limit))
    decimal_places = get_size(field, "decimal_places")
    return Decimal(digits).scaleb(-decimal_places)


def _make_datetime(field: DateField, number: int) -> dt.datetime:
    timezone = dt.UTC if settings.USE_TZ else None
    if field.auto_now or field.auto_now_add:
        # Django will save the current time in this field anyway. Start from now, since
        # a constraint may compare other fields with this one.
        start = dt.datetime.now(timezone)
    else:
        start = dt.datetime(2001, 1, 1, tzinfo=timezone)
    return start + dt.timedelta(days=number)


def _make_date(field: DateField, number: int) -> dt.date:
    return _make_datetime(field, number).date()


def _make_time(field: Field, number: int) -> dt.time:
    hours, minutes = divmod(number, 60)
    return dt.time(hours % 24, minutes)


def _make_ip_address(field: Field, number: int) -> str:
    high, low = divmod(number, 256)
    return f"10.0.{high % 256}.{low}"


def _make_json(field: JSONField, number: int) -> object:
    if field.has_default():
        return field.get_default()
    # Build the value with from_db_value(). A JSONField subclass may convert JSON to its
    # own type of object there, and only accept that type when saving.
    text = json.dumps({"n": number})
    return field.from_db_value(text, Value(text), connection)


def _make_array(field: ArrayField, number: int) -> list[object]:
    item = value_for(field.base_field, number)
    return [item] * (get_size(field, "size") or 1)


def _make_range(field: RangeField[Any], number: int) -> object:
    # base_field is declared as a class, but RangeField.__init__() instantiates it.
    base_field = cast("Field", field.base_field)
    start = 10 * number
    lower = value_for(base_field, start)
    upper = value_for(base_field, start + 5)
    return field.range_type(lower, upper, "[)")


def _make_geometry(field: GeometryField[Any, Any], number: int) -> str:
    # Keep the coordinates small enough to be valid in any coordinate system.
    x = number % 1_000_000 / 100_000
    height = " 0" if field.dim > 2 else ""
    template = _GEOMETRIES[field.geom_type]
    return template.format(
        a=f"{x} 0{height}", b=f"{x + 1} 0{height}", c=f"{x} 1{height}"
    )


def _make_raster(field: RasterField[Any, Any], number: int) -> dict[str, object]:
    bands = [{"data": [number]}]
    return {"srid": field.srid, "width": 1, "height": 1, "bands": bands}


# Each key is a lowercase field label, a field class, or a class name. Django's own
# fields are listed by name because the PostgreSQL and GeoDjango ones can't be imported
# unless their libraries are installed.
_MAKERS: dict[str | type, ValueMaker] = {
    "ArrayField": _make_array,
    "BinaryField": lambda field, number: str(number).encode(),
    "BooleanField": lambda field, number: number % 2 == 0,
    "CharField": _make_text,
    "DateField": _make_date,
    "DateTimeField": _make_datetime,
    "DecimalField": _make_decimal,
    "DurationField": lambda field, number: dt.timedelta(minutes=number),
    "FileField": _make_text,
    "FilePathField": _make_text,
    "FloatField": lambda field, number: number + 0.5,
    "GenericIPAddressField": _make_ip_address,
    "GeometryField": _make_geometry,
    "HStoreField": lambda field, number: {"n": str(number)},
    "IPAddressField": _make_ip_address,
    "IntegerField": _make_integer,
    "JSONField": _make_json,
    "RangeField": _make_range,
    "RasterField": _make_raster,
    "SearchQueryField": lambda field, number: f"'t{number}'",
    "SearchVectorField": lambda field, number: f"'t{number}'",
    "TextField": _make_text,
    "TimeField": _make_time,
    "UUIDField": lambda field, number: uuid.UUID(int=abs(number)),
}
