"""Tries statements on an empty copy of a table, to see which algorithm the server has for them.

A temporary table won't do, because the server always alters those by copying them. So
the copy is a real table. It has no foreign keys, which would lock their parents. A
connection of its own creates it, so that no transaction is committed and no session
variable has to be restored.
"""

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

from django.db import DatabaseError

from syzygy.backends import errors
from syzygy.backends.base import PROBE_TABLE, Backend
from syzygy.backends.forecast import Forecast
from syzygy.backends.mysql import online
from syzygy.backends.mysql.online import Algorithm, Refusal
from syzygy.backends.statements import TABLE_NAME, Statement

# Not the temporary table's name, because a temporary table hides a table of the same
# name.
COPY = f"{PROBE_TABLE}_copy"
# One process at a time has the copy. So a copy that the lock's new holder finds is a
# leftover.
_LOCK = "CONCAT('syzygy?', SHA2(DATABASE(), 224))"
_LOCK_TIMEOUT_SECONDS = 10

_FIND_READ_ONLY = """
    SHOW SESSION VARIABLES
    WHERE variable_name IN ('read_only', 'transaction_read_only', 'tx_read_only') AND value <> 'OFF'
"""
_CREATED_TABLE = re.compile(rf"^CREATE TABLE {TABLE_NAME} \(")
_CHANGED_TABLE = re.compile(
    rf"^(\s*(?:ALTER\s+TABLE|(?:CREATE(?:\s+\w+)?|DROP)\s+INDEX\s+{TABLE_NAME}\s+ON)\s+)"
    rf"{TABLE_NAME}(?=[\s(;]|$)",
    re.IGNORECASE,
)
# A line of SHOW CREATE TABLE. The names of these constraints are unique in the whole
# database.
_FOREIGN_KEY_OR_CHECK = re.compile(r",\n  CONSTRAINT .*?(?=,?\n)")
_NEW_COLUMN_WITH_FOREIGN_KEY = re.compile(
    r"(?P<column>ALTER TABLE \S+ ADD COLUMN .+), "
    r"ADD CONSTRAINT (?P<name>\S+) FOREIGN KEY (?P<key>\S+) REFERENCES [^,]+"
)
_NAME_OF_CHECK = re.compile(
    rf"\bCONSTRAINT\s+{TABLE_NAME}\s+(?=CHECK\b)", re.IGNORECASE
)


class CannotProbe(Exception):
    """The user may not create the copy, or the server has rejected a statement on it."""


@dataclass(frozen=True)
class Result:
    """How the server runs a statement, and the ``definition`` that the table has afterwards.

    ``is_rebuilt`` is ``None`` if the user doesn't have the PROCESS privilege to find
    out.
    """

    answer: Algorithm | Refusal
    is_rebuilt: bool | None
    definition: str


def _can_try(sql: str) -> bool:
    """Return whether a statement can run on the copy without touching any other table."""
    if online.matches(sql, r"^DROP INDEX [\w?$]+ ON [\w?$]+$"):
        return True
    has_parent = online.matches(_replace_foreign_key(sql), r"\bREFERENCES\b")
    return online.takes_algorithm(sql) and not has_parent


