"""Keeps what a table has beyond its model when Django copies the table on SQLite.

SQLite alters most columns by creating the table anew from the model. Django loses everything else
in the process. A rollout must not lose its sync triggers that way, and a temporary change, for
which Django wouldn't have copied the table at all, must not lose anything.
"""

import re
from typing import Any

from django.core.management import CommandError

from syzygy.schema import fetch, triggers, views
from syzygy.stages.fields import leave_out

_FIND_OBJECTS = """
    SELECT type, name, sql FROM sqlite_master
    WHERE tbl_name = %s AND type IN ('index', 'trigger') AND sql IS NOT NULL
"""
# How Django ends the name of an index for db_index, unique_together or index_together.
_GENERATED_NAME = re.compile(r"[0-9a-f]{8}(_uniq|_idx)?$")


class Editor(views.Editor):
    """Django's schema editor. ``is_temporary`` tells that it makes or ends a temporary change."""

    is_temporary = False

    def _remake_table(self, model: Any, *args: Any, **options: Any) -> None:
        if self.is_temporary:
            self._refuse_unknown_columns(model)
        objects = fetch(self.connection, _FIND_OBJECTS, model._meta.db_table)
        kept = {name: sql for kind, name, sql in objects if self._is_kept(model, kind, name)}
        if new := options.get("create_field"):  # Else SQLite would copy a missing column.
            leave_out(model, new.name)
        # Otherwise SQLite refuses to rename the copy while a view lacks the original.
        fetch(self.connection, "PRAGMA legacy_alter_table = ON")
        try:
            super()._remake_table(model, *args, **options)  # type: ignore[misc]
        finally:
            self.connection.connection.execute("PRAGMA legacy_alter_table = OFF")
        objects = fetch(self.connection, _FIND_OBJECTS, model._meta.db_table)
        existing = {name for _, name, _ in objects}
        for name, sql in kept.items():
            if name not in existing:
                self.execute(sql, None)

    def _is_kept(self, model: Any, kind: str, name: str) -> bool:
        if kind == "trigger" or name.startswith(triggers.INDEX):
            return True
        declared = {each.name for each in (*model._meta.indexes, *model._meta.constraints)}
        return self.is_temporary and name not in declared and not _GENERATED_NAME.search(name)

    def _refuse_unknown_columns(self, model: Any) -> None:
        table = model._meta.db_table
        known = {field.column.lower() for field in model._meta.local_concrete_fields}
        for (column,) in fetch(self.connection, "SELECT name FROM pragma_table_xinfo(%s)", table):
            if column.lower() not in known:
                raise CommandError(
                    f"SQLite has to copy {table} for a temporary change, and would lose its column "
                    f"{column}, which the model lacks.\n"
                    "Add a field for that column, or drop the column, and run the command again."
                )
