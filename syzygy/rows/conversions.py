"""Two sets of columns in one table, of which each is computed from the other.

The old release knows one side of a conversion, the new release the other. Sync triggers
compute whichever side a release doesn't write, from Django's expressions. A renamed
column and its shadow column are the simplest case.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import names_digest
from django.db.models import BinaryField, BooleanField
from django.db.models.functions import Cast
from django.db.models.sql import Query

from syzygy.backends import get_backend
from syzygy.backends.base import Backend, SyncedSide
from syzygy.journal import ChangeStatus, Journal, Kind, TemporaryChange
from syzygy.output import say
from syzygy.rows import batches
from syzygy.rows.batches import Rows
from syzygy.rows.verification import find_unverified_row, require_visible_rows
from syzygy.stages.fields import get_kind

# Fields, each with the expression that computes it from the other side.
Side: TypeAlias = Mapping[str, Any]

_MISMATCH = (
    "In row {key} of {table}, {kept} doesn't hold the data of {dropped}. Nothing was dropped.\n"
    "A rule or a trigger may have prevented an UPDATE, or the sync triggers were disabled. Correct "
    "each such row so that one side follows from the other, and run the command again."
)
_NULL = (
    "In row {key} of {table}, the conversion gives NULL for {column}, which is required. Nothing "
    "was dropped.\nCorrect each such row, or the expression, and run the command again."
)


@dataclass(frozen=True)
class Conversion:
    """A conversion on one database. ``model`` has the fields of both sides.

    ``forwards`` has an expression for each new field, ``backwards`` one for each old
    field.
    """

    connection: BaseDatabaseWrapper
    model: Any
    forwards: Side
    backwards: Side

    @property
    def backend(self) -> Backend:
        """The backend of the connection."""
        return get_backend(self.connection)

    @property
    def table(self) -> str:
        """The name of the table."""
        return str(self.model._meta.db_table)

    def get_columns(self, names: Collection[str]) -> list[str]:
        """Return the columns of these fields."""
        return [self.model._meta.get_field(name).column for name in names]

    def get_other_side(self, side: Side) -> Side:
        """Return ``backwards`` for ``forwards``, and the reverse."""
        return self.backwards if side is self.forwards else self.forwards

    # The sync triggers.

    def find_trigger_name(self) -> str:
        """Return the name of the sync triggers, which they keep if their table is renamed."""
        columns = sorted(self.get_columns([*self.forwards, *self.backwards]))
        prefix = f"syzygy_convert_{names_digest(*columns, length=12)}_"
        name = f"{prefix}{names_digest(self.table, length=12)}"
        for existing in self.backend.find_triggers(self.table):
            if existing.startswith(prefix):
                return existing[: len(name)]
        return name

    def find_record(self, journal: Journal) -> TemporaryChange | None:
        """Return the journal's entry for the sync triggers."""
        name = self.find_trigger_name()
        for change in journal.get_changes():
            if change.key.kind is Kind.SYNC_TRIGGER and change.key.column == name:
                return change
        return None

    def is_backfilled(self, journal: Journal) -> bool:
        """Return whether the rows from before the sync triggers were converted."""
        record = self.find_record(journal)
        return record is not None and record.status is ChangeStatus.BACKFILLED

    def has_triggers(self) -> bool:
        """Return whether the sync triggers exist."""
        return self.find_trigger_name() in self.backend.find_triggers(self.table)

    def is_in_sync(self) -> bool:
        """Return whether the backfill is complete, and the sync triggers exist."""
        return self.is_backfilled(Journal(self.connection)) and self.has_triggers()

    def get_create_triggers_sql(self) -> list[str]:
        """Return the statements that create the sync triggers, again if some of them exist."""
        name = self.find_trigger_name()
        old_is_missing = self._is_missing_sql(self.backwards)
        new_is_missing = self._is_missing_sql(self.forwards)
        if not all(self.model._meta.get_field(name).null for name in self.backwards):
            # Then a row with nothing but NULL comes from the new release.
            new_is_missing += f" AND NOT ({old_is_missing})"
        old = self._describe_side(self.backwards, old_is_missing)
        new = self._describe_side(self.forwards, new_is_missing)
        create = self.backend.get_create_triggers_sql(self.table, name, old, new)
        return [*self.backend.get_drop_triggers_sql(name), *create]

    def _quote_columns(self, side: Side, prefix: str = "") -> list[str]:
        return [
            prefix + self.backend.quote(column) for column in self.get_columns(side)
        ]

    def _is_missing_sql(self, side: Side) -> str:
        return " AND ".join(
            f"{value} IS NULL" for value in self._quote_columns(side, "NEW.")
        )

    def _describe_side(self, side: Side, is_missing: str) -> SyncedSide:
        backend = self.backend
        is_same = backend.sql_is_same.format
        values = self._compile(side, "new")
        assignments = map(backend.sql_assign.format, self._quote_columns(side), values)
        new_values = self._quote_columns(side, "NEW.")
        is_as_before = " AND ".join(
            map(is_same, new_values, self._quote_columns(side, "OLD."))
        )
        # What follows from the other side was computed: by a trigger, or by the
        # backfill.
        computed_values = self._compile(as_stored(side, self.model), "new")
        is_computed = " AND ".join(map(is_same, new_values, computed_values))
        return SyncedSide(
            assignments=backend.sql_assignment_separator.join(assignments),
            was_written=f"NOT (({is_as_before}) OR ({is_computed}))",
            is_missing=is_missing,
        )

    # The rows.

    def try_rows(self, side: Side) -> None:
        """Raise ``CommandError`` if a side can't be computed for a row. Changes nothing.

        The table needn't have the columns of that side yet.
        """
        rows = self.model._base_manager.using(self.connection.alias)
        warning = self.backend.conversion_warning
        if warning and rows.count() > batches.STRETCH:
            say(warning.format(table=self.table))
        # The batches may be large, as they lock no row.
        batches.fill(rows, partial(self._store_temporarily, side), batches.STRETCH)

    def require_visible_rows(self) -> None:
        """Raise ``CommandError`` if row-level security may hide rows from this session."""
        require_visible_rows(self.connection, self.table)

    def _store_temporarily(self, side: Side, batch: Rows) -> None:
        connection, backend = self.connection, self.backend
        editor = connection.SchemaEditorClass(connection)
        columns = {}
        for field in map(self.model._meta.get_field, side):
            definition, _ = editor.column_sql(self.model, field)
            if check := field.db_parameters(connection)["check"]:
                definition = f"{definition} CHECK ({check})"
            columns[backend.quote(field.column)] = str(definition)
        values = ", ".join(self._compile(side, self.table))
        where = batch.query.get_compiler(connection=connection).compile(
            batch.query.where
        )
        rows = f"{backend.quote(self.table)} WHERE {backend.interpolate(*where)}"
        backend.store_temporarily(columns, f"SELECT {values} FROM {rows}")

    def backfill(self, side: Side, *, only_empty: bool) -> None:
        """Compute one side from the other: in all rows, or in those where all of it is NULL."""
        rows = self.model._base_manager.using(self.connection.alias)
        if only_empty:
            rows = rows.filter(**{f"{name}__isnull": True for name in side})
        batches.fill(rows, partial(batches.update, values=side))

    def get_backfill_sql(self, side: Side) -> str:
        """Return the UPDATE of :meth:`backfill`, without the conditions that select a batch."""
        values = self._compile(side, self.table)
        assignments = ", ".join(
            map("{} = {}".format, self._quote_columns(side), values)
        )
        return f"UPDATE {self.backend.quote(self.table)} SET {assignments}"

    def verify(self, dropped: Side, required: Collection[str] = ()) -> None:
        """Verify on the server that, in each row, one side follows from the other.

        ``dropped`` is the side that is going to be dropped, and ``required`` has the
        fields that must not be NULL. Raises ``CommandError`` with the key of a row in
        which the other side doesn't hold the data.
        """
        conditions = [
            self._follows_sql(self.forwards),
            self._follows_sql(self.backwards),
        ]
        if not self.is_in_sync():
            # An interrupted run may not have backfilled the side. An empty side has no
            # data.
            is_empty = (f"{column} IS NULL" for column in self._quote_columns(dropped))
            conditions.insert(0, " AND ".join(is_empty))
        # Unlike OR, CASE evaluates no expression that it doesn't need, and which might
        # fail.
        cases = " ".join(f"WHEN {condition} THEN TRUE" for condition in conditions)
        key = self._find_row_without(f"CASE {cases} END")
        if key is not None:
            names = {
                "dropped": ", ".join(self.get_columns(dropped)),
                "kept": ", ".join(self.get_columns(self.get_other_side(dropped))),
            }
            raise CommandError(_MISMATCH.format(key=key, table=self.table, **names))
        # The column allows NULL until the end, and then its default would take the
        # data's place.
        for column in self.get_columns(required):
            key = self._find_row_without(f"{self.backend.quote(column)} IS NOT NULL")
            if key is not None:
                raise CommandError(
                    _NULL.format(key=key, table=self.table, column=column)
                )

    def _find_row_without(self, condition: str) -> str | None:
        keys = [field.column for field in self.model._meta.pk_fields]
        return find_unverified_row(self.connection, self.table, keys, condition)

    def _follows_sql(self, side: Side) -> str:
        """Return the condition that the columns of a side are what their expressions compute."""
        values = self._compile(side, self.table)
        casts = self._compile(as_stored(side, self.model), self.table)
        conditions = []
        for name, value, cast in zip(side, values, casts, strict=True):
            field = self.model._meta.get_field(name)
            column = self.backend.quote(field.column)
            is_text = get_kind(field) == "text"
            conditions.append(
                self.backend.get_is_stored_sql(column, value, cast, is_text=is_text)
            )
        return " AND ".join(conditions)

    def _compile(self, side: Side, alias: str) -> Iterator[str]:
        """Yield the SQL of each expression, for the row or the table with this name."""
        query = Query(self.model)
        if (table := query.get_initial_alias()) != alias:
            query.change_aliases({table: alias})
        for expression in side.values():
            resolved = expression.resolve_expression(
                query, allow_joins=False, for_save=True
            )
            compiled = query.get_compiler(connection=self.connection).compile(resolved)
            yield f"({self.backend.interpolate(*compiled)})"


def as_stored(side: Side, model: Any) -> Side:
    """Return expressions for the values that the columns keep, which may be rounded."""
    stored = {}
    for name, value in side.items():
        field = model._meta.get_field(name)
        # MySQL has no cast for these.
        is_exact = isinstance(field, (BinaryField, BooleanField))
        stored[name] = value if is_exact else Cast(value, field)
    return stored
