"""Find out what a statement would do by testing it on an empty copy of its table.

The copy is a temporary table that only exists in a transaction that gets rolled back.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import NamedTuple

from django.db import DatabaseError, transaction

from syzygy.analysis.sql.locks import Work
from syzygy.analysis.sql.text import parse, unquote
from syzygy.database.backends import errors
from syzygy.database.backends.base import PREBUILT_PREFIX, PROBE_TABLE, Backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.postgresql import privileges
from syzygy.database.backends.statements import Statement

COPY = f"pg_temp.{PROBE_TABLE}"

_FIND_INDEXES_AND_CHECKS = f"""
    SELECT
        CASE WHEN indisunique THEN 'CREATE UNIQUE INDEX' ELSE 'CREATE INDEX' END,
        relname,
        substring(pg_get_indexdef(indexrelid) FROM ' USING (.*)')
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE indrelid = to_regclass(%s) AND indislive AND relname !~ '^{PREBUILT_PREFIX}'
    UNION ALL
    SELECT '', conname, pg_get_expr(conbin, conrelid)
    FROM pg_constraint
    WHERE conrelid = to_regclass(%s) AND contype = 'c'
        AND conname !~ '^{PREBUILT_PREFIX}'
"""
_CHANGES_COLUMNS = (
    r"^ALTER TABLE\b(?!.*\bREFERENCES\b).*\b(ADD|ALTER|DROP|RENAME) COLUMN\b"
)


class IndexOrCheck(NamedTuple):
    """An index or check constraint read from the catalog. ``name`` is unquoted.

    ``create_index`` is "CREATE INDEX", "CREATE UNIQUE INDEX", or "" for a check.
    ``definition`` is the SQL that follows USING, or the check's condition.
    """

    create_index: str
    name: str
    definition: str


def find_indexes_and_checks(backend: Backend, table: str) -> list[IndexOrCheck]:
    """Return a quoted table's indexes and checks.

    Those that Syzygy has built ahead of their migration are left out.
    """
    rows = backend.query_rows(_FIND_INDEXES_AND_CHECKS, table, table)
    return [IndexOrCheck(*row) for row in rows]


@contextmanager
def empty_copy(backend: Backend, table: str, forecast: Forecast) -> Iterator[None]:
    """Create an empty copy of a table and its indexes for the duration of the block.

    ``table`` is unquoted. The copy is named ``COPY``, and has the columns that the
    table will have once the statements in ``forecast`` have run. Raise ``CannotProbe``
    if PostgreSQL refuses to create the copy or to run a statement in the block.
    """
    if not privileges.may_probe(backend):
        reason = "this user needs the TEMPORARY privilege on the database"
        raise errors.CannotProbe(reason)
    connection = backend.connection
    current_name = forecast.get_current_name(table)
    original = backend.quote(current_name)
    try:
        with transaction.atomic(connection.alias):
            _create_copy(backend, original)
            for statement in forecast.get_statements(table):
                replay(backend, statement)
            yield
            transaction.set_rollback(True, connection.alias)
    except DatabaseError as error:
        # Re-raise transient errors, such as a lost connection. CannotProbe would tell
        # the caller that the change can't be tested, and the change would then run on
        # the real table under a long lock.
        if errors.is_interruption(error):
            raise
        raise errors.CannotProbe(errors.get_reason(error)) from error


def _create_copy(backend: Backend, original: str) -> None:
    backend.execute(
        f"CREATE TEMP TABLE {COPY} (LIKE {original} "
        "INCLUDING CONSTRAINTS INCLUDING DEFAULTS INCLUDING GENERATED)"
    )
    # The LIKE clause above has already copied the check constraints. Create the indexes
    # by hand, because INCLUDING INDEXES would give them different names.
    indexes_and_checks = find_indexes_and_checks(backend, original)
    for create_index, name, definition in indexes_and_checks:
        if create_index:
            backend.execute(f'{create_index} "{name}" ON {COPY} USING {definition}')


def drop_from_copy(backend: Backend, name: str) -> None:
    """Drop an index or a check from the copy, if it has one with this unquoted name."""
    backend.execute(f'ALTER TABLE {COPY} DROP CONSTRAINT IF EXISTS "{name}"')
    backend.execute(f'DROP INDEX IF EXISTS pg_temp."{name}"')


def replay_drops(backend: Backend, table: str, forecast: Forecast) -> None:
    """Drop the indexes and checks that planned statements drop from a table's copy.

    Keep any that another planned statement names, since it may add them back.
    """
    planned = chain.from_iterable(forecast.statements.values())
    others = [statement.sql for statement in planned if not statement.drops_by_name]
    for statement in forecast.get_statements(table):
        name = statement.get_placeholder("name")
        if statement.drops_by_name and not any(name in sql for sql in others):
            drop_from_copy(backend, unquote(name))


def replay(backend: Backend, statement: Statement) -> None:
    """Apply a planned statement to the copy of its table made by :func:`empty_copy`.

    Skip the statement unless it changes columns and can run on the copy.
    """
    if _is_replayed(statement):
        backend.execute(_redirect(statement))


def _is_replayed(statement: Statement) -> bool:
    """Return whether a statement changes columns and can run on a copy of its table."""
    return (
        statement.matches(_CHANGES_COLUMNS)
        and not statement.matches(r"\bIDENTITY\b")
        and not _may_have_several_statements(statement)
    )


def is_rewritten_by(backend: Backend, statement: Statement) -> bool:
    """Return whether an ALTER TABLE rewrites its table, by running it on an empty copy.

    Call this inside :func:`empty_copy`.
    """
    find_file = f"SELECT pg_relation_filenode('{COPY}')"
    file_before = backend.query_value(find_file)
    backend.execute(_redirect(statement))
    file_after = backend.query_value(find_file)
    return bool(file_after != file_before)


def measure_work(backend: Backend, statement: Statement) -> Work:
    """Return whether an ALTER TABLE scans its table, rewrites it, or does neither.

    This runs the statement on the copy made by :func:`empty_copy`. Even without a
    rewrite, a type change can make PostgreSQL scan the table to revalidate check
    constraints and rebuild indexes.
    """
    count_scans = f"SELECT pg_stat_get_xact_numscans('{COPY}'::regclass)"
    scans_before = backend.query_value(count_scans)
    if is_rewritten_by(backend, statement):
        return Work.REWRITE
    scans_after = backend.query_value(count_scans)
    if scans_after > scans_before:
        return Work.SCAN
    return Work.NONE


def _redirect(statement: Statement) -> str:
    """Return an ALTER TABLE's SQL, changed to run on the scratch table ``COPY``."""
    # Only one table name is replaced below. If the SQL had several statements, the rest
    # would run on the real table.
    if _may_have_several_statements(statement):
        raise errors.CannotProbe("the SQL may contain several statements")
    [parsed] = parse(statement.sql, "postgresql")
    if not parsed.get_actions():
        raise errors.CannotProbe("the statement's table couldn't be identified")
    return parsed.replace_table(COPY)


def _may_have_several_statements(statement: Statement) -> bool:
    # Whether a backslash escapes a quote depends on standard_conforming_strings, so if
    # there's a backslash, it's impossible to tell whether a semicolon is in a string.
    if ";" in statement.sql and "\\" in statement.sql:
        return True
    return len(parse(statement.sql, "postgresql")) > 1
