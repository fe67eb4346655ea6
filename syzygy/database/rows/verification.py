"""Confirm that data has been copied completely before the original is dropped.

The verification is a SELECT, so it doesn't change rows or reject writes. Rules and
triggers can't hide rows from a SELECT, but row-level security can, so this module
checks for row-level security first. It also checks for the other known ways that a
backfill can go wrong silently, such as missing time zones on MySQL.
"""

from collections.abc import Sequence
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import ExpressionWrapper, Field

from syzygy.database.backends import get_backend
from syzygy.database.rows.fields import Rows, get_key_columns
from syzygy.diagnostics import make_error
from syzygy.utils.redaction import format_key

_FIND_UNVERIFIED_ROW = (
    "SELECT {key_columns} FROM {table} WHERE ({condition}) IS NOT TRUE LIMIT 1"
)


def require_visible_rows(connection: BaseDatabaseWrapper, table: str) -> None:
    """Raise ``CommandError`` if row-level security may hide rows from this session."""
    backend = get_backend(connection)
    role = backend.catalog.find_restricted_role(table)
    if role:
        raise make_error(
            "row-level-security",
            f"Row-level security may hide rows in {backend.quote(table)} from the role "
            f"{role}, so Syzygy can't backfill or verify them. No data was dropped.",
            "Rerun the command as a role with the BYPASSRLS attribute.",
        )


def require_exact_key(rows: Rows) -> None:
    """Raise ``CommandError`` if the primary key's type could make batches skip rows.

    Batches are selected by primary key range, which is only reliable if the key's
    values can be compared exactly.
    """
    table = rows.model._meta.db_table
    inexact = get_backend(connections[rows.db]).catalog.find_inexact_columns(table)
    for column in get_key_columns(rows.model):
        if column in inexact and rows.exists():
            raise make_error(
                "inexact-key",
                f"Updating {table} in batches could skip rows because of the type of "
                f"its primary key column {column}. No rows were changed.",
                "First change the column's type to match its field, or update the rows "
                "with RunSQL.",
            )


def require_time_zones_for(rows: Rows, name: str, value: Any) -> None:
    """Raise ``CommandError`` if a backfill needs a time zone that MySQL doesn't have.

    Check both the ``value`` for the field ``name`` and the filters on ``rows``. See
    :func:`require_time_zones`.
    """
    connection = connections[rows.db]
    if connection.vendor != "mysql":
        return
    if hasattr(value, "resolve_expression"):
        rows = rows.values_list(ExpressionWrapper(value, output_field=Field()))
    compiler = rows.query.get_compiler(rows.db, elide_empty=False)
    sql, params = compiler.as_sql()
    if "CONVERT_TZ" in sql.upper() and rows.model._base_manager.using(rows.db).exists():
        sql = get_backend(connection).interpolate(sql, params)
        require_time_zones(connection, sql, f"{rows.model._meta.db_table}.{name}")


def require_time_zones(connection: BaseDatabaseWrapper, sql: str, target: str) -> None:
    """Raise ``CommandError`` if ``sql`` needs a time zone that the server doesn't have.

    MySQL would silently compute NULL for the ``target`` column, and verification can't
    tell that from an intentional NULL.
    """
    zones = get_backend(connection).rows.find_missing_time_zones(sql)
    if zones:
        raise make_error(
            "missing-time-zones",
            f"The expression for {target} wasn't run. It would return NULL because the "
            f"server's time zone tables don't include {' and '.join(zones)}.",
            "Load the time zone tables with mysql_tzinfo_to_sql and rerun the command.",
        )


def find_unverified_row(
    connection: BaseDatabaseWrapper,
    table: str,
    key_columns: Sequence[str],
    condition: str,
) -> str | None:
    """Return the primary key of a row for which an SQL condition is false or NULL.

    The key is returned as a string, such as "17". Return ``None`` if the condition is
    true for every row. Raise ``CommandError`` if rows may be hidden from this session.
    """
    require_visible_rows(connection, table)
    backend = get_backend(connection)
    quoted_columns = [backend.quote(column) for column in key_columns]
    sql = _FIND_UNVERIFIED_ROW.format(
        key_columns=", ".join(quoted_columns),
        table=backend.quote(table),
        condition=condition,
    )
    with backend.rows.reading_all_rows():
        rows = backend.query_rows(sql)
    if not rows:
        return None
    return format_key(tuple(rows[0]))
