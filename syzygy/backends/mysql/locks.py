"""Which lock a statement takes on MySQL and MariaDB, and how much of the table it goes through."""

from syzygy.backends.base import ROW_LOCKS
from syzygy.backends.forecast import Forecast
from syzygy.backends.mysql import online, probe
from syzygy.backends.mysql.online import Algorithm, Refusal
from syzygy.backends.statements import Access, Blocks, Lock, Statement, Work

# Every ALTER TABLE takes the metadata lock for a moment. The other two are what the
# server holds meanwhile, by the names of its LOCK clause. See "Online DDL Operations"
# in the manual of MySQL.
METADATA_LOCK = Lock(Blocks.READS_AND_WRITES, "metadata lock")
ONLINE = Lock(Blocks.NOTHING, "LOCK=NONE")
SHARED = Lock(Blocks.WRITES, "LOCK=SHARED")

_ADDS_INDEX = r"^CREATE\b|\bUNIQUE\b|\bADD (INDEX|KEY|CONSTRAINT)\b"
_CHANGES_ONLY_INDEXES_OR_NAMES = r"^CREATE\b|^ALTER TABLE \S+ (ADD CONSTRAINT \S+ UNIQUE|(ADD|DROP|RENAME) INDEX|RENAME COLUMN) "


def analyze(
    statement: Statement, forecast: Forecast, prober: probe.Prober | None
) -> Access | None:
    """Return what a statement does to its table. Without a ``prober``, its text has to tell."""
    table = statement.table
    if statement.matches(r"^(UPDATE|DELETE|INSERT|REPLACE)\b"):
        is_scan = statement.matches(r"^(UPDATE|DELETE)\b") and not statement.is_prepared
        return Access(table, ROW_LOCKS, Work.SCAN if is_scan else Work.NONE)
    if statement.matches(r"^(ALTER (\w+ )?TABLE|CREATE (\w+ )?INDEX)\b"):
        return _analyze_alteration(statement, forecast, prober)
    if statement.matches(r"^(CREATE|DROP|RENAME|TRUNCATE)\b"):
        return Access(table, METADATA_LOCK)
    return None


def _analyze_alteration(
    statement: Statement, forecast: Forecast, prober: probe.Prober | None
) -> Access:
    if access := _analyze_without_probe(statement):
        return access
    if prober is None:
        return _estimate(statement)
    try:
        result = prober.probe(statement, forecast)
    except probe.CannotProbe as error:
        return _assume_copy(
            statement, f"the statement can't be tried on an empty copy: {error}"
        )
    return _interpret(statement, result)


def _analyze_without_probe(statement: Statement) -> Access | None:
    """Return what a statement does if that is the same for every table."""
    table, sql = statement.table, statement.sql
    if online.matches(sql, ";"):
        return None
    renames_table = online.matches(sql, r"^ALTER TABLE \S+ RENAME (TO |AS )?[\w?$.]+$")
    is_instant = online.matches(sql, r"\bALGORITHM( ?= ?| )INSTANT\b")
    if renames_table or is_instant or online.matches(sql, online.DROPS_CONSTRAINT):
        return Access(table, METADATA_LOCK)
    if online.matches(sql, r"\bLOCK( ?= ?| )NONE\b"):
        return Access(table, ONLINE, _estimate_work_in_place(sql))
    if online.checks_foreign_key(sql):
        return Access(
            table, SHARED, Work.REWRITE, reason=_explain_copy("to check a foreign key")
        )
    return None


def _interpret(statement: Statement, result: probe.Result) -> Access:
    table, sql = statement.table, statement.sql
    if isinstance(result.answer, Refusal):
        detail = (
            f"({result.answer.reason})" if result.answer.reason else "for this change"
        )
        return Access(table, SHARED, Work.REWRITE, reason=_explain_copy(detail))
    if result.answer is Algorithm.INSTANT:
        work = Work.NONE
    elif result.is_rebuilt is None:
        work = _estimate_work_in_place(sql)
    elif result.is_rebuilt:
        work = Work.REWRITE
    else:
        work = Work.SCAN if online.matches(sql, _ADDS_INDEX) else Work.NONE
    return Access(table, ONLINE, work) if work else Access(table, METADATA_LOCK)


def _explain_copy(detail: str) -> str:
    return f"the server has to copy it {detail}, which pt-online-schema-change can do online"


def _assume_copy(statement: Statement, assumption: str) -> Access:
    return Access(statement.table, SHARED, Work.REWRITE, assumption, reason=assumption)


def _estimate_work_in_place(sql: str) -> Work:
    """Return the most that a statement may do with LOCK=NONE."""
    if not online.matches(sql, _CHANGES_ONLY_INDEXES_OR_NAMES):
        return Work.REWRITE
    return Work.SCAN if online.matches(sql, _ADDS_INDEX) else Work.NONE


def _estimate(statement: Statement) -> Access:
    """Return what a statement usually does, for a table so small that a mistake does no harm."""
    table, sql = statement.table, statement.sql
    may_copy = (
        r"\b(MODIFY|CHANGE|CONVERT|ENGINE|PRIMARY KEY|STORED|FULLTEXT|SPATIAL|CHECK)\b"
    )
    if online.matches(sql, rf"{may_copy}|\bADD .* DEFAULT \("):
        return _assume_copy(statement, "statements are tried only for large tables")
    if online.matches(sql, _ADDS_INDEX):
        return Access(table, ONLINE, _estimate_work_in_place(sql))
    return Access(table, METADATA_LOCK)
