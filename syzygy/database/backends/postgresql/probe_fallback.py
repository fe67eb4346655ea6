"""Recognize ALTER TABLE statements that won't rewrite a table, without running them.

This is the fallback for when a statement can't be tested on an empty copy (see
``probe.py``), for example because this user can't create temporary tables. The rules
come from "ALTER TABLE" in the PostgreSQL manual. When in doubt, they assume a rewrite.
"""

import re
from collections.abc import Sequence

from syzygy.analysis.sql.locks import get_locking
from syzygy.analysis.sql.text import NAME, ParsedStatement, parse, unquote
from syzygy.database.backends.base import Backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.statements import Statement

# Types that can be widened in place. With no size given, their size is unlimited.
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
# These functions aren't volatile: they return the same value throughout a statement.
_CURRENT_TIME = re.compile(
    r"\b(?:now|statement_timestamp|transaction_timestamp)\(\)", re.IGNORECASE
)
# Get a column's type, but return nothing if even widening it might make PostgreSQL read
# the rows. That's the case if:
#
# - The column has a check constraint, which would be revalidated.
# - It's used by an expression, partial, or invalid index, which would be rebuilt.
# - It has a non-default collation. Changing the type resets that, which would rebuild
#   any index on the column.
# - The table has partitions or child tables, which may have their own checks and
#   indexes.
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
    """Return whether an ALTER TABLE's type and default changes only touch the catalog.

    Such changes don't read or rewrite any rows. ``forecast`` holds the statements that
    are planned to run before this one.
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
    """Return the type a column will have after the planned statements, if known.

    ``column`` is quoted.
    """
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
    """Return the ALTER TABLE actions and other statements that mention a column."""
    actions = []
    for statement in statements:
        for parsed in parse(statement.sql, "postgresql"):
            actions += parsed.get_actions() or [parsed]
    mention = re.compile(rf"\b{re.escape(unquote(column))}\b", re.IGNORECASE)
    return [action for action in actions if mention.search(action.sql)]


def _is_widening(old_type: str, new_type: str) -> bool:
    """Return whether a type change only raises or removes the size limit."""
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
