"""Test statements on an empty copy of a table to see whether they can run online.

The copy has to be a real table, because the server always alters temporary tables by
copying them. Foreign keys are left out, since they would lock the tables they refer to.
Everything runs on a separate connection, so it doesn't commit the caller's transaction
or leave session variables to restore.
"""

import math
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace

from django.db import DatabaseError

from syzygy.analysis.sql.text import NAME, parse
from syzygy.database.backends import errors
from syzygy.database.backends.base import PROBE_TABLE, Backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.mysql import online, privileges, rebuilds, server
from syzygy.database.backends.mysql.online import Algorithm, NotOnline
from syzygy.database.backends.mysql.session import make_strict, show_create_table
from syzygy.database.backends.statements import Statement

# The name of the empty copy that statements are tested on. It has to differ from
# PROBE_TABLE, a temporary table that Syzygy uses to test whether values can be stored.
# The copy is a real table, and a temporary table hides a real one with the same name.
COPY = f"{PROBE_TABLE}_copy"
PRIVILEGES = ("CREATE", "ALTER", "INSERT", "DROP")
# This lock ensures that only one process uses the copy at a time. If the copy already
# exists when the lock is acquired, it's left over from an earlier run.
_LOCK = "CONCAT('syzygy?', SHA2(DATABASE(), 224))"
_LOCK_TIMEOUT_SECONDS = 10

_FIND_READ_ONLY = """
    SHOW SESSION VARIABLES
    WHERE variable_name IN ('read_only', 'transaction_read_only', 'tx_read_only')
    AND value <> 'OFF'
"""
_READ_ROW_VERSIONS = """
    SELECT total_row_versions FROM information_schema.innodb_tables
    WHERE name = concat(database(), '/', %s)
"""
_CHANGES_COLUMNS = r"^ALTER TABLE \S+ (ADD|DROP) (?!CHECK|CONSTRAINT|INDEX|KEY)"
_CREATED_TABLE = re.compile(r"^CREATE TABLE (?:`[^`]+`|\S+) \(")
# Matches a foreign key or check constraint in SHOW CREATE TABLE. These are left out
# when copying a table, because their names must be unique across the database.
_FOREIGN_KEY_OR_CHECK = re.compile(r",\n  CONSTRAINT .*?(?=,?\n)")
_NEW_FOREIGN_KEY = re.compile(
    r"(?P<start>ALTER TABLE \S+ (?P<column>ADD COLUMN .+, )?)"
    r"ADD CONSTRAINT (?P<name>\S+) FOREIGN KEY (?P<key>\S+) REFERENCES [^,]+"
)
_NAME_OF_CHECK = re.compile(rf"\bCONSTRAINT {NAME} (?=CHECK\b)", re.IGNORECASE)


@dataclass(frozen=True)
class Result:
    """The result of testing a statement on an empty copy of its table.

    ``is_rebuilt`` says whether the server rewrote the table, or is ``None`` if this
    user doesn't have the PROCESS privilege needed to find out. ``definition`` is the
    copy's CREATE TABLE statement afterward. ``may_lose_rows`` is what
    ``rebuilds.may_lose_rows()`` said about the statement just before it ran.
    """

    answer: Algorithm | NotOnline
    is_rebuilt: bool | None
    definition: str
    may_lose_rows: bool


def describe_failure(error: errors.CannotProbe) -> str:
    """Return the plan's reason for assuming, rather than knowing, how SQL will run."""
    return f"the statement can't be tested on an empty copy: {error}"


def _can_try(sql: str) -> bool:
    """Return whether a statement can be tested on an empty copy of its table.

    That's only safe if it doesn't touch any other tables.
    """
    if online.matches(sql, r"^DROP INDEX [\w?$]+ ON [\w?$]+$"):
        return True
    tried_sql = _replace_foreign_key(sql)
    if online.matches(tried_sql, r"\bREFERENCES\b"):
        return False
    return online.takes_algorithm(sql)


