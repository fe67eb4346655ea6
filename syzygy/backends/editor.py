"""What Syzygy adds to Django's schema editor on every server."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from django.core.management import CommandError

from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Statement
from syzygy.internals import EditorHooks
from syzygy.stages.fields import has_computed_default

# Django formats these templates with "%", so that their statements are plain strings.
PLAIN_TEMPLATES = (
    "sql_alter_column",
    "sql_create_column",
    "sql_delete_column",
    "sql_delete_table",
    "sql_rename_column",
    "sql_rename_table",
    "sql_update_with_default",
)


class _FilledTemplate(str):
    """The text of a statement, with the attributes that Django's ``Statement`` has."""

    template: str
    parts: Mapping[str, Any]


class Template(str):
    """A template of Django's SQL whose statements remember their parts."""

    def __mod__(self, parts: Any) -> str:
        """Fill the template."""
        statement = _FilledTemplate(super().__mod__(parts))
        statement.template = str(self)
        statement.parts = parts
        return statement


@dataclass(frozen=True)
class EditorOptions:
    """How a schema editor treats one migration.

    ``find_views`` returns the views that use a column, or a table if the column is
    ``None``. ``is_temporary`` tells that the editor makes or ends a temporary change,
    which must keep all that SQL has added to a table. With ``separates_constraints``, a
    new column gets its constraints by statements of their own, so that they can be
    built online.

    ``is_guarded`` tells whether the server is to refuse a statement rather than lock a
    table for long. Only MySQL and MariaDB can do that.

    ``replacements`` has a function for each statement whose work was done ahead, by the
    statement's key. It returns what runs instead, or ``None`` if the statement has to
    run after all.

    While SQL is collected, the statements are added to ``collected`` and to
    ``forecast``.
    """

    find_views: Callable[[str, str | None], list[str]] | None = None
    is_temporary: bool = False
    separates_constraints: bool = False
    is_guarded: Callable[[str], bool] = lambda table: False
    replacements: Mapping[str, Callable[[], Iterable[str] | None]] = field(
        default_factory=dict
    )
    collected: list[Statement] = field(default_factory=list)
    forecast: Forecast = field(default_factory=Forecast)


class Editor(EditorHooks):
    """A mixin for Django's schema editors, which follows its ``syzygy_options``."""

    syzygy_options: EditorOptions

    def execute(self, sql: Any, params: Any = ()) -> None:
        """Collect a statement, or run it, or run its remaining part."""
        if self.collect_sql:
            self._collect(sql, params)
            return
        replace = self.syzygy_options.replacements.get(str(sql))
        replacement = replace() if replace else None
        if replacement is None:
            super().execute(sql, params)
            return
        for statement in replacement:
            super().execute(statement, None)

    def _collect(self, sql: Any, params: Any) -> None:
        count = len(self.collected_sql)
        super().execute(sql, params)
        # The editor of a third-party backend may send several statements for one.
        for text in self.collected_sql[count:]:
            statement = Statement(
                sql=text.strip().removesuffix(";"),
                key=str(sql),
                template=getattr(sql, "template", ""),
                parts={
                    name: str(part) for name, part in getattr(sql, "parts", {}).items()
                },
            )
            self.syzygy_options.collected.append(statement)
            self.syzygy_options.forecast.add(statement)

    def effective_default(self, field: Any) -> Any:
        """Return the value that existing rows get for a field."""
        if has_computed_default(field):
            self._note_computed_default(field)
        return super().effective_default(field)

    def db_default_sql(self, field: Any) -> Any:
        """Return the SQL of a column's default, and its parameters."""
        if getattr(field.db_default, "is_computed", False):
            self._note_computed_default(field)
        return super().db_default_sql(field)

    def _note_computed_default(self, field: Any) -> None:
        self.syzygy_options.forecast.add_caveat(
            f"a function computes the default of {field.column}"
        )

    def delete_model(self, model: Any, **options: Any) -> None:
        """Drop a table. Raises ``CommandError`` if a view uses it."""
        # SQLite's editor also drops a table that it has just copied, and passes this
        # option then.
        if options.get("handle_autom2m", True):
            self._refuse_if_used_by_view(model._meta.db_table, None)
        super().delete_model(model, **options)

    def remove_field(self, model: Any, field: Any) -> None:
        """Drop a column. Raises ``CommandError`` if a view uses it."""
        if field.column and not field.many_to_many:
            self._refuse_if_used_by_view(model._meta.db_table, field.column)
        super().remove_field(model, field)
        self.syzygy_options.forecast.dropped_columns.add(
            (model._meta.db_table, field.column)
        )

    def alter_field(
        self, model: Any, old_field: Any, new_field: Any, strict: bool = False
    ) -> None:
        """Alter a column."""
        super().alter_field(model, old_field, new_field, strict)
        if old_field.column != new_field.column:
            dropped_columns = self.syzygy_options.forecast.dropped_columns
            dropped_columns.add((model._meta.db_table, old_field.column))

    def _refuse_if_used_by_view(self, table: str, column: str | None) -> None:
        # On PostgreSQL, Django drops tables with CASCADE, and before version 6.0
        # columns as well, so the view would vanish. MySQL and SQLite would keep a view
        # that no longer works.
        find_views = self.syzygy_options.find_views
        if find_views and (views := find_views(table, column)):
            what = f"column {table}.{column}" if column else f"table {table}"
            raise CommandError(
                f"The {what} wasn't dropped, because a view uses it: {', '.join(views)}.\n"
                "Change or drop the view, for example with RunSQL in an earlier migration, and run "
                "the command again."
            )
