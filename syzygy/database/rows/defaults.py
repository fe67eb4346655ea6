"""The expressions that mark the ``db_default`` of a field as temporary.

In the database they are plain defaults. In a ``ProjectState``, their class
distinguishes them from a declared ``db_default``. From one command to the next, the
journal distinguishes them.
"""

from functools import cached_property
from typing import TypeAlias

from django.db.models import Field, Func, Value

from syzygy.database.backends.editor import TemporaryDefaultMixin
from syzygy.database.journal.records import DefaultPurpose

# Stands for NULL as a temporary default, where None would mean "no default". NULL tells
# a sync trigger or a backfill which rows have no value yet.
NULL = object()


class TemporaryValue(TemporaryDefaultMixin, Value):
    """A constant as a temporary default."""

    def __init__(self, value: object, purpose: DefaultPurpose) -> None:
        if value is NULL:
            value = None
        output_field: Field | None = None
        if isinstance(value, bytes):
            # MariaDB can't read back the "_binary" that Django writes before bytes.
            output_field = Field()
        super().__init__(value, output_field)
        self.purpose = purpose

    @cached_property
    def identity(self) -> tuple[object, ...]:
        """What Django compares. For a column, ``True`` isn't the same default as 1."""
        return (*super().identity, type(self.value))


class TemporaryExpression(TemporaryDefaultMixin, Func):
    """An expression as a temporary default."""

    template = "%(expressions)s"

    def __init__(self, expression: Func, purpose: DefaultPurpose) -> None:
        # With a decimal field as the output, SQLite would add another cast each time
        # that it copies the table.
        super().__init__(expression, output_field=Field())
        self.purpose = purpose


TemporaryDefault: TypeAlias = TemporaryValue | TemporaryExpression


def get_purpose(field: Field) -> DefaultPurpose | None:
    """Return why a field has a temporary default, or ``None`` if it has none."""
    default = field.db_default
    return default.purpose if isinstance(default, TemporaryDefault) else None
