"""What a ``ConvertFields`` operation does when its migration runs.

``conversions.py`` has the sync triggers, the backfill and the verification. This module
decides which of them the operation still needs, to end a conversion or to revert it.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from syzygy.database.backends.editor import is_null_default
from syzygy.database.journal.tables import Journal
from syzygy.database.rows.conversions import Conversion, Side


class ConversionRun(NamedTuple):
    """How much work ``migrate`` leaves to a ``ConvertFields`` operation."""

    # The new fields that the models declare NOT NULL. The verification fails if one of
    # them is NULL.
    required: Collection[str] = ()
    # Whether the operation may backfill rows that later statements depend on.
    may_backfill: bool = False
    # Whether the same command adds the new fields, so that no release has written them.
    # A backfill then overwrites all rows.
    adds_new_fields: bool = False
    # Whether a step has verified the rows just before the migration's transaction. The
    # operation then only drops the sync triggers.
    is_verified: bool = False
    # Whether "migrate --pre-deploy" reverts the operation. A later step may then
    # backfill the old fields.
    is_pre_deploy: bool = False


@dataclass(frozen=True)
class ConversionRunner:
    """Runs a conversion inside of a migration, through the migration's ``editor``.

    The methods raise ``CommandError`` if a row fails the verification.
    """

    conversion: Conversion
    run: ConversionRun
    editor: BaseDatabaseSchemaEditor

    def try_expressions(self) -> None:
        """Update no rows, so that a wrong expression fails before a release writes."""
        if self.editor.collect_sql:
            return
        conversion = self.conversion
        rows = conversion.model._base_manager.using(conversion.connection.alias)
        # With none(), Django wouldn't send the statement to the server.
        no_rows = rows.extra(where=["1 = 0"])
        no_rows.update(**conversion.forwards, **conversion.backwards)

    def finish(self) -> None:
        """End the conversion, because the old fields are about to be dropped."""
        self._end(dropped=self.conversion.backwards)

    def refill_old_fields(self) -> None:
        """Backfill the old fields, which a rollback has restored."""
        if self.editor.collect_sql:
            return
        conversion = self.conversion
        old_side = conversion.backwards
        # Only the state tells how the columns have returned. The journal already has
        # the defaults that the rest of the migration is going to give them.
        are_empty = all(map(is_null_default, conversion.get_fields(old_side)))
        if self.run.is_pre_deploy and are_empty:
            # Before a rollback, a later step backfills the rows, once the sync triggers
            # exist.
            return
        conversion.backfill(old_side, only_empty=are_empty)
        conversion.verify(conversion.forwards, self.run.required, is_complete=True)

    def revert(self) -> None:
        """End the conversion, because a new field is about to be dropped."""
        conversion = self.conversion
        is_in_sync = conversion.is_in_sync()
        has_begun = is_in_sync or self._null_means_unconverted(conversion.backwards)
        # If the conversion never began, the old fields have the data.
        if has_begun:
            self._end(dropped=conversion.forwards)

    def _end(self, *, dropped: Side) -> None:
        """Make sure that the kept side has all data, and drop the sync triggers."""
        if not self.run.is_verified:
            self._block_writes()
            self._verify(dropped)
        for statement in self.conversion.get_drop_triggers_sql():
            self.editor.execute(statement, None)

    def _block_writes(self) -> None:
        """Lock the table. Nothing would convert a write after the verification."""
        editor = self.editor
        can_hold_lock = editor.collect_sql or editor.connection.in_atomic_block
        if not can_hold_lock:
            return
        locks = self.conversion.backend.locks
        for statement in locks.get_block_writes_sql(self.conversion.table):
            editor.execute(statement, None)

    def _verify(self, dropped: Side) -> None:
        """Complete the kept side, and let the server confirm that it has all data."""
        if self.editor.collect_sql:
            return
        conversion = self.conversion
        journal = Journal(conversion.connection)
        if dropped is conversion.forwards and conversion.is_disposable(journal):
            # The old fields have all data, and whatever has stopped the conversion
            # might also fail the verification.
            return
        kept = conversion.get_other_side(dropped)
        if self._needs_backfill(kept):
            self._backfill(kept)
        conversion.verify(dropped, self.run.required)
        conversion.record_dropping(dropped, journal)

    def _needs_backfill(self, side: Side) -> bool:
        conversion = self.conversion
        if conversion.is_in_sync():
            return False
        is_required = any(name in self.run.required for name in side)
        if self.run.adds_new_fields or is_required:
            return True
        return conversion.may_need_backfill(side, Journal(conversion.connection))

    def _backfill(self, side: Side) -> None:
        """Compute one side from the other, where no sync trigger has done so."""
        # Skip non-NULL rows only if NULL means "not converted yet". In other cases, the
        # columns may contain a default, or values from before the conversion.
        if self.run.adds_new_fields:
            only_empty = False
        else:
            only_empty = self._null_means_unconverted(side)
        self.conversion.backfill(side, only_empty=only_empty)

    def _null_means_unconverted(self, side: Side) -> bool:
        """Return whether NULL means "not converted yet" in all columns of a side.

        That is the case while the columns have NULL as their temporary default.
        """
        conversion = self.conversion
        # The state doesn't show the default if the migration also alters the field.
        recorded = {
            entry.key.column
            for entry in Journal(conversion.connection).get_entries()
            if entry.key.table == conversion.table and entry.definition.get("is_null")
        }
        fields = conversion.get_fields(side)
        return all(is_null_default(each) or each.column in recorded for each in fields)
