"""Detect statements that invalidate a prebuilt index, constraint or shadow column.

A prebuilt object is one that was created ahead of its migration. For example, an
interrupted run may leave a prebuilt index behind, and a later migration may rename the
indexed column. ``migrate`` drops the index before renaming the column.

Throughout this module, ``editor`` is a schema editor that's only used for Django's SQL
templates.
"""

import re

from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from syzygy.analysis.sql import text
from syzygy.analysis.sql.text import unquote
from syzygy.database.backends.statements import Statement
from syzygy.database.journal.records import Entry, EntryKind

# Matches SQL that creates, alters or drops a table. It deliberately matches inside
# string literals too, since they may hold a function body or dynamic SQL that gets
# executed.
_TABLE_DDL = re.compile(r"\b(CREATE|ALTER|DROP)\s+TABLE\b", re.IGNORECASE)


def find_quoted_names(sql: str) -> set[str]:
    """Return the quoted identifiers in Django-generated SQL, without their quotes."""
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
    """Return whether a statement may change what a table or column name refers to.

    This is true if it renames or drops the table, or renames one of its columns. SQL
    that doesn't come from one of Django's templates, such as a ``RunSQL``, counts if it
    mentions the table and contains CREATE TABLE, ALTER TABLE or DROP TABLE.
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


def invalidates_object(
    editor: BaseDatabaseSchemaEditor, statement: Statement, entry: Entry
) -> bool:
    """Return whether a prebuilt object has to be dropped before a statement runs."""
    kind, table, _ = entry.key
    if kind is EntryKind.PREBUILT_COLUMN:
        return _conflicts_with_column(editor, statement, entry)
    if redefines_table(editor, statement, table):
        # After the statement, the table and column names that the object was built with
        # may refer to something else. A prebuilt index could then be used for the wrong
        # column, and a shadow column's sync trigger would fail.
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
    """Return whether a prebuilt column has to be dropped before a statement runs.

    A prebuilt column is one that was added ahead of its migration. It's only dropped if
    the statement renames its table or gives its name to another column. Otherwise it's
    kept, since it may hold real data if someone finished its migration by hand.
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
    """Return whether a statement may drop the original of a copied index or constraint.

    To change a column's type online, Syzygy builds a *shadow column* of the new type
    and copies the column's indexes and constraints to it. ``entry`` records one of
    these copies. If the original is dropped, the copy has to be dropped too.
    """
    original = entry.definition["name"]
    if not statement.template:
        return original in statement.sql and "DROP" in statement.sql.upper()
    if entry.key.kind is EntryKind.PREBUILT_INDEX:
        name = unquote(statement.get_placeholder("name"))
        return statement.drops_by_name and name == original
    # For a foreign key, the name in ``entry`` may not be that of the original
    # constraint. Since the names can't be compared, assume that any DROP CONSTRAINT on
    # the table may drop the original.
    is_same_table = statement.table == entry.key.table
    return is_same_table and statement.matches(r"\bDROP CONSTRAINT\b")
