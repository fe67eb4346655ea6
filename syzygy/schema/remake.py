"""Keeps what a table has beyond its model when Django copies the table on SQLite.

SQLite alters most columns by creating the table anew from the model. Django loses everything else
in the process. A rollout must not lose its sync triggers that way. A temporary change, for which
Django wouldn't have copied the table at all, also keeps the columns and indexes that the model
lacks: SQL or a newer release has added them.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db.models import Field

from syzygy.schema import fetch, triggers, views
from syzygy.stages.fields import leave_out

_FIND_OBJECTS = """
    SELECT type, name, sql FROM sqlite_master WHERE tbl_name = %s AND sql IS NOT NULL
"""
# How Django ends the name of an index for db_index, unique_together or index_together.
_GENERATED_NAME = re.compile(r"[0-9a-f]{8}(_uniq|_idx)?$")
# A string, a quoted name, a comment, a word, or any other character.
_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]|--[^\n]*|/\*.*?\*/|\w+|.""", re.DOTALL)


class _UnknownColumn(Field):
    """A column that the model lacks. ``definition`` is its SQL, without the name."""

    definition = ""

    def db_type(self, connection: Any) -> str:
        return self.definition


class Editor(views.Editor):
    """Django's schema editor. ``is_temporary`` tells that it makes or ends a temporary change."""

    is_temporary = False

    def column_sql(self, model: Any, field: Any, include_default: bool = False) -> Any:
        """Return the definition of a column, and its parameters."""
        if isinstance(field, _UnknownColumn):
            return field.definition, []
        return super().column_sql(model, field, include_default)

    def _remake_table(self, model: Any, *args: Any, **options: Any) -> None:
        unknown = self._find_unknown_columns(model) if self.is_temporary else []
        kept = {
            name: sql
            for kind, name, sql in fetch(self.connection, _FIND_OBJECTS, model._meta.db_table)
            if kind == "trigger" or (kind == "index" and self._keeps_index(model, name, unknown))
        }
        if new := options.get("create_field"):  # Else SQLite would copy a missing column.
            leave_out(model, new.name)
        with _with_fields(model, unknown), self._ignoring_views():
            super()._remake_table(model, *args, **options)  # type: ignore[misc]
        objects = fetch(self.connection, _FIND_OBJECTS, model._meta.db_table)
        existing = {name for _, name, _ in objects}
        for name, sql in kept.items():
            if name not in existing:
                self.execute(sql, None)

    @contextmanager
    def _ignoring_views(self) -> Iterator[None]:
        """Let SQLite rename the copy, although a view lacks the original table for a moment."""
        self.connection.connection.execute("PRAGMA legacy_alter_table = ON")
        try:
            yield
        finally:
            self.connection.connection.execute("PRAGMA legacy_alter_table = OFF")

    def _keeps_index(self, model: Any, name: str, unknown: list[_UnknownColumn]) -> bool:
        if name.startswith(triggers.INDEX):
            return True
        declared = {each.name for each in (*model._meta.indexes, *model._meta.constraints)}
        if not self.is_temporary or name in declared:
            return False
        columns = fetch(self.connection, "SELECT name FROM pragma_index_info(%s)", name)
        has_unknown_column = any((field.db_column,) in columns for field in unknown)
        return has_unknown_column or not _GENERATED_NAME.search(name)

    def _find_unknown_columns(self, model: Any) -> list[_UnknownColumn]:
        table = model._meta.db_table
        known = {field.column.lower() for field in model._meta.local_concrete_fields}
        columns = fetch(self.connection, "SELECT name, hidden FROM pragma_table_xinfo(%s)", table)
        objects = fetch(self.connection, _FIND_OBJECTS, table)
        [create] = [sql for kind, _, sql in objects if kind == "table"]
        fields = []
        # The columns come first in CREATE TABLE, and the table's constraints after them.
        for (name, is_generated), definition in zip(columns, _split_columns(create), strict=False):
            if name.lower() not in known:
                field: Any = _UnknownColumn(db_column=name)
                field.definition, field.generated = definition, bool(is_generated)
                fields.append(field)
        return fields


@contextmanager
def _with_fields(model: Any, fields: list[_UnknownColumn]) -> Iterator[None]:
    """Add fields to a model until the end of the block."""
    names = [f"syzygy_unknown_{number}" for number in range(len(fields))]
    for name, field in zip(names, fields, strict=True):
        field.contribute_to_class(model, name)
    try:
        yield
    finally:
        for name in names:
            leave_out(model, name)


def _split_columns(create_table: str) -> Iterator[str]:
    """Yield each comma-separated definition in a CREATE TABLE statement, without its first word."""
    depth = 0
    words: list[str] = []
    for word in _TOKEN.findall(create_table):
        if depth == 1 and word in {",", ")"}:
            yield "".join(words[1:]).strip()
            words = []
        elif depth >= 1 and not word.startswith(("--", "/*")) and (words or word.strip()):
            words.append(word)
        if word == "(":
            depth += 1
        elif word == ")":
            depth -= 1
