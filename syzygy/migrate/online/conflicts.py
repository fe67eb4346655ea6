"""Tells which statements invalidate a prebuilt index, constraint or shadow column.

``migrate`` drops an object that one of its own statements invalidates. The argument
``editor`` is a schema editor, which has Django's SQL templates.
"""

import re

from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from syzygy.analysis.sql import text
from syzygy.analysis.sql.text import unquote
from syzygy.database.backends.statements import Statement
from syzygy.database.journal.records import Entry, EntryKind

# Strings count as well, because the body of a function or dynamic SQL may be executed.
_TABLE_DDL = re.compile(r"\b(CREATE|ALTER|DROP)\s+TABLE\b", re.IGNORECASE)


def find_quoted_names(sql: str) -> set[str]:
    """Return the quoted names in SQL that Django has written, without the quotes."""
    quoted = text.find_captures(sql, text.PLACEHOLDER)
    return {unquote(name) for name in quoted if name.startswith(('"', "`"))}


def find_changed_columns(
    editor: BaseDatabaseSchemaEditor, statement: Statement
) -> set[str]:
    """Return the columns that a statement adds, drops, alters or backfills."""
    if statement.template == editor.sql_alter_column:
        return find_quoted_names(statement.get_placeholder("changes"))
    templates = {
        editor.sql_create_column,
        editor.sql_delete_column,
        editor.sql_update_with_default,
    }
    if statement.template in templates:
        return find_quoted_names(statement.quoted_column)
    return set()


def redefines_table(
    editor: BaseDatabaseSchemaEditor, statement: Statement, table: str
) -> bool:
    """Return whether a statement may change what a table's names refer to.

    Renaming or dropping the table does that, and so does renaming a column. It also has
    to be assumed of DDL that Django hasn't built from a template, such as ``RunSQL``.
    """
    if not statement.template:
        pattern = rf"\b{re.escape(table)}\b"
        if not re.search(pattern, statement.sql, re.IGNORECASE):
            return False
        return _TABLE_DDL.search(statement.sql) is not None
    templates = {
        editor.sql_rename_column,
        editor.sql_rename_table,
        editor.sql_delete_table,
    }
    if statement.template not in templates:
        return False
    new_table = unquote(statement.get_placeholder("new_table"))
    return table in {statement.table, new_table}


def drops_constraint(statement: Statement) -> bool:
    """Return whether a statement drops a constraint or an index."""
    return "DROP " in statement.template and "name" in statement.placeholders


def invalidates_object(
    editor: BaseDatabaseSchemaEditor, statement: Statement, entry: Entry
) -> bool:
    """Return whether an entry's prebuilt object must be dropped for a statement."""
    kind, table, _ = entry.key
    if kind is EntryKind.PREBUILT_COLUMN:
        return _conflicts_with_column(editor, statement, entry)
    if redefines_table(editor, statement, table):
        # An index would be taken over on the wrong column, and a trigger would fail.
        return True
    if kind is EntryKind.SHADOW_COLUMN:
        if statement.table != table:
            return False
        original = entry.definition["name"]
        return original in find_changed_columns(editor, statement)
    return _may_drop_original(statement, entry)


def _conflicts_with_column(
    editor: BaseDatabaseSchemaEditor, statement: Statement, entry: Entry
) -> bool:
    """Return whether a statement needs a prebuilt column's name, or renames its table.

    No other statement is a reason to drop the column, which is in use if its migration
    was completed by hand.
    """
    if statement.table != entry.key.table:
        return False
    if statement.template == editor.sql_rename_table:
        return True
    if statement.template == editor.sql_create_column:
        new_name = statement.quoted_column
    else:
        new_name = statement.get_placeholder("new_column")
    return unquote(new_name) == entry.key.column


def _may_drop_original(statement: Statement, entry: Entry) -> bool:
    """Return whether a statement may drop the original of an index or a constraint.

    The copy that was built for a shadow column must not outlive its original.
    """
    original = entry.definition["name"]
    if not statement.template:
        return original in statement.sql and "DROP" in statement.sql.upper()
    if entry.key.kind is EntryKind.PREBUILT_INDEX:
        name = unquote(statement.get_placeholder("name"))
        return drops_constraint(statement) and name == original
    # The copy of a foreign key has another name than the original.
    is_same_table = statement.table == entry.key.table
    return is_same_table and statement.matches(r"\bDROP CONSTRAINT\b")
