"""Typed access to fields that have a column.

Django's stubs also allow for reverse relations and for fields without a column.
"""

from typing import cast

from django.db.models import Field, Model


def get_field(model: type[Model], name: str) -> Field:
    """Return a model's field. Raises ``FieldDoesNotExist`` for an unknown name."""
    return cast("Field", model._meta.get_field(name))


def get_column(field: Field) -> str:
    """Return the unquoted name of a field's column."""
    return cast("str", field.column)


def get_key_columns(model: type[Model]) -> list[str]:
    """Return the unquoted names of the columns of a model's primary key."""
    return [get_column(field) for field in model._meta.pk_fields]
