"""Two sets of columns in one table, of which each is computed from the other.

The old release knows one side of a conversion, the new release the other. Sync triggers
compute whichever side a release doesn't write, from Django's expressions. A renamed
column and its shadow column are the simplest case.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import names_digest
from django.db.models import BinaryField, BooleanField, Field, Model
from django.db.models.functions import Cast
from django.db.models.sql import Query

from syzygy.backends import get_backend
from syzygy.backends.base import Backend, SyncedSide
from syzygy.journal import ChangeStatus, Journal, Kind, TemporaryChange
from syzygy.output import say
from syzygy.rows import batches
from syzygy.rows.batches import Rows
from syzygy.rows.fields import get_column, get_field, get_key_columns
from syzygy.rows.verification import find_unverified_row, require_visible_rows
from syzygy.stages.fields import get_kind

# Maps the name of each field to the expression that computes it from the other side.
Side: TypeAlias = Mapping[str, Any]


@dataclass(frozen=True)
class Conversion:
    """A conversion on one database. ``model`` has the fields of both sides.

    ``forwards`` has an expression for each new field, and ``backwards`` has an
    expression for each old field. Each ``side`` argument is one of these two.
    """

    connection: BaseDatabaseWrapper
    model: type[Model]
    forwards: Side
    backwards: Side

    @property
    def backend(self) -> Backend:
        """The backend of the connection."""
        return get_backend(self.connection)

    @property
    def table(self) -> str:
        """The unquoted name of the table."""
        return str(self.model._meta.db_table)

    def get_fields(self, names: Collection[str]) -> list[Field]:
        """Return the model's fields with these names."""
        return [get_field(self.model, name) for name in names]

    def get_columns(self, names: Collection[str]) -> list[str]:
        """Return the unquoted columns of the fields with these names."""
        return [get_column(field) for field in self.get_fields(names)]

    def get_other_side(self, side: Side) -> Side:
        """Return ``backwards`` for ``forwards``, and the reverse."""
        if side is self.forwards:
            return self.backwards
        return self.forwards

    # The sync triggers.

    def find_trigger_name(self) -> str:
        """Return the name of the sync triggers, whether or not they exist."""
        columns = self.get_columns([*self.forwards, *self.backwards])
        columns_digest = names_digest(*sorted(columns), length=12)
        table_digest = names_digest(self.table, length=12)
        prefix = f"syzygy_convert_{columns_digest}_"
        name = prefix + table_digest
        # Existing triggers keep their name if their table is renamed.
        for trigger in self.backend.find_triggers(self.table):
            if trigger.startswith(prefix):
                return trigger[: len(name)]  # Without a suffix such as "_0".
        return name

    def find_record(self, journal: Journal) -> TemporaryChange | None:
        """Return the journal's entry for the sync triggers, or ``None``."""
        name = self.find_trigger_name()
        for change in journal.get_changes():
            key = change.key
            if key.kind is Kind.SYNC_TRIGGER and key.column == name:
                return change
        return None

    def is_backfilled(self, journal: Journal) -> bool:
        """Return whether the rows from before the sync triggers were converted."""
        record = self.find_record(journal)
        return record is not None and record.status is ChangeStatus.BACKFILLED

    def has_triggers(self) -> bool:
        """Return whether the sync triggers exist."""
        name = self.find_trigger_name()
        return name in self.backend.find_triggers(self.table)

    def is_in_sync(self) -> bool:
        """Return whether the backfill is complete, and the sync triggers exist."""
        journal = Journal(self.connection)
        return self.is_backfilled(journal) and self.has_triggers()

    def get_create_triggers_sql(self) -> list[str]:
        """Return the statements that create the sync triggers, or replace them."""
        name = self.find_trigger_name()
        old_is_missing = self._get_all_null_sql(self.backwards, prefix="NEW.")
        new_is_missing = self._get_all_null_sql(self.forwards, prefix="NEW.")
        old_fields = self.get_fields(self.backwards)
        if not all(field.null for field in old_fields):
            # The old release has a required field, so a row with NULL on both sides
            # comes from the new release.
            new_is_missing += f" AND NOT ({old_is_missing})"
        old = self._describe_side(self.backwards, old_is_missing)
        new = self._describe_side(self.forwards, new_is_missing)
        create = self.backend.get_create_triggers_sql(self.table, name, old, new)
        drop = self.backend.get_drop_triggers_sql(name)
        return [*drop, *create]

    def _describe_side(self, side: Side, is_missing: str) -> SyncedSide:
        """Return the SQL by which a sync trigger reads and writes a side."""
        backend = self.backend
        assignments = self._get_assignments(side, backend.sql_assign, alias="new")
        new_values = self._quote_columns(side, prefix="NEW.")
        old_values = self._quote_columns(side, prefix="OLD.")
        is_unchanged = self._get_all_same_sql(new_values, old_values)
        # A value that follows from the other side wasn't written by a release. A
        # trigger or the backfill has computed it.
        computed_values = self._compile_as_stored(side, alias="new")
        is_computed = self._get_all_same_sql(new_values, computed_values)
        return SyncedSide(
            assignments=backend.sql_assignment_separator.join(assignments),
            was_written=f"NOT (({is_unchanged}) OR ({is_computed}))",
            is_missing=is_missing,
        )

    # The rows.

    def check_rows(self, side: Side) -> None:
        """Raise ``CommandError`` if a side can't be computed for a row.

        Changes nothing. The table doesn't need to have the columns of that side yet.
        """
        rows = self._get_rows()
        warning = self.backend.conversion_warning
        if warning and rows.count() > batches.STRETCH:
            say(warning.format(table=self.table))
        try_batch = partial(self._store_temporarily, side)
        # The batches may be large, because they lock no row.
        batches.run_in_batches(rows, try_batch, smallest=batches.STRETCH)

    def require_visible_rows(self) -> None:
        """Raise ``CommandError`` if row-level security may hide rows of the table."""
        require_visible_rows(self.connection, self.table)

    def backfill(self, side: Side, *, only_empty: bool) -> None:
        """Compute one side from the other, in batches.

        With ``only_empty``, only the rows are updated in which all columns of the side
        are NULL. Raises ``CommandError`` with the first row that the database rejects.
        """
        rows = self._get_rows()
        if only_empty:
            is_empty = {f"{name}__isnull": True for name in side}
            rows = rows.filter(**is_empty)
        update_batch = partial(batches.update, values=side)
        batches.run_in_batches(rows, update_batch)

    def get_backfill_sql(self, side: Side) -> str:
        """Return the UPDATE of :meth:`backfill`, without the conditions of a batch."""
        assignments = self._get_assignments(side, "{} = {}", alias=self.table)
        table = self.backend.quote(self.table)
        return f"UPDATE {table} SET {', '.join(assignments)}"

    def _get_rows(self) -> Rows:
        return self.model._base_manager.using(self.connection.alias)

    def _store_temporarily(self, side: Side, batch: Rows) -> None:
        """Compute a side for a batch, and insert the values into a temporary table."""
        backend = self.backend
        definitions = self._get_column_definitions(side)
        values = ", ".join(self._compile(side, alias=self.table))
        compiler = batch.query.get_compiler(connection=self.connection)
        sql, params = compiler.compile(batch.query.where)
        where = backend.interpolate(sql, params)
        table = backend.quote(self.table)
        query = f"SELECT {values} FROM {table} WHERE {where}"
        backend.store_temporarily(definitions, query)

    def _get_column_definitions(self, side: Side) -> dict[str, str]:
        """Return the SQL that defines each column of a side, by its quoted name."""
        connection = self.connection
        editor = connection.SchemaEditorClass(connection)
        definitions = {}
        for field in self.get_fields(side):
            definition, _ = editor.column_sql(self.model, field)
            check = field.db_parameters(connection)["check"]
            if check:
                definition = f"{definition} CHECK ({check})"
            column = self.backend.quote(get_column(field))
            definitions[column] = str(definition)
        return definitions

    # The verification.

    def verify(self, dropped: Side, required: Collection[str] = ()) -> None:
        """Verify on the server that, in each row, one side follows from the other.

        ``dropped`` is the side that is going to be dropped, and ``required`` has the
        fields that must not be NULL. Raises ``CommandError`` with the key of a row in
        which the other side doesn't hold the data.
        """
        self._verify_sides_match(dropped)
        # A required column allows NULL until the conversion ends. Then its default
        # would take the place of the data.
        for column in self.get_columns(required):
            self._verify_not_null(column)

    def _verify_sides_match(self, dropped: Side) -> None:
        # Each row has to meet one of these conditions.
        conditions = [
            self._get_is_computed_sql(self.forwards),
            self._get_is_computed_sql(self.backwards),
        ]
        if not self.is_in_sync():
            # An interrupted run may not have backfilled the dropped side. An empty side
            # has no data to lose.
            is_empty = self._get_all_null_sql(dropped)
            conditions.insert(0, is_empty)
        # Unlike OR, CASE skips the expressions that it doesn't need, which might fail.
        cases = " ".join(f"WHEN {condition} THEN TRUE" for condition in conditions)
        key = self._find_unverified_row(f"CASE {cases} END")
        if key is None:
            return
        kept = self.get_other_side(dropped)
        kept_columns = ", ".join(self.get_columns(kept))
        dropped_columns = ", ".join(self.get_columns(dropped))
        raise CommandError(
            f"In row {key} of {self.table}, {kept_columns} doesn't hold the data of "
            f"{dropped_columns}. Nothing was dropped.\n"
            "A rule or a trigger may have prevented an UPDATE, or the sync triggers "
            "were disabled. Correct each such row so that one side follows from the "
            "other, and run the command again."
        )

    def _verify_not_null(self, column: str) -> None:
        condition = f"{self.backend.quote(column)} IS NOT NULL"
        key = self._find_unverified_row(condition)
        if key is not None:
            raise CommandError(
                f"In row {key} of {self.table}, the conversion gives NULL for "
                f"{column}, which is required. Nothing was dropped.\n"
                "Correct each such row, or the expression, and run the command again."
            )

    def _find_unverified_row(self, condition: str) -> str | None:
        key_columns = get_key_columns(self.model)
        return find_unverified_row(self.connection, self.table, key_columns, condition)

    # Parts of statements.

    def _quote_columns(self, side: Side, prefix: str = "") -> list[str]:
        quote = self.backend.quote
        return [prefix + quote(column) for column in self.get_columns(side)]

    def _get_assignments(self, side: Side, template: str, alias: str) -> list[str]:
        """Fill a template with each column of a side and the SQL that computes it."""
        columns = self._quote_columns(side)
        values = self._compile(side, alias)
        return [
            template.format(column, value)
            for column, value in zip(columns, values, strict=True)
        ]

    def _get_all_null_sql(self, side: Side, prefix: str = "") -> str:
        """Return the condition that all columns of a side are NULL."""
        columns = self._quote_columns(side, prefix)
        return " AND ".join(f"{column} IS NULL" for column in columns)

    def _get_all_same_sql(self, values: list[str], other_values: list[str]) -> str:
        """Return the condition that two lists of values are the same, pair by pair."""
        template = self.backend.sql_is_same
        return " AND ".join(
            template.format(value, other_value)
            for value, other_value in zip(values, other_values, strict=True)
        )

    def _get_is_computed_sql(self, side: Side) -> str:
        """Return the condition that a side holds the results of its expressions."""
        backend = self.backend
        fields = self.get_fields(side)
        values = self._compile(side, alias=self.table)
        casts = self._compile_as_stored(side, alias=self.table)
        conditions = []
        for field, value, cast in zip(fields, values, casts, strict=True):
            column = backend.quote(get_column(field))
            is_text = get_kind(field) == "text"
            is_stored = backend.get_is_stored_sql(column, value, cast, is_text=is_text)
            conditions.append(is_stored)
        return " AND ".join(conditions)

    def _compile(self, side: Side, alias: str) -> list[str]:
        """Return the SQL of each expression of a side.

        ``alias`` qualifies the columns: the name of the table, or "new" in a trigger.
        """
        query = Query(self.model)
        table = query.get_initial_alias()
        if table != alias:
            query.change_aliases({table: alias})
        values = []
        for expression in side.values():
            resolved = expression.resolve_expression(
                query, allow_joins=False, for_save=True
            )
            compiler = query.get_compiler(connection=self.connection)
            sql, params = compiler.compile(resolved)
            value = self.backend.interpolate(sql, params)
            values.append(f"({value})")
        return values

    def _compile_as_stored(self, side: Side, alias: str) -> list[str]:
        """Return the SQL of each expression of a side, cast to its column's type."""
        return self._compile(as_stored(side, self.model), alias)


def as_stored(side: Side, model: type[Model]) -> Side:
    """Return expressions for the values that the columns keep, which may be rounded."""
    stored = {}
    for name, expression in side.items():
        field = get_field(model, name)
        if isinstance(field, (BinaryField, BooleanField)):
            # These types aren't rounded, and MySQL has no cast for them.
            stored[name] = expression
        else:
            stored[name] = Cast(expression, field)
    return stored
