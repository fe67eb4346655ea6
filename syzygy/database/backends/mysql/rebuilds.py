"""Keep MySQL from rebuilding a table in place on versions where that can lose rows.

These versions may skip a row if they purge its deleted neighbor during the rebuild
(https://bugs.mysql.com/bug.php?id=115608). A lock doesn't help, since the server purges
rows some time after they were deleted. Instant changes, copies and index builds are
safe, so a statement that may rebuild its table is made instant or else made to copy it.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from django.db import DatabaseError, NotSupportedError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.encoding import force_str

from syzygy.analysis.sql.text import (
    NAME,
    ParsedStatement,
    open_versioned_comments,
    parse,
    unquote,
)
from syzygy.database.backends.base import Backend
from syzygy.database.backends.editor import EditorOptions
from syzygy.database.backends.mysql import online, server, session
from syzygy.database.backends.mysql.online import Algorithm

UPGRADE = "Upgrade the server to MySQL 8.0.41, 8.4.4, 9.2, or later."
# The first affected version of each series, and the version that fixed it. MariaDB
# doesn't have the bug, and its versions start at 10.
_AFFECTED_VERSIONS = [
    ((8, 0, 27), (8, 0, 41)),
    ((8, 1, 0), (8, 4, 4)),
    ((9, 0, 0), (9, 2, 0)),
]

# A quick test that spares most queries from being parsed.
_MAY_BE_DDL = re.compile(r"\b(ALTER|INDEX|OPTIMIZE)\b", re.IGNORECASE)
_METHOD_CLAUSE = (
    r",? ?\b(ALGORITHM|LOCK)( ?= ?| )(DEFAULT|INPLACE|NONE|SHARED|EXCLUSIVE)\b"
)
_DEMANDS_SAFE_METHOD = r"\bALGORITHM( ?= ?| )(INSTANT|COPY)\b"
# The patterns below follow "Online DDL Operations" in the MySQL manual.
#
# Matches an action of ALTER TABLE that never rebuilds the table in place.
_KEEPS_TABLE = (
    rf"^ADD (CONSTRAINT ((?!PRIMARY ){NAME} )?)?"
    r"(UNIQUE|INDEX|KEY|SPATIAL|FOREIGN KEY|CHECK)\b"
    rf"|^ADD (COLUMN )?{NAME} .*\bAS ?\((?!.*\bSTORED\b)"
    r"|^DROP (INDEX|KEY|FOREIGN KEY|CHECK|CONSTRAINT)\b"
    r"|^(RENAME|ALTER|(DIS|EN)ABLE KEYS)\b"
    r"|^(?!OPTIMIZE)(\w+ )?PARTITION(ING)?\b"
    rf"|^{NAME}$(?<!FORCE)"  # The rest of a list of partitions.
)
# Matches a table option that only rebuilds the table if there's another action too.
_LIGHT_OPTION = (
    r"^((AUTO_INCREMENT|COMMENT|STATS_\w+|(DEFAULT )?(CHARSET|CHARACTER SET|COLLATE))"
    rf"( ?= ?| ){NAME} ?)+$"
)
# Matches an action that only rebuilds the table if it allows or disallows NULL.
_REDEFINES_COLUMN = (
    rf"^(MODIFY|CHANGE) (COLUMN )?(?P<column>{NAME}) (?!.*\b(FIRST|AFTER|PRIMARY)\b)"
)
# Matches SQL for which the server has to compute new values, which may be invalid.
_COMPUTES_VALUES = (
    r"\bSTORED\b"
    rf"|\bADD (COLUMN )?{NAME} (DATE|DATETIME|TIMESTAMP)(\(\d\))? NOT NULL(?! DEFAULT)"
)
_FIND_COLUMNS = """
    SELECT lower(column_name), is_nullable = 'NO', column_key = 'PRI'
    FROM information_schema.columns
    WHERE table_schema = coalesce(%s, database()) AND table_name = %s
"""
_DROPPED_INDEX = rf"^DROP (?:INDEX|KEY|CONSTRAINT) ({NAME})"
_SCHEMA_AND_TABLE = re.compile(r"(?:(`[^`]*`|[\w$]+)\.)?(.+)")


def is_affected(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the server can lose rows when it rebuilds a table in place."""
    version = server.get_version(connection)
    return any(first <= version < fixed for first, fixed in _AFFECTED_VERSIONS)


def may_lose_rows(backend: Backend, sql: str, *, if_unknown: bool = True) -> bool:
    """Return whether SQL could make an affected server rebuild a table in place.

    The answer depends on the table's current definition. ``if_unknown`` is the answer
    for SQL that redefines a column that doesn't exist yet.
    """
    if not _MAY_BE_DDL.search(sql) or not is_affected(backend.connection):
        return False
    return any(
        _may_rebuild(backend, statement, if_unknown=if_unknown)
        for statement in parse(as_read(backend, sql), "mysql")
    )


def as_read(backend: Backend, sql: str) -> str:
    """Return SQL with each versioned comment replaced by what the server runs of it."""
    major, minor, patch = server.get_version(backend.connection)
    return open_versioned_comments(sql, major * 10_000 + minor * 100 + patch)


