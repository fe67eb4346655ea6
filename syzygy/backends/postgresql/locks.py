"""Which lock a statement takes on PostgreSQL, and whether it scans or rewrites a table.

The facts are from "Explicit Locking" and "ALTER TABLE" in PostgreSQL's manual.
"""

import re
from dataclasses import replace
from typing import NamedTuple

from syzygy.backends.base import ROW_LOCKS, UNKNOWN_WORK, Backend
from syzygy.backends.forecast import Forecast
from syzygy.backends.postgresql import probe
from syzygy.backends.statements import (
    TABLE_NAME,
    Access,
    Blocks,
    Lock,
    Statement,
    Work,
    unquote,
)

ACCESS_EXCLUSIVE = Lock(Blocks.READS_AND_WRITES, "ACCESS EXCLUSIVE")
SHARE_ROW_EXCLUSIVE = Lock(Blocks.WRITES, "SHARE ROW EXCLUSIVE")
SHARE = Lock(Blocks.WRITES, "SHARE")
SHARE_UPDATE_EXCLUSIVE = Lock(Blocks.NOTHING, "SHARE UPDATE EXCLUSIVE")


class _Rule(NamedTuple):
    """The lock and the work of the statements that match a regular expression."""

    pattern: str
    lock: Lock
    work: Work


# The first rule that matches decides. A statement that matches no rule locks no table.
_RULES = [
    _Rule(r"^CREATE (UNIQUE )?INDEX CONCURRENTLY\b", SHARE_UPDATE_EXCLUSIVE, Work.SCAN),
    _Rule(r"^REINDEX\b.*\bCONCURRENTLY\b", SHARE_UPDATE_EXCLUSIVE, Work.SCAN),
    _Rule(r"^(CREATE (UNIQUE )?INDEX|REINDEX)\b", SHARE, Work.SCAN),
    _Rule(
        r"^(DROP INDEX CONCURRENTLY|ALTER INDEX|ANALYZE|COMMENT)\b",
        SHARE_UPDATE_EXCLUSIVE,
        Work.NONE,
    ),
    _Rule(
        r"^(CREATE (\w+ )?TRIGGER|ALTER TABLE .* TRIGGER)\b",
        SHARE_ROW_EXCLUSIVE,
        Work.NONE,
    ),
    _Rule(r"^(CLUSTER|VACUUM FULL)\b", ACCESS_EXCLUSIVE, Work.REWRITE),
    _Rule(r"^(UPDATE|DELETE)\b", ROW_LOCKS, Work.SCAN),
    _Rule(r"^INSERT\b", ROW_LOCKS, Work.NONE),
    _Rule(
        r"^ALTER TABLE [^,]* VALIDATE CONSTRAINT [^,]*$",
        SHARE_UPDATE_EXCLUSIVE,
        Work.SCAN,
    ),
    _Rule(
        r"^ALTER TABLE [^,]* FOREIGN KEY\b.*\bNOT VALID$",
        SHARE_ROW_EXCLUSIVE,
        Work.NONE,
    ),
    _Rule(r"^ALTER TABLE [^,]* FOREIGN KEY\b", SHARE_ROW_EXCLUSIVE, Work.SCAN),
    _Rule(r"^ALTER TABLE .*\bSET NOT NULL\b", ACCESS_EXCLUSIVE, Work.SCAN),
    _Rule(
        r"^ALTER TABLE .*\b(NOT VALID$|USING INDEX (?!TABLESPACE))",
        ACCESS_EXCLUSIVE,
        Work.NONE,
    ),
    _Rule(
        r"^ALTER TABLE .*\bSET (TABLESPACE|LOGGED|UNLOGGED)\b",
        ACCESS_EXCLUSIVE,
        Work.REWRITE,
    ),
    _Rule(
        r"^ALTER TABLE .*\b(UNIQUE|CHECK|EXCLUDE|KEY)\b", ACCESS_EXCLUSIVE, Work.SCAN
    ),
    _Rule(r"^ALTER TABLE .*\bDEFAULT\b.*\bREFERENCES\b", ACCESS_EXCLUSIVE, Work.SCAN),
    _Rule(
        r"^(ALTER TABLE|CREATE TABLE|DROP|LOCK|TRUNCATE)\b", ACCESS_EXCLUSIVE, Work.NONE
    ),
]
# Only the server can tell whether these rewrite the table: a new type, and a new column
# whose value may differ from row to row.
_MAY_REWRITE = (
    r"^ALTER TABLE .*\bALTER (COLUMN )?\S+ (SET DATA )?TYPE\b"
    r"|^ALTER TABLE .*\bADD\b(?! CONSTRAINT)"
    r".*\b(DEFAULT [^,]*\w\(|STORED\b|\w*SERIAL\b)"
    r"|^ALTER TABLE .*\bADD COLUMN\b.*\bIDENTITY\b"
)
_REFERENCED_TABLE = re.compile(rf"\bREFERENCES\s+({TABLE_NAME})", re.IGNORECASE)
_RETYPED_COLUMN = re.compile(
    r"""ALTER\s+(?:COLUMN\s+)?("[^"]+"|\w+)\s+(?:SET DATA )?TYPE\b""", re.IGNORECASE
)
_RUNS_QUERY = (
    r"^(SELECT|WITH|CALL|MERGE|REFRESH)\b"
    r"|^(INSERT|CREATE (\w+ )?TABLE|CREATE MATERIALIZED VIEW)\b.*\bSELECT\b"
)
# Finds a table, or the table of an index. The given name may have a schema, and capital
# letters without quotes.
_RESOLVE_TABLE = """
    SELECT CASE WHEN pg_table_is_visible(c.oid) THEN '' ELSE nspname || '"."' END
        || relname
    FROM to_regclass(%s) AS target
    LEFT JOIN pg_index ON indexrelid = target
    JOIN pg_class c ON c.oid = coalesce(indrelid, target)
    JOIN pg_namespace n ON n.oid = relnamespace
"""
_FIND_PARTITIONED_INDEX = """
    SELECT 1 FROM pg_class c JOIN pg_index ON indrelid = c.oid
    JOIN pg_attribute ON attrelid = c.oid AND attnum = ANY(indkey)
    WHERE c.oid = to_regclass(%s) AND relkind = 'p' AND attname = %s
"""


