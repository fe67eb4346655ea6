"""Work out which locks a statement takes and whether it scans or rewrites a table.

``analysis/sql/locks.py`` does this from the SQL alone. This module refines its answers
by querying the catalog and testing statements on an empty copy of the table.
"""

from dataclasses import replace

from syzygy.analysis.sql.locks import (
    ACCESS_EXCLUSIVE,
    NO_LOCK,
    SHARE_ROW_EXCLUSIVE,
    Work,
    get_locking,
)
from syzygy.analysis.sql.text import (
    NAME,
    QUALIFIED_NAME,
    SQL,
    find_captures,
    find_table,
    parse,
    unquote,
)
from syzygy.database.backends import errors
from syzygy.database.backends.base import UNKNOWN_WORK, Backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.postgresql import probe, probe_fallback
from syzygy.database.backends.postgresql.foreign_keys import (
    find_targets_of_dropped_keys,
)
from syzygy.database.backends.postgresql.predictions import (
    EXCLUSION,
    IDENTITY_COLUMN,
    STORED_COLUMN,
    VOLATILE_DEFAULT,
    explain_reevaluation,
)
from syzygy.database.backends.statements import Access, LongLockCause, Statement

_REFERENCED_TABLE = rf"\bREFERENCES ({QUALIFIED_NAME})"
_RETYPED_COLUMN = rf"\bALTER (?:COLUMN )?({NAME}) (?:SET DATA )?TYPE\b"
_DROPPED_INDEX = rf"^DROP INDEX (?:IF EXISTS )?({QUALIFIED_NAME})"
# Resolve the name of a table or index, as written in SQL, to the table's name. The
# input may be schema-qualified or contain unquoted capital letters.
_RESOLVE_TABLE = """
    SELECT CASE WHEN pg_table_is_visible(c.oid) THEN '' ELSE nspname || '"."' END
        || relname
    FROM to_regclass(%s) AS target
    LEFT JOIN pg_index ON indexrelid = target
    JOIN pg_class c ON c.oid = coalesce(indrelid, target)
    JOIN pg_namespace n ON n.oid = relnamespace
"""
_MAY_LOCK = """
    SELECT relkind IN ('r', 'p') AND has_table_privilege(oid, 'UPDATE')
    FROM pg_class WHERE oid = to_regclass(%s)
"""
_FIND_PARTITIONED_INDEX = """
    SELECT 1 FROM pg_class c JOIN pg_index ON indrelid = c.oid
    JOIN pg_attribute ON attrelid = c.oid AND attnum = ANY(indkey)
    WHERE c.oid = to_regclass(%s) AND relkind = 'p' AND attname = %s
"""
# Find a column's check constraints, partial indexes, and indexes on expressions.
_FIND_CONDITIONAL = """
    SELECT DISTINCT coalesce(conname, relname) FROM pg_attribute
    JOIN pg_depend ON (refobjid, refobjsubid) = (attrelid, attnum)
    LEFT JOIN pg_constraint con ON con.oid = objid
    LEFT JOIN pg_index ON indexrelid = objid
    LEFT JOIN pg_class c ON c.oid = indexrelid
    WHERE attrelid = to_regclass(%s) AND attname = %s
    AND (contype = 'c' AND convalidated OR coalesce(indpred, indexprs) IS NOT NULL)
    ORDER BY 1
"""

