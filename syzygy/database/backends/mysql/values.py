"""What a column makes of a value, and how to compare the two exactly.

Django's ``Cast`` can't tell: for several of its fields, the server rejects it.
"""

import re
from zoneinfo import available_timezones

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Field

from syzygy.database.backends.mysql import server

_TEXT = "CONVERT({value} USING utf8mb4)"
_LENGTH = f"CHAR_LENGTH(RTRIM({_TEXT}))"
# The SQL that converts a value as an assignment does, by a pattern of column types.
# For these types, "=" ignores case, spaces at the end, 1 against 1.0, or 0 against -0.
_COMPARED_AS_BYTES = {
    # Even in strict mode, these two drop some spaces at the end.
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
# The last arguments of a CONVERT_TZ() that needs no time zone tables.
_OFFSETS = re.compile(r"'[+-][\d:]+',\s*'[+-][\d:]+'\s*\)")


def get_stored_sql(connection: BaseDatabaseWrapper, value: str, field: Field) -> str:
    """Return the SQL for what a field's column makes of the SQL ``value``."""
    column_type = _get_type(connection, field)
    for pattern, template in _CASTS.items():
        if match := re.fullmatch(pattern, column_type):
            return template.format(*match.groups(), value=value, type=column_type)
    return value


def get_is_stored_sql(
    connection: BaseDatabaseWrapper, column: str, value: str, field: Field
) -> str:
    """Return the condition that a field's column contains exactly a value."""
    expected = get_stored_sql(connection, value, field)
    column_type = _get_type(connection, field)
    if not any(re.fullmatch(pattern, column_type) for pattern in _COMPARED_AS_BYTES):
        return f"{column} <=> {expected}"
    # The column may have another character set.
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
    # If the zones are in a column, any name shows whether the tables are loaded.
    return sorted(available_timezones().intersection(strings)) or ["UTC"]
