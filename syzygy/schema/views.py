"""Stops a migration that would drop a table or a column which a view uses.

On PostgreSQL, Django drops tables with CASCADE, and before version 6.0 columns as well, so the
view would vanish without a message. MySQL and SQLite would keep a view that no longer works.
"""

import re
import sqlite3
from typing import Any

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from syzygy.schema import fetch

_FIND_ON_POSTGRESQL = """
    SELECT DISTINCT rule.ev_class::regclass::text
    FROM pg_depend dep
    JOIN pg_rewrite rule ON (dep.classid, dep.objid) = ('pg_rewrite'::regclass, rule.oid)
    LEFT JOIN pg_attribute att ON (att.attrelid, att.attnum) = (dep.refobjid, dep.refobjsubid)
    WHERE (dep.refclassid, dep.refobjid) = ('pg_class'::regclass, to_regclass(%s))
    AND rule.ev_type = '1' AND (%s::text IS NULL OR att.attname = %s::name)
"""
_FIND_ON_MYSQL = """
    SELECT table_name, view_definition, database() FROM information_schema.views
    WHERE locate(%s, view_definition) > 0
"""


class Editor(BaseDatabaseSchemaEditor):
    """Django's schema editor, which looks for views before it drops a table or a column."""

    protects_views = False

    def delete_model(self, model: Any, **options: Any) -> None:
        """Drop a table. Raises ``CommandError`` if a view uses it."""
        # SQLite's editor also drops a table that it has just copied, and passes this option then.
        if options.get("handle_autom2m", True):
            self._refuse_if_used(model._meta.db_table, None)
        super().delete_model(model, **options)

    def remove_field(self, model: Any, field: Any) -> None:
        """Drop a column. Raises ``CommandError`` if a view uses it."""
        if field.column and not field.many_to_many:
            self._refuse_if_used(model._meta.db_table, field.column)
        super().remove_field(model, field)

    def _refuse_if_used(self, table: str, column: str | None) -> None:
        if not self.protects_views:
            return
        if views := find_views(self.connection, table, column):
            what = f"column {table}.{column}" if column else f"table {table}"
            raise CommandError(
                f"The {what} wasn't dropped, because a view uses it: {', '.join(views)}.\n"
                "Change or drop the view, for example with RunSQL in an earlier migration, and run "
                "the command again."
            )


def find_views(connection: BaseDatabaseWrapper, table: str, column: str | None) -> list[str]:
    """Return the names of the views that use a column, or any part of a table if it is ``None``."""
    if connection.vendor == "postgresql":
        quoted = connection.ops.quote_name(table)
        return sorted(
            row[0] for row in fetch(connection, _FIND_ON_POSTGRESQL, quoted, column, column)
        )
    if connection.vendor == "mysql":
        return _find_on_mysql(connection, table, column)
    if connection.vendor == "sqlite":
        return _find_on_sqlite(connection, table, column)
    return []


def _find_on_mysql(connection: BaseDatabaseWrapper, table: str, column: str | None) -> list[str]:
    # The server stores a definition with each table as `database`.`table`, followed by its alias,
    # and with each column qualified by one of the two.
    views = []
    for name, definition, database in fetch(connection, _FIND_ON_MYSQL, f"`{table}`"):
        qualified = f"`{database}`.`{table}`"
        if qualified not in definition:
            continue
        aliases = re.findall(rf"{re.escape(qualified)} (`[^`]+`)", definition)
        prefixes = [f"`{table}`", *aliases]
        if column is None or any(f"{prefix}.`{column}`" in definition for prefix in prefixes):
            views.append(name)
    return sorted(views)


def _find_on_sqlite(connection: BaseDatabaseWrapper, table: str, column: str | None) -> list[str]:
    views = []
    for (name,) in fetch(connection, "SELECT name FROM sqlite_master WHERE type = 'view'"):
        columns = _find_read_columns(connection, name)
        if any(key[0] == table and column in {None, key[1]} for key in columns):
            views.append(name)
    return sorted(views)


def _find_read_columns(connection: BaseDatabaseWrapper, view: str) -> set[tuple[str, str]]:
    """Return the tables and columns that SQLite asks permission to read for a view."""
    columns = set()

    def authorize(action: int, table: str, column: str, *context: object) -> int:
        if action == sqlite3.SQLITE_READ:
            columns.add((table, column))
        return sqlite3.SQLITE_OK

    connection.connection.set_authorizer(authorize)
    try:
        connection.connection.execute(f"SELECT * FROM {connection.ops.quote_name(view)} LIMIT 0")
    except sqlite3.OperationalError as error:
        # A view that is already broken can't be broken by this migration.
        if not str(error).startswith("no such "):
            raise
    finally:
        connection.connection.set_authorizer(None)
    return columns