def _may_rebuild(
    backend: Backend, statement: ParsedStatement, *, if_unknown: bool
) -> bool:
    if statement.search(_DEMANDS_SAFE_METHOD):
        return False
    if statement.search(r"^(OPTIMIZE|CREATE FULLTEXT)\b"):
        return True
    actions = _without_method(statement).get_actions()
    if len(actions) == 1 and actions[0].search(_LIGHT_OPTION):
        return False
    dropped = {
        unquote(statement.unmask(drop[1])).lower()
        for action in actions or [statement]
        if (drop := action.search(_DROPPED_INDEX))
    }
    actions = [action for action in actions if not action.search(_KEEPS_TABLE)]
    if not all(action.search(_REDEFINES_COLUMN) for action in actions):
        return True
    adds_unique = statement.search(r"^(ALTER TABLE .*|CREATE )\bUNIQUE\b")
    if not (actions or adds_unique or dropped):
        return False
    [(schema, table)] = _SCHEMA_AND_TABLE.findall(statement.table) or [("", "")]
    columns = backend.query_rows(_FIND_COLUMNS, unquote(schema) or None, unquote(table))
    has_key = any(is_key for _, _, is_key in columns)
    if adds_unique and columns and not has_key:
        return True  # InnoDB turns the new index into the primary key.
    if dropped and has_key:
        # The server first lists the primary key, or the unique index that acts as one.
        _, _, key, *_ = backend.query_rows(f"SHOW INDEX FROM {statement.table}")[0]
        if key.lower() in dropped:
            return True
    is_required = {name: bool(required) for name, required, _ in columns}
    return any(
        _changes_null(action, is_required, if_unknown=if_unknown) for action in actions
    )


def _changes_null(
    action: ParsedStatement, is_required: Mapping[str, bool], *, if_unknown: bool
) -> bool:
    change = action.search(_REDEFINES_COLUMN)
    column = unquote(action.unmask(change["column"])).lower() if change else ""
    if column not in is_required:
        return if_unknown
    return is_required[column] != bool(action.search(r"\bNOT NULL\b"))


def _without_method(statement: ParsedStatement) -> ParsedStatement:
    masked = re.sub(_METHOD_CLAUSE, "", statement.masked, flags=re.IGNORECASE)
    # If the clauses came first, the next action's comma is now after the table's name.
    masked = re.sub(r"^(ALTER TABLE \S+?) ?, ?", r"\1 ", masked, flags=re.IGNORECASE)
    return replace(statement, masked=masked)


def remove_method(sql: str) -> str:
    """Return a statement without any ALGORITHM and LOCK clauses of its own."""
    if online.takes_algorithm(sql):
        return sql  # Parsing would drop the marker that online.session_for() needs.
    [statement] = parse(sql, "mysql")
    return _without_method(statement).sql


@contextmanager
def preventing(backend: Backend, options: EditorOptions) -> Iterator[None]:
    """Keep the connection's statements from losing rows, including the project's."""
    wrappers = backend.connection.execute_wrappers
    wrapper = _RebuildPreventer(backend, options)
    # Go first, so that the lock timeout and the log see what's really sent.
    wrappers.insert(0, wrapper)
    try:
        yield
    finally:
        wrappers.remove(wrapper)


class _RebuildPreventer:
    """An execute wrapper that makes a rebuild either instant or a copy."""

    def __init__(self, backend: Backend, options: EditorOptions) -> None:
        self.backend = backend
        self.connection = backend.connection
        self.options = options

    def __call__(
        self,
        execute: Callable[..., Any],
        sql: Any,
        params: Any,
        many: bool,
        context: Any,
    ) -> Any:
        script = force_str(sql, errors="replace")
        if many or not self._is_at_risk(script):
            return execute(sql, params, many, context)
        if params is not None:
            script = self.backend.interpolate(script, params)
        script = as_read(self.backend, script)

        def send(statement: str) -> Any:
            return execute(statement, None, many, context)

        statements = [statement.sql for statement in parse(script, "mysql")]
        if len(statements) == 1:
            return self._avoid_rebuild(send, script)
        # Each statement in a script may need several attempts, so send them one by one.
        for statement in statements:
            if self._is_at_risk(statement):
                self._avoid_rebuild(send, statement)
            else:
                send(statement)
        return None

    def _is_at_risk(self, sql: str) -> bool:
        if not may_lose_rows(self.backend, sql):
            return False
        if self.options.accepts_rebuilds and not online.takes_algorithm(sql):
            return False
        # An empty table is only safe if there are no clients that could fill it.
        [statement, *others] = parse(as_read(self.backend, sql), "mysql")
        if self.options.may_have_rows or others:
            return True
        return bool(self.backend.query_rows(f"SELECT 1 FROM {statement.table} LIMIT 1"))

    def _avoid_rebuild(self, send: Callable[[str], Any], sql: str) -> Any:
        sql = remove_method(sql)
        takes_algorithm = online.takes_algorithm(sql)
        if takes_algorithm:
            try:
                return send(Algorithm.INSTANT.add_to(sql))
            except DatabaseError as error:
                if not online.is_rejection(error):
                    raise
        if online.is_guarded(self.connection, self.options, sql):
            # The plan couldn't foresee this, for example because Python code sent it.
            raise NotSupportedError(
                f"{online.describe_refusal(sql)}\n{UPGRADE} {online.ACCEPT_LOCK}"
            )
        with _copying_as_is(self.connection, sql):
            if takes_algorithm:
                return send(Algorithm.COPY.add_to(sql))
            with session.changing(self.connection, "old_alter_table", lambda _: 1):
                return send(sql)


@contextmanager
def _copying_as_is(connection: BaseDatabaseWrapper, sql: str) -> Iterator[None]:
    """Let a copy keep orphaned rows and zero dates, as a rebuild in place would."""
    with ExitStack() as stack:
        change = partial(session.changing, connection)
        if not online.matches(sql, r"\b(REFERENCES|CONVERT TO)\b"):
            stack.enter_context(change("foreign_key_checks", lambda _: 0))
        if not online.matches(sql, _COMPUTES_VALUES):
            stack.enter_context(change("sql_mode", session.allow_legacy_values))
        yield
