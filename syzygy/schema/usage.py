"""Sees who still needs what ``migrate`` is about to take away.

The server knows, as it counts the queries of all its clients: PostgreSQL with the extension
pg_stat_statements, MySQL and MariaDB in their performance_schema.
"""

import re
import time
from collections.abc import Callable
from typing import Any, TypeAlias

from django.core.management import CommandError
from django.db import DatabaseError
from django.db.migrations.state import ProjectState

from syzygy.schema import fetch
from syzygy.schema.columns import Columns
from syzygy.schema.errors import ACCESS_DENIED, UNDEFINED_TABLE, get_code, get_reason
from syzygy.schema.transitional import Parts
from syzygy.schema.waits import get_patience

# Seconds without a query that needs something, after which nobody does, and between two looks.
QUIET, PAUSE = 5, 0.5
# The queries that name a table, and how often they ran. Only MySQL tells when they ran last.
_FIND_QUERIES = {
    "postgresql": """
        SELECT query, sum(calls) FROM pg_stat_statements JOIN pg_database d ON d.oid = dbid
        WHERE datname = current_database() AND query ~* %s GROUP BY query
    """,
    # Those for which it has no room share a row without text.
    "mysql": f"""
        SELECT coalesce(digest_text, 'SELECT ...'), count_star
        FROM performance_schema.events_statements_summary_by_digest
        WHERE last_seen > now() - INTERVAL {QUIET} SECOND
        AND (digest IS NULL OR (schema_name = database() AND digest_text REGEXP %s))
    """,
}
# The server keeps no statistics: pg_stat_statements isn't installed, or isn't loaded.
_NO_STATISTICS = {*UNDEFINED_TABLE, "55000"}
# Not changes of the schema, nor back-ups: COPY, and on MySQL what says SQL_NO_CACHE.
_USES_ROWS = re.compile(r"(?i)\(*(WITH|SELECT(?! SQL_NO_CACHE)|INSERT|UPDATE|DELETE|DECLARE)\b")
# A table, and the other name that a query may give it.
_TABLE = re.compile(r"(?i)\b(?:FROM|JOIN|INTO|UPDATE) (?:\w+\.)?(\w+)(?=(?: AS)?(?: (\w+))?)")
# A column, after the name of its table, if that is there: no function, and no type.
_COLUMN = re.compile(r"(?<!:)\b(?:(\w+)\.)?(\w+)\b(?! ?\()")

Names: TypeAlias = set[tuple[str, str]]  # Tables and columns; for a whole table, "" is the column.


def find_losses(columns: Columns, parts: Parts, after: ProjectState) -> tuple[Names, Names]:
    """Return what goes until the models are as in ``after``, and which columns lose a DEFAULT.

    ``parts`` has the columns that become as strict as declared.
    """
    now = _read_columns(columns.state)
    columns.assume(parts)
    strict, left = _read_columns(columns.state), _read_columns(after)
    tables = {table for table, _ in left}
    gone = {(table, name if table in tables else "") for table, name in now.keys() - left.keys()}
    return gone, {key for key in now.keys() & left.keys() if strict[key] > now[key]}


def _read_columns(state: ProjectState) -> dict[tuple[str, str], bool]:
    """Return the columns, and whether an INSERT has to have them."""
    return {
        (model._meta.db_table, str(field.column)): not (field.null or field.has_db_default())
        for model in state.apps.get_models(include_auto_created=True)
        for field in model._meta.local_concrete_fields
        if model._meta.managed
    }


def find_need(query: str, gone: Names, defaults: Names) -> str:
    """Return the name of what a query needs of this, or ""."""
    text = " ".join(query.split()).replace(" . ", ".")
    text = re.sub(r"/\*.*?\*/ ?| with time zone|[`\"]", "", text)
    if not _USES_ROWS.match(text):
        return ""
    found, computed = _TABLE.findall(text), re.findall(r"(?i) AS (\w+)", text)
    main = found[0][0] if found else ""
    tables = {name: table for table, alias in found for name in (table, alias)} | {"": main}
    names = {(tables.get(t, t), c) for t, c in _COLUMN.findall(text) if t or c not in computed}
    names |= {(table, "") for table in (*tables.values(), *(table for table, _ in names))}
    needed = gone & names
    # PostgreSQL tells only one of the queries that read the same columns. This one is Django's.
    if text == f"SELECT * FROM {main} LIMIT $1":
        needed = {key for key in gone if key[0] == main}
    elif re.match(r"(?i)INSERT [^(]*\([^()]*\)", text):
        needed |= {key for key in defaults - names if key[0] == main}
    return ".".join(min(needed, default=())).strip(".")


def _has_statistics(connection: Any, say: Callable[[str], None]) -> bool:
    """Return whether the server keeps statistics of its queries, and this user may read them."""
    try:
        fetch(connection, _FIND_QUERIES[connection.vendor], "^$")
    except DatabaseError as error:
        if get_code(error) in ACCESS_DENIED:
            say(f"Not waiting for running queries, as they can't be read: {get_reason(error)}")
        elif get_code(error) not in _NO_STATISTICS:
            raise
        return False
    return True


def wait_until_unused(connection: Any, gone: Names, defaults: Names, limit: float) -> None:
    """Wait until nobody needs this any more. Raises ``CommandError`` if that takes too long."""
    patience, tables = get_patience(connection), {re.escape(t) for t, _ in gone | defaults}
    if not (tables and patience):
        return

    def look() -> dict[str, tuple[int, str]]:
        """Return the queries, each with how often it ran, and what it needs."""
        rows = fetch(connection, _FIND_QUERIES[connection.vendor], "|".join(tables))
        return {query: (calls, find_need(query, gone, defaults)) for query, calls in rows}

    if not _has_statistics(connection, patience.say):
        return
    found = look()
    start = seen = time.monotonic()
    while time.monotonic() < seen + min(QUIET, limit):
        if connection.vendor == "mysql" and not any(need for _, need in found.values()):
            break
        time.sleep(PAUSE)
        before, found = found, look()
        if used := [q for q in found if found[q][1] and found[q] != before.get(q)]:
            what = f"{found[used[0]][1]} is still in use: {' '.join(used[0].split())[:200]}"
            if time.monotonic() > start + limit:
                raise CommandError(
                    f"{what}\nNothing was applied. Stop the program that runs this query, and run "
                    'the command again. To apply it all the same, add "--wait 0".'
                )
            if seen == start:
                patience.say(f"{what}\nWaiting until nobody runs this query any more.")
            seen = time.monotonic()
    hidden = [q for q in found if not found[q][1] and re.match("SELECT (?!.* FROM )", q)]
    if gone and hidden:  # The new release may have sent it, so that waiting doesn't help.
        patience.say(
            f"The server tells only a part of this query, which may need what goes: "
            f"{hidden[0][:200]}\n"
            "To see more next time, start the server with a larger max_digest_length and "
            "performance_schema_digests_size."
        )
