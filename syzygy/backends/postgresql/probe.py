"""Tries statements on an empty, temporary copy of a table, in a transaction that is rolled back."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from django.db import DatabaseError, transaction

from syzygy.backends import errors
from syzygy.backends.base import PROBE_TABLE, Backend
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import TABLE_NAME, Statement, Work

COPY = f"pg_temp.{PROBE_TABLE}"

# The indexes and checks of a table: the words that create one, its name, and its
# definition.
_FIND_INDEXES_AND_CHECKS = """
    SELECT CASE WHEN indisunique THEN 'CREATE UNIQUE INDEX' ELSE 'CREATE INDEX' END, relname,
        substring(pg_get_indexdef(indexrelid) FROM ' USING (.*)')
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE indrelid = to_regclass(%s) AND indislive AND relname !~ '^syzygy_'
    UNION ALL
    SELECT '', conname, pg_get_expr(conbin, conrelid) FROM pg_constraint
    WHERE conrelid = to_regclass(%s) AND contype = 'c' AND conname !~ '^syzygy_'
"""
_ALTERED_TABLE = re.compile(
    rf"^\s*ALTER TABLE\s+(?:ONLY\s+)?{TABLE_NAME}", re.IGNORECASE
)
_CHANGES_COLUMNS = (
    r"^ALTER TABLE\b(?!.*\bREFERENCES\b).*\b(ADD|ALTER|DROP|RENAME) COLUMN\b"
)


class CannotProbe(Exception):
    """The role may not create temporary tables, or a statement needs more than the copy has."""


def find_indexes_and_checks(backend: Backend, table: str) -> list[tuple[str, str, str]]:
    """Return those of a quoted table: "CREATE INDEX" or "" for a check, the name and the SQL."""
    return backend.query_rows(_FIND_INDEXES_AND_CHECKS, table, table)


@contextmanager
def empty_copy(backend: Backend, table: str, forecast: Forecast) -> Iterator[None]:
    """Provide ``COPY``: a table and its indexes, with the columns that it is going to have.

    Raises :class:`CannotProbe` if the server refuses that, or a statement in the block.
    """
    alias = backend.connection.alias
    original = backend.quote(forecast.get_current_name(table))
    try:
        with transaction.atomic(alias):
            backend.execute(
                f"CREATE TEMP TABLE {COPY} (LIKE {original} "
                "INCLUDING CONSTRAINTS INCLUDING DEFAULTS INCLUDING GENERATED)"
            )
            for create_index, name, definition in find_indexes_and_checks(
                backend, original
            ):
                if create_index:
                    backend.execute(
                        f'{create_index} "{name}" ON {COPY} USING {definition}'
                    )
            _replay(backend, forecast.statements.get(table, []))
            yield
            transaction.set_rollback(True, alias)
    except DatabaseError as error:
        if not backend.connection.needs_rollback and not backend.connection.is_usable():
            raise
        raise CannotProbe(errors.get_reason(error)) from error


def _replay(backend: Backend, planned: list[Statement]) -> None:
    for statement in planned:
        is_replayed = statement.matches(_CHANGES_COLUMNS) and not statement.matches(
            r"\bIDENTITY\b"
        )
        if is_replayed and ";" not in statement.sql:
            backend.execute(_redirect(statement))


def is_rewritten_by(backend: Backend, statement: Statement) -> bool:
    """Run an ALTER TABLE on the copy, and return whether PostgreSQL has rewritten the table."""
    find_file = f"SELECT pg_relation_filenode('{COPY}')"
    before = backend.query_value(find_file)
    backend.execute(_redirect(statement))
    return bool(backend.query_value(find_file) != before)


def measure_work(backend: Backend, statement: Statement) -> Work:
    """Run an ALTER TABLE on the copy, and return how much of the table PostgreSQL goes through.

    Without a rewrite, a new type may still have it validate checks, and build indexes
    again.
    """
    count_scans = f"SELECT pg_stat_get_xact_numscans('{COPY}'::regclass)"
    before = backend.query_value(count_scans)
    if is_rewritten_by(backend, statement):
        return Work.REWRITE
    return Work.SCAN if backend.query_value(count_scans) > before else Work.NONE


def _redirect(statement: Statement) -> str:
    # Even one that seems to be in a string. What follows it would run on the real
    # table.
    if ";" in statement.sql:
        raise CannotProbe("the SQL may have several statements")
    sql, count = _ALTERED_TABLE.subn(f"ALTER TABLE {COPY}", statement.sql)
    if not count or not sql.startswith(f"ALTER TABLE {COPY} "):
        raise CannotProbe("the table of the statement isn't recognized")
    return sql
