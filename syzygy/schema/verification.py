"""Lets the server confirm that a copy is complete, before the original is dropped.

A verification is a SELECT. It changes no row and rejects no write, and neither a rule nor a
trigger can hide a row from it. Row-level security can, so that is ruled out first.
"""

from collections.abc import Sequence
from typing import Any

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.schema import fetch

# A table without any pages has no rows to hide. That is the case in a new database.
_MAY_HIDE_ROWS = """
    SELECT current_user FROM pg_class
    WHERE oid = to_regclass(%s) AND row_security_active(oid)
    AND (relhassubclass OR pg_relation_size(oid) > 0)
"""


def require_visible_rows(connection: BaseDatabaseWrapper, table: str) -> None:
    """Raise ``CommandError`` if row-level security may hide rows of a table from this session.

    ``table`` is the quoted name of the table.
    """
    if connection.vendor != "postgresql":
        return
    for (role,) in fetch(connection, _MAY_HIDE_ROWS, table):
        raise CommandError(
            f"Row-level security may hide rows of {table} from the role {role}, so Syzygy can't "
            "backfill or verify them. No data was dropped.\n"
            "Run the command again as a role that has the BYPASSRLS attribute."
        )


def find_unverified_row(
    connection: BaseDatabaseWrapper, table: str, key_columns: Sequence[str], condition: str
) -> str | None:
    """Return the primary key of a row for which a condition isn't true, or ``None``.

    ``table`` and ``key_columns`` are quoted names, and ``condition`` is SQL. The key is returned
    as text, such as "17". Raises ``CommandError`` if the session may not see all rows.
    """
    require_visible_rows(connection, table)
    query = f"SELECT {', '.join(key_columns)} FROM {table} WHERE ({condition}) IS NOT TRUE LIMIT 1"
    for key in fetch(connection, query):
        return format_key(key[0] if len(key) == 1 else tuple(key))
    return None


def format_key(key: Any) -> str:
    """Return a primary key as messages show it. A composite key is a tuple."""
    if isinstance(key, tuple):
        return f"({', '.join(map(str, key))})"
    return str(key)