class Prober:
    """Probes for one connection. It tries no statement twice on the same definition of a table."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self._results: dict[tuple[str, str], Result] = {}

    def probe(self, statement: Statement, forecast: Forecast) -> Result:
        """Try a statement that alters a table. Raises :class:`CannotProbe`.

        The copy is the table as the statements in ``forecast`` are going to leave it.
        """
        if not _can_try(statement.sql):
            raise CannotProbe("it may affect more than the copy")
        table = statement.table
        current_name = forecast.get_current_name(table)
        earlier = [
            planned.sql
            for name in dict.fromkeys([current_name, table])
            for planned in forecast.statements.get(name, ())
            if _can_try(planned.sql)
        ]
        try:
            definition = _read_definition(
                self.backend, self.backend.quote(current_name)
            )
            for sql in earlier:
                definition = self._get_result(definition, sql).definition
            return self._get_result(definition, statement.sql)
        except DatabaseError as error:
            if not self.backend.connection.is_usable():
                raise
            raise CannotProbe(errors.get_reason(error).rstrip(".")) from error

    def _get_result(self, definition: str, sql: str) -> Result:
        if (definition, sql) not in self._results:
            with self._empty_copy(definition) as session:
                self._results[definition, sql] = _run(session, _redirect(sql))
        return self._results[definition, sql]

    @contextmanager
    def _empty_copy(self, definition: str) -> Iterator[Backend]:
        """Provide a new session in which ``COPY`` exists."""
        # An administrator could write to a read-only replica, and must not do so by
        # accident.
        if self.backend.query_rows(_FIND_READ_ONLY):
            raise CannotProbe("the server or the session is read-only")
        if not re.search(r"^\) ENGINE=InnoDB\b", definition, re.MULTILINE):
            raise CannotProbe("the table's engine isn't InnoDB")
        with closing(self.backend.copy_connection()) as connection:
            session = Backend(connection)
            session.execute(f"SET SESSION lock_wait_timeout = {_LOCK_TIMEOUT_SECONDS}")
            _leave_binary_log(session)
            if not session.query_value(
                f"SELECT GET_LOCK({_LOCK}, {_LOCK_TIMEOUT_SECONDS})"
            ):
                raise CannotProbe(f"another process has been using {COPY} for too long")
            # It comes first also because a user who may not drop the copy must not
            # create it.
            session.execute(f"DROP TABLE IF EXISTS {COPY}")
            session.execute(definition)
            try:
                yield session
            finally:
                session.execute(f"DROP TABLE {COPY}")


def _leave_binary_log(session: Backend) -> None:
    """Keep the copy from the replicas, if the user is allowed to."""
    try:
        session.execute("SET SESSION sql_log_bin = 0")
    except DatabaseError as error:
        if errors.get_code(error) not in errors.ACCESS_DENIED:
            raise


def _read_definition(backend: Backend, quoted_table: str) -> str:
    """Return the statement that creates the copy of a table."""
    [(_, definition, *_)] = backend.query_rows(f"SHOW CREATE TABLE {quoted_table}")
    # The default of a binary column may be any bytes.
    if isinstance(definition, bytes):
        definition = definition.decode(errors="replace")
    definition, count = _CREATED_TABLE.subn(f"CREATE TABLE {COPY} (", definition)
    if not count:
        raise CannotProbe("it isn't an ordinary table")
    definition = re.sub(r" AUTO_INCREMENT=\d+", "", definition)
    return _FOREIGN_KEY_OR_CHECK.sub("", definition)


def _replace_foreign_key(sql: str) -> str:
    """Give a new column only the index of its foreign key. Unchecked, the key costs no more."""
    relation = _NEW_COLUMN_WITH_FOREIGN_KEY.fullmatch(sql)
    if relation is None:
        return sql
    return f"{relation['column']}, ADD INDEX {relation['name']} {relation['key']}"


def _redirect(sql: str) -> str:
    """Return the statement that does to the copy what ``sql`` does to its table."""
    sql = _NAME_OF_CHECK.sub("", _replace_foreign_key(sql))
    sql, count = _CHANGED_TABLE.subn(rf"\g<1>{COPY}", sql)
    if not count:
        raise CannotProbe("the table of the statement isn't recognized")
    return sql


def _run(session: Backend, sql: str) -> Result:
    table_id = _read_table_id(session)
    try:
        answer = _alter(session, sql)
    except DatabaseError as error:
        # Django looks up indexes in the catalog, which doesn't show the earlier steps
        # of a plan. Either such a statement won't be sent, or it fails at once.
        if errors.get_code(error) not in errors.ALREADY_DONE:
            raise
        answer = Algorithm.INSTANT
    is_rebuilt = None if table_id is None else _read_table_id(session) != table_id
    return Result(answer, is_rebuilt, _read_definition(session, COPY))


def _alter(session: Backend, sql: str) -> Algorithm | Refusal:
    if not online.takes_algorithm(sql):  # MariaDB's DROP INDEX has no such clause.
        session.execute(sql)
        return Algorithm.INPLACE
    with online.session_for(session.connection, sql):
        answer = online.execute_online(session.connection, sql, session.execute)
        if isinstance(answer, Refusal):
            session.execute(sql)  # Later statements need its result.
    return answer


def _read_table_id(session: Backend) -> int | None:
    """Return the number that InnoDB has for the copy, and which a rebuild changes."""
    connection: Any = session.connection
    view = "innodb_sys_tables" if connection.mysql_is_mariadb else "innodb_tables"
    try:
        table_id: int | None = session.query_value(
            f"SELECT table_id FROM information_schema.{view} "
            f"WHERE name = concat(database(), '/{COPY}')"
        )
    except DatabaseError as error:
        if errors.get_code(error) not in errors.ACCESS_DENIED:
            raise
        return None
    return table_id
