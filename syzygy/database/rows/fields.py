"""Typed helpers for looking up concrete fields and filtering on NULL.

The casts are needed because Django's type stubs also allow for reverse relations and
fields that have no column.
"""

from collections.abc import Iterable
from typing import Any, cast

from django.db.models import Field, Model, QuerySet

from syzygy.analysis.column_types import find_custom_classes

type Rows = QuerySet[Any]


def get_field(model: type[Model], name: str) -> Field:
    """Return a model's field, or raise ``FieldDoesNotExist``."""
    return cast("Field", model._meta.get_field(name))


def get_column_name(field: Field) -> str:
    """Return the unquoted name of a field's column."""
    return cast("str", field.column)


def has_placeholder(field: Field) -> bool:
    """Return whether a field saves its values through SQL, such as for encryption.

    Of Django's own fields, only the spatial ones count. The others' placeholders just
    state the value's type, and an array's would truncate items that are too long.
    """
    if hasattr(field, "geom_type"):
        return True
    return bool(find_custom_classes(field, {"get_placeholder", "get_placeholder_sql"}))


def get_key_columns(model: type[Model]) -> list[str]:
    """Return the unquoted column names of a model's primary key."""
    return [get_column_name(field) for field in model._meta.pk_fields]


def filter_nulls(rows: Rows, names: Iterable[str]) -> Rows:
    """Return the rows in which all of these fields are NULL."""
    lookups = {f"{name}__isnull": True for name in names}
    return rows.filter(**lookups)


def exclude_nulls(rows: Rows, names: Iterable[str]) -> Rows:
    """Return the rows in which none of these fields is NULL."""
    lookups = {f"{name}__isnull": False for name in names}
    return rows.filter(**lookups)