class Prober:
    """Tests statements on an empty copy of their table, and caches the results."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        # Keyed by the copy's definition, the SQL, and whether it runs in strict mode.
        self._results: dict[tuple[str, str, bool], Result] = {}

    def probe(self, statement: Statement, forecast: Forecast) -> Result:
        """Test a statement that alters a table, and return how the server runs it.

        The test runs on an empty copy of the table, after applying the statements that
        ``forecast`` says will run before this one. Raise ``CannotProbe`` if the
        statement can't be tested.
        """
        if not _can_try(statement.sql):
            raise errors.CannotProbe("it may affect more than the copy")
        earlier_statements = _get_earlier_statements(statement.table, forecast)
        table = forecast.get_current_name(statement.table)
        try:
            definition = self._get_first_definition(table, forecast)
            instant_changes = self._count_instant_changes_left(table)
            for planned in [*earlier_statements, statement]:
                result = self._try_once(definition, planned)
                definition = result.definition
                is_instant = result.answer is Algorithm.INSTANT
                if is_instant and planned.matches(_CHANGES_COLUMNS):
                    instant_changes -= 1
                if instant_changes < 0:
                    result = replace(result, answer=Algorithm.INPLACE, is_rebuilt=True)
                if result.may_lose_rows and result.answer is not Algorithm.INSTANT:
                    instant_changes = self._get_instant_limit()  # A copy resets it.
        except DatabaseError as error:
            if errors.is_cancellation(error):
                raise
            reason = errors.get_reason(error).rstrip(".")
            raise errors.CannotProbe(reason) from error
        return result

    def _get_first_definition(self, table: str, forecast: Forecast) -> str:
        """Return the SQL that creates a copy of a table without its planned changes."""
        for planned in forecast.get_statements(table):
            if planned.is_generated and _CREATED_TABLE.match(planned.sql):
                sql = _CREATED_TABLE.sub(f"CREATE TABLE {COPY} (", planned.sql)
                return f"{sql.removesuffix(')')}\n) ENGINE=InnoDB"
        return _read_definition(self.backend, self.backend.quote(table))

    def _get_instant_limit(self) -> int:
        """Return how often a fresh table can gain or lose columns instantly."""
        return 255 if server.get_version(self.backend.connection) >= (9, 1) else 64

    def _count_instant_changes_left(self, table: str) -> float:
        """Return how many more times a table can gain or lose columns instantly.

        An empty copy can't show this. It only matters if the server would then have to
        copy the table, so the result is infinite on other servers.
        """
        if not rebuilds.is_affected(self.backend.connection):
            return math.inf
        # It needs the PROCESS privilege, and MySQL 8.0.29.
        rows = self.backend.query_if_permitted(_READ_ROW_VERSIONS, table)
        used: int | None = rows[0][0] if rows else None
        return self._get_instant_limit() - (used or 0)

    def _try_once(self, definition: str, statement: Statement) -> Result:
        """Test a statement on an empty table made by ``definition``, with caching."""
        is_strict = statement.is_generated
        key = (definition, statement.sql, is_strict)
        if key not in self._results:
            with self._empty_copy(definition, is_strict=is_strict) as session:
                sql_on_copy = _redirect(statement.sql)
                self._results[key] = _run(session, sql_on_copy)
        return self._results[key]

    @contextmanager
    def _empty_copy(self, definition: str, *, is_strict: bool) -> Iterator[Backend]:
        """Create an empty copy of a table from ``definition``, and drop it afterward.

        The copy is created on a new connection. Yield that connection's backend.
        """
        # An administrator's account can write even to a read-only replica, so check
        # first to avoid doing that by accident.
        if self.backend.query_rows(_FIND_READ_ONLY):
            raise errors.CannotProbe("the server or session is read-only")
        missing = privileges.find_missing(self.backend, COPY, PRIVILEGES)
        if missing:
            needed = f"{', '.join(missing)} privileges on {COPY}"
            raise errors.CannotProbe(f"this user needs {needed}")
        if not re.search(r"^\) ENGINE=InnoDB\b", definition, re.MULTILINE):
            raise errors.CannotProbe("the table's engine isn't InnoDB")
        with closing(self.backend.server.copy_connection()) as connection:
            session = Backend(connection)
            session.execute(f"SET SESSION lock_wait_timeout = {_LOCK_TIMEOUT_SECONDS}")
            # Use the statement's mode, which affects how a table is altered.
            sql_mode = self.backend.query_value("SELECT @@sql_mode")
            if is_strict:
                sql_mode = make_strict(sql_mode)
            session.execute("SET SESSION sql_mode = %s", sql_mode)
            _leave_binary_log(session)
            _lock_copy(session)
            # Drop any leftover copy. If this user doesn't have the DROP privilege, this
            # fails before creating a copy that they couldn't remove.
            session.execute(f"DROP TABLE IF EXISTS {COPY}")
            session.execute(definition)
            try:
                yield session
            finally:
                session.execute(f"DROP TABLE {COPY}")


def _get_earlier_statements(table: str, forecast: Forecast) -> list[Statement]:
    """Return the statements planned for a table so far, to replay on an empty copy.

    Statements that can't be run on a copy are left out.
    """
    current_name = forecast.get_current_name(table)
    planned = forecast.get_statements(current_name)
    if table != current_name:
        planned = planned + forecast.get_statements(table)
    return [statement for statement in planned if _can_try(statement.sql)]


def _lock_copy(session: Backend) -> None:
    """Keep other processes from using the scratch table until the session ends."""
    sql = f"SELECT GET_LOCK({_LOCK}, {_LOCK_TIMEOUT_SECONDS})"
    if not session.query_value(sql):
        raise errors.CannotProbe(f"another process has been using {COPY} for too long")


def _leave_binary_log(session: Backend) -> None:
    """Turn off binary logging if permitted, so that the session isn't replicated."""
    try:
        session.execute("SET SESSION sql_log_bin = 0")
    except DatabaseError as error:
        if errors.get_code(error) not in errors.ACCESS_DENIED:
            raise