def analyze(backend: Backend, statement: Statement, forecast: Forecast) -> list[Access]:
    """Return what a statement does to its table, and to the tables that it references.

    ``forecast`` has the statements that are planned before this statement.
    """
    accesses = []
    is_projects_own_sql = not (statement.parts or statement.is_prepared)
    if is_projects_own_sql:
        statement = _resolve_table(backend, statement)
        if statement.matches(_RUNS_QUERY):
            accesses.append(UNKNOWN_WORK)
    rule = _find_rule(statement)
    if rule is not None:
        accesses.append(Access(statement.table, rule.lock, rule.work))
    if statement.is_prepared:
        # Earlier steps have done the work, so only the lock remains.
        accesses = [Access(access.table, access.lock) for access in accesses]
    elif statement.matches(_MAY_REWRITE):
        probed_access = _probe(backend, statement, forecast)
        if probed_access is not None:
            accesses = [probed_access]
    for table in _REFERENCED_TABLE.findall(statement.sql):
        accesses.append(Access(unquote(table), SHARE_ROW_EXCLUSIVE))
    return accesses


def _find_rule(statement: Statement) -> _Rule | None:
    for rule in _RULES:
        if statement.matches(rule.pattern):
            return rule
    return None


def _resolve_table(backend: Backend, statement: Statement) -> Statement:
    """Return a statement whose table has the name that ``db_table`` would have."""
    target = statement.target
    if not target or "`" in target:
        return statement
    table = backend.query_value(_RESOLVE_TABLE, target)
    if not table:
        return statement
    return replace(statement, parts={"table": table})


def _probe(backend: Backend, statement: Statement, forecast: Forecast) -> Access | None:
    """Return the access of a statement that may scan or rewrite its table, or ``None``.

    The statement is tried on an empty copy of the table.
    """
    table = statement.table
    if forecast.creates(table):
        # The table has no rows, and no client knows it.
        return None
    try:
        with probe.empty_copy(backend, table, forecast):
            work = probe.measure_work(backend, statement)
    except probe.CannotProbe as error:
        assumption = f"the statement can't be tried on a temporary table: {error}"
        return Access(table, ACCESS_EXCLUSIVE, Work.REWRITE, assumption)
    if work is not Work.NONE:
        return Access(table, ACCESS_EXCLUSIVE, work)
    if _rebuilds_partitioned_index(backend, statement, forecast):
        return Access(table, ACCESS_EXCLUSIVE, Work.SCAN)
    return None


def _rebuilds_partitioned_index(
    backend: Backend, statement: Statement, forecast: Forecast
) -> bool:
    """Return whether a column with a partitioned index gets a new type.

    PostgreSQL rebuilds such an index even if the new type is only a longer varchar.
    """
    current_name = forecast.get_current_name(statement.table)
    table = backend.quote(current_name)
    for column in _RETYPED_COLUMN.findall(statement.sql):
        if backend.query_rows(_FIND_PARTITIONED_INDEX, table, unquote(column)):
            return True
    return False
