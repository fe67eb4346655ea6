"""Expressions that mark a field's ``db_default`` as temporary.

Syzygy adds temporary defaults so that a release can insert rows without knowing about a
column. To the database, they're ordinary defaults. In a ``ProjectState``, these classes
tell them apart from a ``db_default`` that the user declared. Between commands, the
journal keeps track of them.
"""

from functools import cached_property

from django.db.models import Field, Func, Value

from syzygy.database.backends.editor import TemporaryDefaultMixin
from syzygy.database.journal.records import DefaultPurpose

# A sentinel for a temporary default of NULL, since None would mean "no default". A
# column gets this default so that sync triggers and backfills can spot the rows that
# don't have a value in it yet.
NULL = object()


class TemporaryValue(TemporaryDefaultMixin, Value):
    """A temporary default that's a constant."""

    def __init__(self, value: object, purpose: DefaultPurpose) -> None:
        if value is NULL:
            value = None
        output_field: Field | None = None
        if isinstance(value, bytes):
            # Avoid Django's "_binary" prefix for bytes, which MariaDB can't read back.
            output_field = Field()
        super().__init__(value, output_field)
        self.purpose = purpose

    @cached_property
    def identity(self) -> tuple[object, ...]:
        """Include the type in comparisons, as True and 1 are different defaults."""
        return (*super().identity, type(self.value))


class TemporaryExpression(TemporaryDefaultMixin, Func):
    """A temporary default that's a database expression."""

    template = "%(expressions)s"

    def __init__(self, expression: Func, purpose: DefaultPurpose) -> None:
        # Use a plain Field. With a DecimalField as the output, the default would gain
        # another cast every time the table is rebuilt on SQLite.
        super().__init__(expression, output_field=Field())
        self.purpose = purpose


# This isn't a type statement, because isinstance() doesn't accept those.
TemporaryDefault = TemporaryValue | TemporaryExpression


def get_purpose(field: Field) -> DefaultPurpose | None:
    """Return why a field has a temporary default, or ``None`` if it has none."""
    default = field.db_default
    return default.purpose if isinstance(default, TemporaryDefault) else None