def _read_definition(backend: Backend, quoted_table: str) -> str:
    """Return a CREATE TABLE statement for an empty copy of a table, named ``COPY``."""
    definition = show_create_table(backend, quoted_table)
    definition, count = _CREATED_TABLE.subn(f"CREATE TABLE {COPY} (", definition)
    if not count:
        raise errors.CannotProbe("it isn't an ordinary table")
    definition = re.sub(r" AUTO_INCREMENT=\d+", "", definition)
    return _FOREIGN_KEY_OR_CHECK.sub("", definition)


def _replace_foreign_key(sql: str) -> str:
    """Replace a new column's foreign key with a plain index, for testing.

    This is for a new column that's NULL in every row. Syzygy adds such a column with
    foreign_key_checks off, so the server doesn't check the existing rows, and adding
    the foreign key costs no more than adding the index.
    """
    relation = _NEW_FOREIGN_KEY.fullmatch(sql)
    if relation is None or (not relation["column"] and online.checks_foreign_key(sql)):
        return sql
    return relation.expand(r"\g<start>ADD INDEX \g<name> \g<key>")


def _redirect(sql: str) -> str:
    """Rewrite a statement to alter the scratch table ``COPY``, not the real table."""
    [statement] = parse(_replace_foreign_key(sql), "mysql")
    if not statement.table:
        raise errors.CannotProbe("the statement's table couldn't be identified")
    without_names = _NAME_OF_CHECK.sub("", statement.masked)
    sql_on_copy = replace(statement, masked=without_names).replace_table(COPY)
    # Parsing strips comments, so put back the marker that online.session_for() needs.
    return f"{sql_on_copy} {online.find_marker(sql)}".strip()


def _run(session: Backend, sql: str) -> Result:
    """Run a statement on the scratch table and return how the server ran it."""
    old_table_id = _read_table_id(session)
    may_lose_rows = rebuilds.may_lose_rows(session, sql)
    try:
        answer = _alter(session, sql)
    except DatabaseError as error:
        # Tolerate an error saying that the object already exists or is already gone.
        # Django decides which indexes to add or drop by introspecting the real table,
        # where the plan's earlier steps haven't run yet. So it may, for example, drop
        # an index that an earlier step has already dropped from the scratch table.
        # During the real migration, such a statement is either never sent or fails
        # immediately, so treat it as instant.
        if errors.get_code(error) not in errors.ALREADY_DONE:
            raise
        answer = Algorithm.INSTANT
    is_rebuilt = None
    if old_table_id is not None:
        is_rebuilt = _read_table_id(session) != old_table_id
    definition = _read_definition(session, COPY)
    return Result(answer, is_rebuilt, definition, may_lose_rows)


def _alter(session: Backend, sql: str) -> Algorithm | NotOnline:
    """Alter the scratch table, online if possible, and return the algorithm used.

    If no online algorithm works, return a ``NotOnline`` instead.
    """
    # Run the statement as is if it can't take an ALGORITHM clause, as with DROP INDEX
    # on MariaDB.
    if not online.takes_algorithm(sql):
        session.execute(sql)
        return Algorithm.INPLACE
    with online.session_for(session.connection, sql):
        answer = online.execute_online(session.connection, sql, session.execute)
        if isinstance(answer, NotOnline):
            session.execute(sql)  # Run it anyway, since later statements build on it.
    return answer


def _read_table_id(session: Backend) -> int | None:
    """Return InnoDB's ID for the scratch table, or ``None`` if this user can't read it.

    The ID changes when the server rebuilds the table.
    """
    if server.is_mariadb(session.connection):
        view = "innodb_sys_tables"
    else:
        view = "innodb_tables"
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
