"""Read the definitions of tables, indexes and triggers from ``sqlite_master``."""

from typing import NamedTuple

from syzygy.database.backends.base import Backend

_FIND_OBJECTS = (
    "SELECT type, name, sql FROM sqlite_master WHERE tbl_name = %s AND sql IS NOT NULL"
)


class SchemaObject(NamedTuple):
    """A row of ``sqlite_master``. ``sql`` is the statement that creates the object."""

    kind: str  # "table", "index", "trigger" or "view".
    name: str
    sql: str


def read_objects(backend: Backend, table: str) -> list[SchemaObject]:
    """Return a table itself, its triggers, and its explicitly created indexes."""
    rows = backend.query_rows(_FIND_OBJECTS, backend.unquote(table))
    return [SchemaObject(*row) for row in rows]
