"""Which statements invalidate an index, a constraint or a shadow column that is built ahead.

``backfill`` doesn't build what a pending statement invalidates, and ``migrate`` drops
what one of its own statements does. ``editor`` is a class of schema editors, which has
Django's templates.
"""

import re
from typing import Any

from syzygy.backends.statements import Statement, unquote
from syzygy.journal import Kind, TemporaryChange

_QUOTED_NAME = re.compile(r'"[^"]+"|`[^`]+`')


def find_names(sql: str) -> set[str]:
    """Return the names that a statement of Django's has in quotes, without these."""
    return {unquote(name) for name in _QUOTED_NAME.findall(sql)}


def find_changed_columns(editor: Any, statement: Statement) -> set[str]:
    """Return the columns that a statement adds, drops, alters or backfills."""
    if statement.template == editor.sql_alter_column:
        return find_names(statement.get("changes"))
    templates = {
        editor.sql_create_column,
        editor.sql_delete_column,
        editor.sql_update_with_default,
    }
    return (
        find_names(statement.get("column"))
        if statement.template in templates
        else set()
    )


def redefines_table(editor: Any, statement: Statement, table: str) -> bool:
    """Return whether the name of a table, or of any column, may stand for another one afterwards.

    That has to be assumed of DDL that Django hasn't built from a template, such as
    ``RunSQL``.
    """
    if not statement.template:
        pattern = rf"\b{re.escape(table)}\b"
        is_named = re.search(pattern, statement.sql, re.IGNORECASE) is not None
        return is_named and statement.matches(r"\b(CREATE|ALTER|DROP) TABLE\b")
    templates = {
        editor.sql_rename_column,
        editor.sql_rename_table,
        editor.sql_delete_table,
    }
    tables = {statement.table, unquote(statement.get("new_table"))}
    return statement.template in templates and table in tables


def invalidates_statement(editor: Any, statement: Statement, other: Statement) -> bool:
    """Return whether a statement changes a table or a column that another one names."""
    tables = {other.table, unquote(other.get("to_table"))} - {""}
    if any(redefines_table(editor, statement, table) for table in tables):
        return True
    changed = find_changed_columns(editor, statement)
    is_target = statement.table == unquote(other.get("to_table"))
    if is_target and unquote(other.get("to_column")) in changed:
        return True
    named = find_names(other.sql.partition(" REFERENCES ")[0])
    return statement.table == other.table and not changed.isdisjoint(named)


def drops_constraint(statement: Statement) -> bool:
    """Return whether a statement drops a constraint or an index."""
    return "DROP " in statement.template and "name" in statement.parts


def invalidates_object(editor: Any, statement: Statement, row: TemporaryChange) -> bool:
    """Return whether a prebuilt object has to be dropped before a statement runs."""
    kind, table, name = row.key
    if kind is Kind.PREBUILT_COLUMN:
        # Only if it is in the way: it is in use if its migration was completed by hand.
        is_added = statement.template == editor.sql_create_column
        new_name = unquote(statement.get("column" if is_added else "new_column"))
        is_moved = statement.template == editor.sql_rename_table
        return statement.table == table and (new_name == name or is_moved)
    if redefines_table(editor, statement, table):
        # An index would be adopted on the wrong column, and a trigger would fail.
        return True
    if kind is Kind.RETYPED_COLUMN:
        changed = find_changed_columns(editor, statement)
        return statement.table == table and row.definition["name"] in changed
    return _may_drop_original(statement, row)


def _may_drop_original(statement: Statement, row: TemporaryChange) -> bool:
    """Return whether an index or a constraint of a shadow column may outlive its original."""
    original = row.definition["name"]
    if not statement.template:
        return original in statement.sql and statement.matches(r"\bDROP\b")
    if row.key.kind is Kind.PREBUILT_INDEX:
        return (
            drops_constraint(statement) and unquote(statement.get("name")) == original
        )
    # The copy of a foreign key has another name than the original.
    return statement.table == row.key.table and statement.matches(
        r"\bDROP CONSTRAINT\b"
    )
