"""Sees who still needs what ``migrate`` is about to take away.

The server knows, as it counts the queries of all its clients: PostgreSQL with the extension
pg_stat_statements, MySQL and MariaDB in their performance_schema.
"""

import re
import time
from functools import partial
from typing import TypeAlias

from django.core.management import CommandError
from django.db import DatabaseError
from django.db.migrations.state import ProjectState

from syzygy.backends.base import Backend
from syzygy.backends.errors import ACCESS_DENIED, get_code, get_reason
from syzygy.output import say
from syzygy.planning.steps import Database, Step, StepKind, Steps
from syzygy.transitional.parts import Parts
from syzygy.transitional.schema import TransitionalSchema

# Seconds without a query that needs a column, after which it counts as unused.
QUIET = 5
# Seconds between two readings of the statistics.
PAUSE = 0.5
# Not changes of the schema, nor back-ups: COPY, and on MySQL what says SQL_NO_CACHE.
_USES_ROWS = re.compile(r"(?i)\(*(WITH|SELECT(?! SQL_NO_CACHE)|INSERT|UPDATE|DELETE|DECLARE)\b")
# A table, and the other name that a query may give it.
_TABLE = re.compile(r"(?i)\b(?:FROM|JOIN|INTO|UPDATE) (?:\w+\.)?(\w+)(?=(?: AS)?(?: (\w+))?)")
# A column, after the name of its table, if that is there: no function, and no type.
_COLUMN = re.compile(r"(?<!:)\b(?:(\w+)\.)?(\w+)\b(?! ?\()")

Names: TypeAlias = set[tuple[str, str]]  # Tables and columns; for a whole table, "" is the column.


def find_losses(
    schema: TransitionalSchema, parts: Parts, after: ProjectState
) -> tuple[Names, Names]:
    """Return what is dropped until the models are as in ``after``, and what loses a DEFAULT.

    ``parts`` has the columns that become as strict as declared. It changes ``schema``.
    """
    now = _read_columns(schema.state)
    schema.assume(parts)
    strict, left = _read_columns(schema.state), _read_columns(after)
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


def wait_until_unused(database: Database, gone: Names, defaults: Names, limit: float) -> Steps:
    """Yield the step that waits for up to ``limit`` seconds until no client needs these."""
    if (gone or defaults) and _has_statistics(database.backend):
        names = ", ".join(sorted(".".join(filter(None, key)) for key in gone | defaults))
        run = partial(_wait, database.backend, gone, defaults, limit)
        yield Step(StepKind.CHECK, f"Wait until no client relies on {names}", run)


def _has_statistics(backend: Backend) -> bool:
    """Return whether the server keeps statistics of its queries, and this user may read them."""
    try:
        return backend.read_query_statistics("^$", QUIET) is not None
    except DatabaseError as error:
        if get_code(error) not in ACCESS_DENIED:
            raise
        say(f"Not waiting for running queries, as they can't be read: {get_reason(error)}")
        return False


def _wait(backend: Backend, gone: Names, defaults: Names, limit: float) -> None:
    """Raise ``CommandError`` if a client still needs a column after ``limit`` seconds."""
    pattern = "|".join({re.escape(table) for table, _ in gone | defaults})

    def look() -> dict[str, tuple[int, str]]:
        """Return the queries, each with how often it ran, and what it needs."""
        queries = backend.read_query_statistics(pattern, QUIET) or {}
        return {
            query: (calls, find_need(query, gone, defaults)) for query, calls in queries.items()
        }

    found = look()
    start = seen = time.monotonic()
    while time.monotonic() < seen + min(QUIET, limit):
        if backend.has_recent_query_statistics and not any(need for _, need in found.values()):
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
                say(f"{what}\nWaiting until nobody runs this query any more.")
            seen = time.monotonic()
    hidden = [q for q in found if not found[q][1] and re.match("SELECT (?!.* FROM )", q)]
    if gone and hidden:  # The new release may have sent it, so that waiting doesn't help.
        say(
            f"The server tells only a part of this query, which may need what goes: "
            f"{hidden[0][:200]}\n"
            "To see more next time, start the server with a larger max_digest_length and "
            "performance_schema_digests_size."
        )
