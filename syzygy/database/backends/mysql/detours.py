"""Predict what ``rebuilds.py`` will do with a statement, for the plan."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from syzygy.analysis.sql.text import SQL, parse, unquote
from syzygy.database.backends import errors
from syzygy.database.backends.base import Backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.mysql import online, probe, probe_fallback, rebuilds
from syzygy.database.backends.mysql.online import Algorithm
from syzygy.database.backends.mysql.probe import Prober
from syzygy.database.backends.statements import Statement


@dataclass(frozen=True)
class Detour:
    """How a statement runs if it may not rebuild its table in place.

    If the statement couldn't be tested on an empty copy, ``assumption`` says why.
    """

    # The statement without any ALGORITHM and LOCK clauses of its own.
    statement: Statement
    algorithm: Algorithm
    # Whether a server without the bug would block writes too.
    is_never_online: bool
    assumption: str = ""

    @property
    def sql(self) -> str:
        """The SQL that's sent."""
        sql = self.statement.sql
        return self.algorithm.add_to(sql) if online.takes_algorithm(sql) else sql


def predict(prober: Prober, statement: Statement, forecast: Forecast) -> Detour | None:
    """Return a single statement's detour, or ``None`` if it doesn't need one."""
    backend = prober.backend
    if not rebuilds.is_affected(backend.connection):
        return None
    if statement.accepts_rebuild and not online.takes_algorithm(statement.sql):
        return None
    statement = replace(statement, sql=rebuilds.as_read(backend, statement.sql))
    if not statement.matches(r"^(ALTER TABLE|\w+ (\w+ )?INDEX|OPTIMIZE) [^;]*$"):
        return None
    plain = replace(statement, sql=rebuilds.remove_method(statement.sql))
    try:
        result = prober.probe(plain, forecast)
    except errors.CannotProbe as error:
        return _estimate(prober, plain, forecast, probe.describe_failure(error))
    if not result.may_lose_rows:
        return None
    algorithm = Algorithm.COPY
    if result.answer is Algorithm.INSTANT:
        algorithm = Algorithm.INSTANT
    is_online = isinstance(result.answer, Algorithm)
    if online.checks_foreign_key(plain.sql):
        is_online = False
    return Detour(plain, algorithm, is_never_online=not is_online)


def _estimate(
    prober: Prober, statement: Statement, forecast: Forecast, assumption: str
) -> Detour | None:
    backend = prober.backend
    if not rebuilds.may_lose_rows(backend, statement.sql):
        return None
    algorithm = Algorithm.COPY
    table = forecast.get_current_name(statement.table)
    if probe_fallback.is_instant(backend, statement.sql, table):
        algorithm = Algorithm.INSTANT
    is_online = statement.matches(r"^OPTIMIZE\b") or probe_fallback.runs_online(
        backend, statement, forecast
    )
    return Detour(statement, algorithm, not is_online, assumption)


def get_sql(prober: Prober, script: Statement, forecast: Forecast) -> str | None:
    """Return the SQL that's sent for a script, or ``None`` if it needs no detour."""
    if not rebuilds.is_affected(prober.backend.connection):
        return None
    statements = [script]
    parsed_statements = parse(script.sql, "mysql")
    if len(parsed_statements) > 1:
        statements = [replace(script, sql=parsed.sql) for parsed in parsed_statements]
        forecast = forecast.copy()
    sent = []
    has_detour = False
    for statement in statements:
        detour = predict(prober, statement, forecast)
        sent.append(detour.sql if detour else statement.sql)
        has_detour = has_detour or detour is not None
        if statement is not script:
            forecast.add(statement)
    return "; ".join(sent) if has_detour else None


def find_overruled(backend: Backend, script: SQL) -> Iterator[str]:
    """Yield the existing tables that only overruling a ``RunSQL`` could protect."""
    for statement in parse(script, "mysql"):
        sql, table = rebuilds.as_read(backend, statement.sql), unquote(statement.table)
        if not rebuilds.may_lose_rows(backend, sql, if_unknown=False):
            continue
        if online.takes_algorithm(sql):
            continue
        # With only a LOCK clause, the server prefers an instant change too.
        may_be_instant = not online.matches(sql, r"\bALGORITHM( ?= ?| )INPLACE\b")
        if may_be_instant and probe_fallback.is_instant(backend, sql, table):
            continue
        if backend.catalog.table_exists(table):
            yield table
