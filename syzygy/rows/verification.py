"""Lets the server confirm that a copy is complete, before the original is dropped.

A verification is a SELECT. It changes no row and rejects no write, and neither a rule
nor a trigger can hide a row from it. Row-level security can, so that is ruled out
first.
"""

from collections.abc import Sequence
from typing import Any

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.backends import get_backend


def require_visible_rows(connection: BaseDatabaseWrapper, table: str) -> None:
    """Raise ``CommandError`` if row-level security may hide rows of a table from this session."""
    backend = get_backend(connection)
    if role := backend.find_restricted_role(table):
        raise CommandError(
            f"Row-level security may hide rows of {backend.quote(table)} from the role {role}, so "
            "Syzygy can't backfill or verify them. No data was dropped.\n"
            "Run the command again as a role that has the BYPASSRLS attribute."
        )


def find_unverified_row(
    connection: BaseDatabaseWrapper,
    table: str,
    key_columns: Sequence[str],
    condition: str,
) -> str | None:
    """Return the primary key of a row for which an SQL condition isn't true, or ``None``.

    The key is returned as text, such as "17". Raises ``CommandError`` if the session
    may not see all rows.
    """
    require_visible_rows(connection, table)
    backend = get_backend(connection)
    keys = ", ".join(map(backend.quote, key_columns))
    query = f"SELECT {keys} FROM {backend.quote(table)} WHERE ({condition}) IS NOT TRUE LIMIT 1"
    for key in backend.query_rows(query):
        return format_key(key[0] if len(key) == 1 else tuple(key))
    return None


def format_key(key: Any) -> str:
    """Return a primary key as messages show it. A composite key is a tuple."""
    if isinstance(key, tuple):
        return f"({', '.join(map(str, key))})"
    return str(key)
