"""Lets the server confirm that a copy is complete, before the original is dropped.

A verification is a SELECT. It changes no row and rejects no write, and neither a rule
nor a trigger can hide a row from it. Row-level security can hide rows, so it is ruled
out first.
"""

from collections.abc import Sequence

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.database.backends import get_backend

_FIND_UNVERIFIED_ROW = (
    "SELECT {key_columns} FROM {table} WHERE ({condition}) IS NOT TRUE LIMIT 1"
)


def require_visible_rows(connection: BaseDatabaseWrapper, table: str) -> None:
    """Raise ``CommandError`` if row-level security may hide rows from this session."""
    backend = get_backend(connection)
    role = backend.find_restricted_role(table)
    if role:
        raise CommandError(
            f"Row-level security may hide rows of {backend.quote(table)} from the "
            f"role {role}, so Syzygy can't backfill or verify them. "
            "No data was dropped.\n"
            "Run the command again as a role that has the BYPASSRLS attribute."
        )


def find_unverified_row(
    connection: BaseDatabaseWrapper,
    table: str,
    key_columns: Sequence[str],
    condition: str,
) -> str | None:
    """Return the primary key of a row for which an SQL condition is false or NULL.

    The key is returned as text, such as "17". ``None`` means that the condition is true
    for all rows. Raises ``CommandError`` if the session may not see all rows.
    """
    require_visible_rows(connection, table)
    backend = get_backend(connection)
    quoted_columns = [backend.quote(column) for column in key_columns]
    sql = _FIND_UNVERIFIED_ROW.format(
        key_columns=", ".join(quoted_columns),
        table=backend.quote(table),
        condition=condition,
    )
    rows = backend.query_rows(sql)
    if not rows:
        return None
    key_values = rows[0]
    if len(key_values) == 1:
        return format_key(key_values[0])
    return format_key(tuple(key_values))


def format_key(key: object) -> str:
    """Return a primary key as messages show it. A composite key is a tuple."""
    if isinstance(key, tuple):
        values = ", ".join(str(value) for value in key)
        return f"({values})"
    return str(key)
