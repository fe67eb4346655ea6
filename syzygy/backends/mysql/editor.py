"""What Syzygy adds to Django's schema editor on MySQL and MariaDB."""

import re
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

from django.db.models import NOT_PROVIDED, DateField, TimeField, Value
from django.utils import timezone

from syzygy import internals
from syzygy.backends.base import Backend
from syzygy.backends.editor import Editor
from syzygy.backends.mysql import online
from syzygy.backends.statements import Statement
from syzygy.internals import Fragment
from syzygy.stages.fields import get_kind

# What SQL may have added to a column, and a MODIFY from the model would remove.
_FIND_ATTRIBUTES = """
    SELECT nullif(collation_name, table_collation), column_comment, extra
    FROM information_schema.columns JOIN information_schema.tables USING (table_schema, table_name)
    WHERE table_schema = database() AND table_name = %s AND column_name = %s
"""
_LITERAL_DEFAULT_OF_TEXT = re.compile(
    r"^(\w*text) DEFAULT ('.*')((?: NOT)? NULL)$", re.DOTALL
)


@dataclass(frozen=True)
class _LiteralDefault:
    """A ``db_default`` whose SQL is used as it is. Django would put it in parentheses."""

    sql: str


def _with_default(field: Any, sql: str, *, null: bool) -> Any:
    """Return a copy of a field that has only this default, so that Django updates no rows."""
    changed = copy(field)
    options = {
        "db_default": _LiteralDefault(sql),
        "default": NOT_PROVIDED,
        "null": null,
    }
    internals.set_field_options(changed, options)
    return changed


def _defaults_to_now(field: Any) -> bool:
    is_automatic = getattr(field, "auto_now", False) or getattr(
        field, "auto_now_add", False
    )
    is_now = is_automatic or field.default is timezone.now
    return is_now and isinstance(field, (DateField, TimeField))


def _has_temporary_default(field: Any) -> bool:
    return hasattr(field.db_default, "purpose")


