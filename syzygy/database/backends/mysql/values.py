"""Build SQL that converts a value as a column would store it, and compares it exactly.

Django's ``Cast`` can't be used for this, because the server rejects the SQL it
generates for several field types.
"""

import re
from zoneinfo import available_timezones

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Field

from syzygy.database.backends.mysql import server

_TEXT = "CONVERT({value} USING utf8mb4)"
_LENGTH = f"CHAR_LENGTH(RTRIM({_TEXT}))"
# Maps a column type pattern to SQL that converts a value as the column would store it.
# Values of these types are compared as bytes, because "=" ignores case and trailing
# spaces. It also treats 1 as equal to 1.0, and 0 as equal to -0.
_COMPARED_AS_BYTES = {
    # char and varchar columns drop some trailing spaces, even in strict mode.
    r"char.*": f"RTRIM({_TEXT})",
    r"varchar\((\d+)\).*": f"LEFT({_TEXT}, GREATEST({{0}}, {_LENGTH}))",
    r"\w*text.*|enum.*": _TEXT,
    r"(var)?binary.*|\w*blob": "CAST({value} AS BINARY)",
    r"json": "CAST({value} AS json)",
    r"double precision": "({value} * 1e0)",
}
_CASTS = {
    **_COMPARED_AS_BYTES,
    r"(tiny|small|medium|big)?int.* unsigned": "CAST({value} AS unsigned)",
    r"(tiny|small|medium|big)?int.*|bool": "CAST({value} AS signed)",
    r"(decimal|date|datetime|time|uuid)(\(.*\))?": "CAST({value} AS {type})",
}
# Matches the end of a CONVERT_TZ() call that uses numeric offsets, and so doesn't need
# the time zone tables.
_OFFSETS = re.compile(r"'[+-][\d:]+',\s*'[+-][\d:]+'\s*\)")


def get_stored_sql(connection: BaseDatabaseWrapper, value: str, field: Field) -> str:
    """Return SQL that converts ``value`` the way a field's column stores it."""
    column_type = _get_type(connection, field)
    for pattern, template in _CASTS.items():
        if match := re.fullmatch(pattern, column_type):
            return template.format(*match.groups(), value=value, type=column_type)
    return value


def get_is_stored_sql(
    connection: BaseDatabaseWrapper, column: str, value: str, field: Field
) -> str:
    """Return SQL that tests whether a field's column holds exactly ``value``."""
    expected = get_stored_sql(connection, value, field)
    column_type = _get_type(connection, field)
    if not any(re.fullmatch(pattern, column_type) for pattern in _COMPARED_AS_BYTES):
        return f"{column} <=> {expected}"
    # Apply the same conversion to the column as to the value, since the column may use
    # a different character set.
    actual = get_stored_sql(connection, column, field)
    return f"CAST({actual} AS BINARY) <=> CAST({expected} AS BINARY)"


def _get_type(connection: BaseDatabaseWrapper, field: Field) -> str:
    """Return the type of a field's column, with its aliases resolved."""
    column_type = str(field.db_type(connection)).lower()
    if column_type == "json" and server.is_mariadb(connection):
        return "longtext"
    return column_type.replace("numeric", "decimal")


def find_time_zones(sql: str) -> list[str]:
    """Return the time zones that SQL may look up in the server's time zone tables."""
    calls = re.findall(r"\bCONVERT_TZ\s*\(", sql, re.IGNORECASE)
    if len(calls) <= len(_OFFSETS.findall(sql)):
        return []
    strings = re.findall(r"'([\w/+-]+)'", sql)
    # If the zone names come from a column, check UTC instead. Any name will show
    # whether the tables are loaded.
    return sorted(available_timezones().intersection(strings)) or ["UTC"]