# Maps each SQL pattern to the reason why a matching statement holds its lock for a long
# time. The first match wins.
_LOCK_CAUSES = {
    r"\bADD\b.*\bEXCLUDE\b": EXCLUSION,
    r"\bADD\b.*\bGENERATED\b.*\bSTORED\b": STORED_COLUMN,
    r"\bADD COLUMN\b.*\bAS IDENTITY\b": IDENTITY_COLUMN,
    r"\bADD COLUMN\b.*\bDEFAULT .*\w\(": VOLATILE_DEFAULT,
}
# Like _LOCK_CAUSES, but only for handwritten SQL, which Syzygy never rewrites to run
# online.
_LOCK_CAUSES_IN_OWN_SQL = {
    r"^CREATE (UNIQUE )?INDEX (?!CONCURRENTLY)": LongLockCause(
        "its SQL builds an index without CONCURRENTLY",
        "Use CREATE INDEX CONCURRENTLY in its own migration with atomic = False.",
    ),
    r"\bADD (CONSTRAINT \S+ )?(CHECK|FOREIGN KEY)\b(?!.*NOT VALID)": LongLockCause(
        "its SQL adds a constraint without NOT VALID",
        "Add NOT VALID, then run VALIDATE CONSTRAINT in a separate migration.",
    ),
    r"\bALTER .*\b(TYPE|SET NOT NULL)\b|\bADD\b.*\bUNIQUE\b": LongLockCause(
        "its SQL changes a column or constraint and is run exactly as written",
        "Use AlterField or AddConstraint in a migration without RunSQL, so that "
        "migrate can make the change online.",
    ),
}


def explain_long_lock(statement: Statement) -> LongLockCause | None:
    """Return why a statement has to hold its lock for a long time, if known.

    This only covers causes in the statement itself, not in the rest of its migration.
    Return ``None`` if there's no known cause.
    """
    lock_causes = _LOCK_CAUSES
    if not (statement.placeholders or statement.needs_no_scan):
        lock_causes = _LOCK_CAUSES | _LOCK_CAUSES_IN_OWN_SQL
    for pattern, lock_cause in lock_causes.items():
        if statement.matches(pattern):
            return lock_cause
    return None


def analyze(backend: Backend, statement: Statement, forecast: Forecast) -> list[Access]:
    """Return which locks a statement takes, and whether it scans or rewrites a table.

    This covers the statement's own table and any tables that it references.
    ``forecast`` holds the statements that are planned to run before this one.
    """
    if statement.needs_no_scan and not statement.table:
        return []  # This is Syzygy's own SQL, and it affects functions but no tables.
    accesses = []
    locking = statement.locking
    is_projects_own_sql = not (statement.placeholders or statement.needs_no_scan)
    if is_projects_own_sql:
        statement = _resolve_table(backend, statement, forecast)
        if locking.runs_query:
            accesses.append(UNKNOWN_WORK)
    if locking.lock != NO_LOCK:
        # If an earlier step already scanned the rows, the statement just takes a lock.
        work = Work.NONE if statement.needs_no_scan else locking.work
        accesses.append(Access(statement.table, locking.lock, work))
    if locking.may_rewrite and not statement.needs_no_scan:
        probed_access = _probe(backend, statement, forecast)
        if probed_access is not None:
            accesses = [probed_access]
    for table in find_captures(statement.sql, _REFERENCED_TABLE, "postgresql"):
        accesses.append(Access(unquote(table), SHARE_ROW_EXCLUSIVE))
    for table in find_targets_of_dropped_keys(backend, statement.sql, forecast):
        accesses.append(Access(table, ACCESS_EXCLUSIVE))
    return accesses


def get_early_lock_sql(backend: Backend, sql: str) -> list[str]:
    """Return LOCK TABLE statements to take a DDL statement's locks ahead of time.

    For a script, only the first DDL statement is considered. See
    :meth:`Locks.get_early_lock_sql`.
    """
    for statement in parse(sql, "postgresql"):
        if not statement.search(r"^((ALTER|DROP) TABLE|CREATE (UNIQUE )?INDEX)\b"):
            continue
        referenced = find_captures(statement.sql, _REFERENCED_TABLE, "postgresql")
        locks = dict.fromkeys(referenced, SHARE_ROW_EXCLUSIVE)
        for target in find_targets_of_dropped_keys(backend, statement.sql):
            locks[backend.quote(target)] = ACCESS_EXCLUSIVE
        locks[statement.table] = get_locking(statement.sql, "postgresql").lock
        return [
            f"LOCK TABLE {table} IN {lock.name} MODE"
            for table, lock in locks.items()
            if backend.query_value(_MAY_LOCK, table)
        ]
    return []