class MySQLEditor(Editor):
    """Keeps statements online, and handles temporary defaults where Django's SQL won't do."""

    def execute(self, sql: Any, params: Any = ()) -> None:
        """Collect a statement, or run it. On a guarded table it runs online or not at all."""
        if self.collect_sql:
            super().execute(sql, params)
            return
        text = str(sql)
        table = Statement(text).table
        with online.session_for(self.connection, text):
            if online.takes_algorithm(text) and self.syzygy_options.is_guarded(table):
                self._execute_online(text, params, table)
            else:
                super().execute(sql, params)

    def _execute_online(self, sql: str, params: Any, table: str) -> None:
        execute = partial(super().execute, params=params)
        answer = online.execute_online(self.connection, sql, execute)
        if isinstance(answer, online.Refusal):
            answer.error.add_note(
                f"This statement wasn't run, because it would block writes to {table}, which is "
                f"larger than MIGRATION_LONG_LOCK_LIMIT: {sql}\n"
                "To accept the lock, run the command again with --allow-long-locks."
            )
            raise answer.error

    def add_field(self, model: Any, field: Any) -> None:
        """Add a column. One with a temporary default is added without copying the table.

        MySQL copies it for a new column whose default is an expression, and for text
        that is the only kind of default. But it can instantly give such a default to an
        existing column.
        """
        default = field.db_default
        is_constant = isinstance(default, Value)
        is_text = self.is_large_object(field)
        if not _has_temporary_default(field):
            super().add_field(model, field)
        elif not is_constant and _defaults_to_now(field):
            self._add_timestamp(model, field)
        elif is_constant and is_text and default.value is None:
            super().add_field(model, _with_default(field, "NULL", null=field.null))
        elif is_constant and is_text and default.value in ("", b""):
            self._add_empty_text(model, field)
        else:
            super().add_field(model, field)

    def _add_timestamp(self, model: Any, field: Any) -> None:
        # Existing rows get Django's value, and so do those inserted before the second
        # statement.
        timestamp = self.quote_value(self.effective_default(field))
        super().add_field(model, _with_default(field, timestamp, null=field.null))
        default, params = self.db_default_sql(field)
        change = f"ALTER COLUMN {self.quote_name(field.column)} SET DEFAULT {default}"
        self._alter_table(model, change, params)

    def _add_empty_text(self, model: Any, field: Any) -> None:
        if getattr(self.connection, "mysql_is_mariadb", False):
            super().add_field(model, _with_default(field, "''", null=field.null))
            return
        # Outside of strict mode, MySQL discards DEFAULT '' with a warning, but notes
        # that an INSERT may omit the column. So the old release can insert rows before
        # the second statement. NOT NULL gives the existing rows ''. If the field is
        # nullable, the second statement rebuilds the table without blocking it, where
        # Django would update all rows at once.
        super().add_field(
            model, _with_default(field, f"'' {online.NOT_STRICT}", null=False)
        )
        final_field = _with_default(field, "('')", null=field.null)
        definition, params = self.column_sql(model, final_field)
        self._alter_table(
            model, f"MODIFY {self.quote_name(field.column)} {definition}", params
        )

    def _alter_table(self, model: Any, changes: str, params: Any) -> None:
        parts = {"table": self.quote_name(model._meta.db_table), "changes": changes}
        self.execute(self.sql_alter_column % parts, params or None)

    def db_default_sql(self, field: Any) -> Any:
        """Return the SQL of a column's default, and its parameters."""
        if isinstance(field.db_default, _LiteralDefault):
            return field.db_default.sql, []
        return super().db_default_sql(field)

    def quote_value(self, value: Any) -> str:
        """Return the SQL of a value. For some types Django returns bytes."""
        if isinstance(value, bytes):
            return f"x'{value.hex()}'"
        quoted: str | bytes = super().quote_value(value)
        return quoted.decode() if isinstance(quoted, bytes) else quoted

    def get_default_change(
        self,
        build: Callable[[], Fragment],
        model: Any,
        fields: tuple[Any, Any],
        *,
        drop: bool,
    ) -> Fragment:
        """Return the clause that changes the default of a column."""
        old_field, new_field = fields
        # After DROP DEFAULT, a column that allows NULL has no default at all, not even
        # NULL.
        sets_null = drop and new_field.null
        if self.is_large_object(new_field) and (
            sets_null or _has_temporary_default(new_field)
        ):
            # MySQL has no SET DEFAULT for these types. NULL or NOT NULL changes in
            # another clause.
            field = copy(new_field)
            field.null = old_field.null
            definition, params = self.column_sql(model, field)
            definition = str(definition).replace(" UNIQUE", "")
            if field.db_comment:  # Django formats the statement later.
                comment = self.quote_value(field.db_comment)
                definition = definition.replace(comment, comment.replace("%", "%%"))
            sql = f"MODIFY {self.quote_name(field.column)} {definition}"
            return self._keep_attributes(model, old_field, sql), list(params or ())
        if sets_null:
            return (
                f"ALTER COLUMN {self.quote_name(new_field.column)} SET DEFAULT NULL",
                [],
            )
        return build()

    def amend_column_type(self, field: Any, definition: str) -> str:
        """Correct a temporary default, which Django writes for the column's old type."""
        if not _has_temporary_default(field):
            return definition
        # MySQL accepts the default of a text column only as an expression.
        definition = _LITERAL_DEFAULT_OF_TEXT.sub(r"\1 DEFAULT (\2)\3", definition)
        return definition.replace("%", "%%")  # Django formats the statement later.

    def amend_column_change(self, model: Any, field: Any, sql: str) -> str:
        """In a temporary change, keep the column attributes that were added with raw SQL."""
        return (
            self._keep_attributes(model, field, sql)
            if self.syzygy_options.is_temporary
            else sql
        )

    def _keep_attributes(self, model: Any, field: Any, sql: str) -> str:
        """Add to a MODIFY clause what the column has, and the clause would remove."""
        backend = Backend(self.connection)
        rows = backend.query_rows(_FIND_ATTRIBUTES, model._meta.db_table, field.column)
        for collation, comment, extra in rows:
            if collation and " COLLATE " not in sql and get_kind(field) == "text":
                sql += f" COLLATE {self.quote_name(collation)}"
            if on_update := re.search(r"on update \w+(\(\d?\))?", extra, re.IGNORECASE):
                sql += f" {on_update[0]}"
            if comment and " COMMENT " not in sql:
                sql += f" COMMENT {self.quote_value(comment).replace('%', '%%')}"
        return sql
