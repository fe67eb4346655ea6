"""Recognizes changes that need no rewrite, for a role that can't try them on a copy.

The facts are from "ALTER TABLE" in PostgreSQL's manual. In doubt, the answer is no.
"""

import re
from collections.abc import Sequence

from syzygy.analysis.sql.locks import get_locking
from syzygy.analysis.sql.text import NAME, ParsedStatement, parse, unquote
from syzygy.database.backends.base import Backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.statements import Statement

# The types that can be widened in place. Without a limit, they store any value.
_TYPE = r"(?:text|varchar|character varying|numeric)(?: ?\([\d, ]+\))?"
_NEW_TYPE = (
    rf"^ALTER (?:COLUMN )?(?P<column>{NAME}) (?:SET DATA )?TYPE (?P<type>{_TYPE})"
    rf"(?: USING (?P<source>{NAME})::(?P=type))?$"
)
_NEW_COLUMN = (
    rf"^ADD COLUMN (?P<column>{NAME}) (?P<type>{_TYPE})"
    r"(?: DEFAULT \S+)?(?: NOT)? NULL$"
)
_SETS_DEFAULT_OR_NULL = rf"^ALTER (?:COLUMN )?{NAME} (?:SET|DROP) (?:DEFAULT|NOT NULL)"
# These functions have one value for the whole statement.
_CURRENT_TIME = re.compile(
    r"\b(?:now|statement_timestamp|transaction_timestamp)\(\)", re.IGNORECASE
)
# The type of a column, unless a new type makes the server read the rows: to validate a
# check, or to rebuild an index on an expression, or with another collation. Partitions
# may have checks and indexes of their own.
_FIND_PLAIN_TYPE = """
    SELECT format_type(atttypid, atttypmod)
    FROM pg_attribute
    JOIN pg_class c ON c.oid = attrelid
    JOIN pg_type t ON t.oid = atttypid
    WHERE attrelid = to_regclass(%s) AND attname = (parse_ident(%s))[1]::name
        AND attcollation = typcollation AND NOT relhassubclass
        AND NOT EXISTS (
            SELECT FROM pg_constraint
            WHERE conrelid = attrelid AND contype = 'c' AND attnum = ANY(conkey)
        )
        AND NOT EXISTS (
            SELECT FROM pg_index
            JOIN pg_depend ON (classid, objid) = ('pg_class'::regclass, indexrelid)
            WHERE indrelid = attrelid AND (refobjid, refobjsubid) = (attrelid, attnum)
                AND (indexprs IS NOT NULL OR indpred IS NOT NULL OR NOT indisvalid)
        )
"""


def keeps_rows(backend: Backend, statement: Statement, forecast: Forecast) -> bool:
    """Return whether the types and defaults of an ALTER TABLE change only the catalog.

    ``forecast`` has the statements that are planned before this statement.
    """
    parsed, *others = parse(statement.sql, "postgresql")
    if others or not parsed.get_actions():
        return False
    for action in parsed.get_actions():
        change = action.search(_NEW_TYPE)
        if change is None:
            if _may_rewrite(action):
                return False
            continue
        column = action.unmask(change["column"])
        if action.unmask(change["source"] or column) != column:
            return False
        old_type = _find_type(backend, statement.table, column, forecast)
        if old_type is None or not _is_widening(old_type, change["type"]):
            return False
    return True


def _may_rewrite(action: ParsedStatement) -> bool:
    with_constant_time = _CURRENT_TIME.sub("0", action.masked)
    sql = f"ALTER TABLE any_table {action.unmask(with_constant_time)}"
    return get_locking(sql, "postgresql").may_rewrite


def _find_type(
    backend: Backend, table: str, column: str, forecast: Forecast
) -> str | None:
    """Return the type of a quoted column after the planned statements, if known."""
    current_name = forecast.get_current_name(table)
    if current_name != table:
        return None
    column_type: str | None = backend.query_value(
        _FIND_PLAIN_TYPE, backend.quote(table), column
    )
    for action in _find_actions(forecast.get_statements(table), column):
        change = action.search(_NEW_COLUMN)
        if column_type and not change:
            change = action.search(_NEW_TYPE)
        if change and action.unmask(change["column"]) == column:
            column_type = change["type"]
        elif not action.search(_SETS_DEFAULT_OR_NULL):
            return None
    return column_type


def _find_actions(
    statements: Sequence[Statement], column: str
) -> list[ParsedStatement]:
    """Return the statements, or the actions of ALTER TABLE, that mention a column."""
    actions = []
    for statement in statements:
        for parsed in parse(statement.sql, "postgresql"):
            actions += parsed.get_actions() or [parsed]
    mention = re.compile(rf"\b{re.escape(unquote(column))}\b", re.IGNORECASE)
    return [action for action in actions if mention.search(action.sql)]


def _is_widening(old_type: str, new_type: str) -> bool:
    """Return whether a new type only raises or removes the limit of the old type."""
    if not re.fullmatch(_TYPE, old_type, re.IGNORECASE):
        return False
    if ("numeric" in old_type.lower()) != ("numeric" in new_type.lower()):
        return False
    old_limits = [int(number) for number in re.findall(r"\d+", old_type)]
    new_limits = [int(number) for number in re.findall(r"\d+", new_type)]
    if not new_limits:
        return True
    if not old_limits:
        return False
    old_size, *old_scale = old_limits
    new_size, *new_scale = new_limits
    return new_size >= old_size and new_scale == old_scale