def find_named_tables(backend: Backend, script: SQL) -> set[str]:
    """Return the tables that a ``RunSQL`` script may lock.

    These are the tables that :func:`analyze` may report for the script's statements.
    """
    # Long scripts tend to repeat the same few tables, so look at each name only once.
    targets = {statement.table for statement in parse(script, "postgresql")}
    referenced = find_captures(script, _REFERENCED_TABLE, "postgresql")
    tables = {unquote(table) for table in referenced}
    tables.update(find_targets_of_dropped_keys(backend, script))
    tables.update(unquote(_look_up(backend, target) or target) for target in targets)
    return tables - {""}


def find_tables_of_dropped_indexes(backend: Backend, sql: str) -> set[str]:
    """Return the tables that DROP INDEX locks, since the SQL doesn't name them."""
    tables = set()
    for index in find_captures(sql, _DROPPED_INDEX, "postgresql"):
        tables.update(backend.query_values(_RESOLVE_TABLE, index))
    return tables


def _resolve_table(
    backend: Backend, statement: Statement, forecast: Forecast
) -> Statement:
    """Return the statement with its table name normalized to match ``db_table``."""
    target = find_table(statement.sql, "postgresql")
    if target not in forecast.resolved_tables:
        forecast.resolved_tables[target] = _look_up(backend, target)
    table = forecast.resolved_tables[target]
    if not table:
        return statement
    return replace(statement, placeholders={"table": table})


def _look_up(backend: Backend, target: str) -> str:
    """Return the table that a name in SQL refers to, or "" if there's none."""
    if not target or "`" in target:
        return ""
    return backend.query_value(_RESOLVE_TABLE, target) or ""


def _probe(backend: Backend, statement: Statement, forecast: Forecast) -> Access | None:
    """Return an ``Access`` for a statement if it scans or rewrites its table.

    Return ``None`` if it does neither. Where possible, find out by testing the
    statement on an empty copy of the table.
    """
    table = statement.table
    if forecast.creates(table):
        # The table is new, so it's empty and no client is using it yet.
        return None
    try:
        with probe.empty_copy(backend, table, forecast):
            probe.replay_drops(backend, table, forecast)
            work = probe.measure_work(backend, statement)
    except errors.CannotProbe as error:
        if probe_fallback.keeps_rows(backend, statement, forecast):
            return None
        assumption = f"the statement can't be tested on an empty copy: {error}"
        return Access(table, ACCESS_EXCLUSIVE, Work.REWRITE, assumption)
    if work is Work.SCAN:
        lock_cause = _explain_scan(backend, statement, forecast)
        return Access(table, ACCESS_EXCLUSIVE, work, lock_cause=lock_cause)
    if work is not Work.NONE:
        return Access(table, ACCESS_EXCLUSIVE, work)
    if _rebuilds_partitioned_index(backend, statement, forecast):
        return Access(table, ACCESS_EXCLUSIVE, Work.SCAN)
    return None


def _explain_scan(
    backend: Backend, statement: Statement, forecast: Forecast
) -> LongLockCause | None:
    """Explain why a type change that doesn't rewrite the table still reads its rows.

    Return ``None`` unless a check constraint or an index is known to be the reason.
    """
    table = backend.quote(forecast.get_current_name(statement.table))
    names = []
    for column in find_captures(statement.sql, _RETYPED_COLUMN, "postgresql"):
        names += backend.query_values(_FIND_CONDITIONAL, table, unquote(column))
    return explain_reevaluation(names) if names else None


def _rebuilds_partitioned_index(
    backend: Backend, statement: Statement, forecast: Forecast
) -> bool:
    """Return whether a statement retypes an indexed column of a partitioned table.

    PostgreSQL rebuilds a partitioned index even if the new type is just a longer
    varchar.
    """
    current_name = forecast.get_current_name(statement.table)
    table = backend.quote(current_name)
    for column in find_captures(statement.sql, _RETYPED_COLUMN, "postgresql"):
        if backend.query_rows(_FIND_PARTITIONED_INDEX, table, unquote(column)):
            return True
    return False
