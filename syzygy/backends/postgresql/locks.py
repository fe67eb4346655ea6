"""Which lock a statement takes on PostgreSQL, and whether it scans or rewrites its table.

The facts are from "Explicit Locking" and from the page on ALTER TABLE in PostgreSQL's
manual.
"""

import re
from dataclasses import replace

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

# The first pattern that a statement matches decides. One that matches none locks no
# table.
_STATEMENTS = [
    (r"^CREATE (UNIQUE )?INDEX CONCURRENTLY\b", SHARE_UPDATE_EXCLUSIVE, Work.SCAN),
    (r"^REINDEX\b.*\bCONCURRENTLY\b", SHARE_UPDATE_EXCLUSIVE, Work.SCAN),
    (r"^(CREATE (UNIQUE )?INDEX|REINDEX)\b", SHARE, Work.SCAN),
    (
        r"^(DROP INDEX CONCURRENTLY|ALTER INDEX|ANALYZE|COMMENT)\b",
        SHARE_UPDATE_EXCLUSIVE,
        Work.NONE,
    ),
    (
        r"^(CREATE (\w+ )?TRIGGER|ALTER TABLE .* TRIGGER)\b",
        SHARE_ROW_EXCLUSIVE,
        Work.NONE,
    ),
    (r"^(CLUSTER|VACUUM FULL)\b", ACCESS_EXCLUSIVE, Work.REWRITE),
    (r"^(UPDATE|DELETE)\b", ROW_LOCKS, Work.SCAN),
    (r"^INSERT\b", ROW_LOCKS, Work.NONE),
    (
        r"^ALTER TABLE [^,]* VALIDATE CONSTRAINT [^,]*$",
        SHARE_UPDATE_EXCLUSIVE,
        Work.SCAN,
    ),
    (r"^ALTER TABLE [^,]* FOREIGN KEY\b.*\bNOT VALID$", SHARE_ROW_EXCLUSIVE, Work.NONE),
    (r"^ALTER TABLE [^,]* FOREIGN KEY\b", SHARE_ROW_EXCLUSIVE, Work.SCAN),
    (r"^ALTER TABLE .*\bSET NOT NULL\b", ACCESS_EXCLUSIVE, Work.SCAN),
    (
        r"^ALTER TABLE .*\b(NOT VALID$|USING INDEX (?!TABLESPACE))",
        ACCESS_EXCLUSIVE,
        Work.NONE,
    ),
    (
        r"^ALTER TABLE .*\bSET (TABLESPACE|LOGGED|UNLOGGED)\b",
        ACCESS_EXCLUSIVE,
        Work.REWRITE,
    ),
    (r"^ALTER TABLE .*\b(UNIQUE|CHECK|EXCLUDE|KEY)\b", ACCESS_EXCLUSIVE, Work.SCAN),
    (r"^ALTER TABLE .*\bDEFAULT\b.*\bREFERENCES\b", ACCESS_EXCLUSIVE, Work.SCAN),
    (r"^(ALTER TABLE|CREATE TABLE|DROP|LOCK|TRUNCATE)\b", ACCESS_EXCLUSIVE, Work.NONE),
]
# Only the server can tell whether these rewrite the table: a new type, and a new column
# whose value may differ from row to row.
_MAY_REWRITE = (
    r"^ALTER TABLE .*\bALTER (COLUMN )?\S+ (SET DATA )?TYPE\b"
    r"|^ALTER TABLE .*\bADD\b(?! CONSTRAINT).*\b(DEFAULT [^,]*\w\(|STORED\b|\w*SERIAL\b)"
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
# A table, or the table of an index, by a name that may have a schema, and capitals
# without quotes.
_RESOLVE_TABLE = """
    SELECT CASE WHEN pg_table_is_visible(c.oid) THEN '' ELSE nspname || '"."' END || relname
    FROM to_regclass(%s) AS target LEFT JOIN pg_index ON indexrelid = target
    JOIN pg_class c ON c.oid = coalesce(indrelid, target)
    JOIN pg_namespace n ON n.oid = relnamespace
"""
_FIND_PARTITIONED_INDEX = """
    SELECT 1 FROM pg_class c JOIN pg_index ON indrelid = c.oid
    JOIN pg_attribute ON attrelid = c.oid AND attnum = ANY(indkey)
    WHERE c.oid = to_regclass(%s) AND relkind = 'p' AND attname = %s
"""


def analyze(backend: Backend, statement: Statement, forecast: Forecast) -> list[Access]:
    """Return what a statement does to its table, and to those that its foreign keys refer to."""
    accesses = []
    if not (statement.parts or statement.is_prepared):  # It is a project's own SQL.
        statement = _resolve_table(backend, statement)
        if statement.matches(_RUNS_QUERY):
            accesses.append(UNKNOWN_WORK)
    for pattern, lock, work in _STATEMENTS:
        if statement.matches(pattern):
            accesses.append(Access(statement.table, lock, work))
            break
    if statement.is_prepared:
        accesses = [Access(access.table, access.lock) for access in accesses]
    elif statement.matches(_MAY_REWRITE) and (
        rewrite := _probe(backend, statement, forecast)
    ):
        accesses = [rewrite]
    for table in _REFERENCED_TABLE.findall(statement.sql):
        accesses.append(Access(unquote(table), SHARE_ROW_EXCLUSIVE))
    return accesses


def _resolve_table(backend: Backend, statement: Statement) -> Statement:
    """Return a statement whose table has the name that ``db_table`` would have."""
    if not statement.target or "`" in statement.target:
        return statement
    table = backend.query_value(_RESOLVE_TABLE, statement.target)
    return replace(statement, parts={"table": table}) if table else statement


def _probe(backend: Backend, statement: Statement, forecast: Forecast) -> Access | None:
    """Return the access of a statement if it scans or rewrites its table, or if it may."""
    table = statement.table
    if forecast.creates(table):  # It has no rows, and no client knows it.
        return None
    try:
        with probe.empty_copy(backend, table, forecast):
            work = probe.measure_work(backend, statement)
    except probe.CannotProbe as error:
        assumption = f"the statement can't be tried on a temporary table: {error}"
        return Access(table, ACCESS_EXCLUSIVE, Work.REWRITE, assumption)
    if not work and _rebuilds_partitioned_index(backend, statement, forecast):
        work = Work.SCAN
    return Access(table, ACCESS_EXCLUSIVE, work) if work else None


def _rebuilds_partitioned_index(
    backend: Backend, statement: Statement, forecast: Forecast
) -> bool:
    """Return whether a column with a partitioned index gets a new type, even a longer varchar."""
    table = backend.quote(forecast.get_current_name(statement.table))
    columns = _RETYPED_COLUMN.findall(statement.sql)
    return any(
        backend.query_rows(_FIND_PARTITIONED_INDEX, table, unquote(c)) for c in columns
    )
