"""Update rows without touching MySQL's ``ON UPDATE CURRENT_TIMESTAMP`` columns."""

from collections.abc import Collection, Mapping
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Field, Model
from django.db.models.expressions import RawSQL
from django.db.models.sql import UpdateQuery
from django.db.models.sql.constants import ROW_COUNT

from syzygy.database.backends import get_backend
from syzygy.database.rows.fields import Rows, get_field


def update(batch: Rows, values: Mapping[str, object]) -> int:
    """Run ``batch.update(**values)``, but leave MySQL's automatic timestamps unchanged.

    Return the number of updated rows that the database reported.
    """
    connection = connections[batch.db]
    timestamps = find_timestamps(connection, batch.model, assigned=values)
    if not timestamps:
        return batch.update(**values)
    query: Any = batch.query.chain(UpdateQuery)
    query.add_update_values(values)
    # Assigning a column to itself stops MySQL from setting it to the current time.
    for column in timestamps:
        assignment = _get_self_assignment(connection, column)
        query.add_update_fields([assignment])
    compiler = query.get_compiler(batch.db)
    return int(compiler.execute_sql(ROW_COUNT))


def _get_self_assignment(
    connection: BaseDatabaseWrapper, column: str
) -> tuple[Field, None, RawSQL]:
    """Return ``column = column`` in the form that ``add_update_fields()`` takes."""
    field: Field = Field()  # The model may have no field for this column.
    field.set_attributes_from_name(column)
    quoted_column = connection.ops.quote_name(column)
    current_value = RawSQL(quoted_column, ())
    return field, None, current_value


def find_timestamps(
    connection: BaseDatabaseWrapper, model: type[Model], assigned: Collection[str]
) -> list[str]:
    """Return the columns with ``ON UPDATE CURRENT_TIMESTAMP``.

    Leave out the columns for the ``assigned`` fields, since the UPDATE sets those.
    """
    backend = get_backend(connection)
    columns = backend.catalog.find_automatic_timestamps(model._meta.db_table)
    if not columns:
        return []
    assigned_columns = {get_field(model, name).column for name in assigned}
    return [column for column in columns if column not in assigned_columns]
