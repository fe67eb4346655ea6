"""Work out what a statement locks on MySQL and MariaDB, and how much work it does."""

from dataclasses import replace

from syzygy.analysis.sql.locks import ROW_LOCKS, Blocks, Lock, Work
from syzygy.analysis.table_changes import AlteredColumn, TableChange
from syzygy.database.backends import errors
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.mysql import (
    detours,
    online,
    predictions,
    probe,
    probe_fallback,
    rebuilds,
)
from syzygy.database.backends.mysql.online import Algorithm, NotOnline
from syzygy.database.backends.statements import Access, LongLockCause, Statement

# Every ALTER TABLE briefly takes the metadata lock. For the rest of the statement, the
# server holds either ONLINE or SHARED, depending on the statement's LOCK clause. See
# "Online DDL Operations" in the MySQL manual.
METADATA_LOCK = Lock(Blocks.READS_AND_WRITES, "metadata lock")
ONLINE = Lock(Blocks.NOTHING, "LOCK=NONE")
SHARED = Lock(Blocks.WRITES, "LOCK=SHARED")

_POSSIBLE_COPY = LongLockCause(
    cause="the server may copy the table to run this SQL",
    remedy=predictions.ACCEPT_COPY,
    depends_on="the table's definition and the server",
)
_AVOIDED_REBUILD = LongLockCause(
    cause=(
        "this version of MySQL has to copy the table, because rebuilding it in place "
        "can lose rows (bug 115608)"
    ),
    remedy=(
        f"{rebuilds.UPGRADE} Those versions make this change without a copy.",
        f"Otherwise, accept the copy. {predictions.ACCEPT_COPY}",
    ),
)

_ADDS_INDEX = r"^CREATE\b|\bUNIQUE\b|\bADD (INDEX|KEY|CONSTRAINT)\b"
_CHANGES_ONLY_INDEXES_OR_NAMES = (
    r"^CREATE\b"
    r"|^ALTER TABLE \S+ "
    r"(ADD CONSTRAINT \S+ UNIQUE|(ADD|DROP|RENAME) INDEX|RENAME COLUMN) "
)
_MAY_COPY_TABLE = (
    r"\b(MODIFY|CHANGE|CONVERT|ENGINE|PRIMARY KEY|STORED|FULLTEXT|SPATIAL|CHECK)\b"
    r"|\bADD .* DEFAULT \("
)
_RENAMES_TABLE = r"^ALTER TABLE \S+ RENAME (TO |AS )?[\w?$.]+$"
_DEMANDS_INSTANT = r"\bALGORITHM( ?= ?| )INSTANT\b"
_DEMANDS_NO_LOCK = r"\bLOCK( ?= ?| )NONE\b"


def analyze(
    statement: Statement, forecast: Forecast, prober: probe.Prober | None
) -> Access | None:
    """Return a statement's effect on its table, or ``None`` if it doesn't change one.

    ``prober`` tests the statement on an empty copy of the table. If it's ``None``,
    estimate the result from the SQL instead.
    """
    detour = prober and detours.predict(prober, statement, forecast)
    if detour and detour.algorithm is Algorithm.INSTANT:
        return Access(statement.table, METADATA_LOCK, assumption=detour.assumption)
    if detour and not detour.is_never_online:
        return Access(
            statement.table, SHARED, Work.REWRITE, detour.assumption, _AVOIDED_REBUILD
        )
    access = _analyze(detour.statement if detour else statement, forecast, prober)
    if access and prober and rebuilds.is_affected(prober.backend.connection):
        return _advise_upgrade(access)
    return access


def _advise_upgrade(access: Access) -> Access:
    """Correct any advice that would only avoid the copy on a server without the bug."""
    lock_cause = access.lock_cause
    if lock_cause is None or not lock_cause.needs_rebuild:
        return access
    upgrade = f"{rebuilds.UPGRADE} On this version, the following copies the table too."
    remedy = upgrade, lock_cause.remedy
    return replace(access, lock_cause=lock_cause._replace(remedy=remedy))


def predict_without_server(change: TableChange) -> LongLockCause | None:
    """Return why a change may copy its table, with advice that suits any server."""
    lock_cause = predictions.predict_lock_cause(change)
    if lock_cause is None or not lock_cause.needs_rebuild:
        return lock_cause
    caveat = "On MySQL, this only avoids a copy from 8.0.41, 8.4.4, and 9.2 onward."
    return lock_cause._replace(remedy=(lock_cause.remedy, caveat))


def _analyze(
    statement: Statement, forecast: Forecast, prober: probe.Prober | None
) -> Access | None:
    table = statement.table
    locking = statement.locking
    if statement.matches(r"^(ALTER (\w+ )?TABLE|CREATE (\w+ )?INDEX)\b"):
        return _analyze_alter_table(statement, forecast, prober)
    if locking.has_timeout:
        return Access(table, METADATA_LOCK)
    if locking.lock == ROW_LOCKS:
        work = Work.NONE if statement.needs_no_scan else locking.work
        return Access(table, ROW_LOCKS, work)
    return None


def _analyze_alter_table(
    statement: Statement, forecast: Forecast, prober: probe.Prober | None
) -> Access:
    access = _analyze_without_probe(statement)
    if access is not None:
        return access
    if prober is None:
        return _estimate(statement)
    try:
        result = prober.probe(statement, forecast)
    except errors.CannotProbe as error:
        assumption = probe.describe_failure(error)
        if probe_fallback.runs_online(prober.backend, statement, forecast):
            work = _estimate_work_in_place(statement.sql)
            return Access(statement.table, ONLINE, work, assumption)
        return _assume_copy(statement, assumption)
    return _interpret(statement, result)


def _analyze_without_probe(statement: Statement) -> Access | None:
    """Return a statement's lock and work if its SQL alone determines them.

    Return ``None`` if they may depend on the table.
    """
    sql = statement.sql
    has_several_statements = online.matches(sql, ";")
    if has_several_statements:
        return None
    for pattern in (_RENAMES_TABLE, _DEMANDS_INSTANT, online.DROPS_CONSTRAINT):
        if online.matches(sql, pattern):
            return Access(statement.table, METADATA_LOCK)
    if online.matches(sql, _DEMANDS_NO_LOCK):
        return Access(statement.table, ONLINE, _estimate_work_in_place(sql))
    if online.checks_foreign_key(sql):
        return _describe_copy(statement, "to check a foreign key")
    return None


def _interpret(statement: Statement, result: probe.Result) -> Access:
    """Return which lock a statement takes, and whether it scans or rewrites its table.

    ``result`` comes from testing the statement on an empty copy of the table.
    """
    answer = result.answer
    if isinstance(answer, NotOnline):
        if answer.reason:
            return _describe_copy(statement, f"({answer.reason})")
        return _describe_copy(statement, "for this change")
    work = _get_online_work(statement, result)
    if work is Work.NONE:
        return Access(statement.table, METADATA_LOCK)
    return Access(statement.table, ONLINE, work)


def _get_online_work(statement: Statement, result: probe.Result) -> Work:
    """Return whether an online statement scans its table, rewrites it, or neither."""
    if result.answer is Algorithm.INSTANT:
        return Work.NONE
    # Without the PROCESS privilege, the probe can't tell whether the table is rebuilt.
    # But if the server can change a varchar's length in place, it never rebuilds it.
    if result.is_rebuilt is None and not _only_changes_length(statement):
        return _estimate_work_in_place(statement.sql)
    if result.is_rebuilt:
        return Work.REWRITE
    return _get_work_without_rebuild(statement.sql)


def _only_changes_length(statement: Statement) -> bool:
    change = statement.change
    if not isinstance(change, AlteredColumn):
        return False
    return change.altered_options == {"max_length"}


def _estimate_work_in_place(sql: str) -> Work:
    """Guess whether a LOCK=NONE statement scans its table, rewrites it, or neither.

    Assume a rewrite unless the statement only changes indexes or names.
    """
    if online.matches(sql, _CHANGES_ONLY_INDEXES_OR_NAMES):
        return _get_work_without_rebuild(sql)
    return Work.REWRITE


def _get_work_without_rebuild(sql: str) -> Work:
    if online.matches(sql, _ADDS_INDEX):
        return Work.SCAN
    return Work.NONE


def _estimate(statement: Statement) -> Access:
    """Guess a statement's lock and work from its SQL, without testing it.

    A wrong guess is harmless on a small table, so only large ones are tested.
    """
    sql = statement.sql
    if online.matches(sql, _MAY_COPY_TABLE):
        return _assume_copy(statement, "statements are only tested for large tables")
    if online.matches(sql, _ADDS_INDEX):
        return Access(statement.table, ONLINE, _estimate_work_in_place(sql))
    return Access(statement.table, METADATA_LOCK)


def _describe_copy(statement: Statement, detail: str) -> Access:
    """Return the ``Access`` for a statement that's known to copy its table."""
    cause = f"the server copies the table {detail}"
    fallback = LongLockCause(cause, predictions.ACCEPT_COPY)
    lock_cause = _predict_lock_cause(statement) or fallback
    return Access(statement.table, SHARED, Work.REWRITE, lock_cause=lock_cause)


def _predict_lock_cause(statement: Statement) -> LongLockCause | None:
    if statement.change is None:
        return None
    return predictions.predict_lock_cause(statement.change)


def _assume_copy(statement: Statement, assumption: str) -> Access:
    """Return the worst-case ``Access`` for a statement that might copy its table."""
    lock_cause = _predict_lock_cause(statement) or _POSSIBLE_COPY
    return Access(statement.table, SHARED, Work.REWRITE, assumption, lock_cause)
