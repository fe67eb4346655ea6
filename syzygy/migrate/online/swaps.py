"""The steps between adding a shadow column and swapping it with its column.

:mod:`~syzygy.database.backends.postgresql.shadow_columns` explains the method, and has
its SQL.
"""

from collections.abc import Sequence
from functools import partial

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.sql.text import unquote
from syzygy.database.backends.postgresql import online, shadow_columns, snapshots
from syzygy.database.backends.postgresql.online import Build
from syzygy.database.backends.postgresql.shadow_columns import ColumnSwap, ShadowColumn
from syzygy.database.rows.backfills import backfill_table
from syzygy.database.rows.verification import find_unverified_row
from syzygy.diagnostics import make_error
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.step import (
    Step,
    StepKind,
    make_backfill_step,
    make_check_step,
)


class SwapSteps:
    """Makes the steps of the column swaps of the migration ``owner``."""

    def __init__(self, database: Database, owner: MigrationKey | None) -> None:
        self.database = database
        self.connection = database.connection
        self.backend = database.backend
        self.owner = owner

    def make_backfill_step(self, swap: ColumnSwap) -> Step:
        """Return the step that copies the existing values to the shadow columns."""
        table = unquote(swap.table)
        values, where = shadow_columns.get_backfill_sql(swap)
        return make_backfill_step(
            description=f"Backfill the shadow columns of {table}",
            run=partial(backfill_table, self.connection, table, values, where),
            owner=self.owner,
            table=table,
            sql=f"UPDATE {swap.table} SET {values} WHERE {where}",
        )

    def make_snapshot_step(self, swap: ColumnSwap) -> Step:
        """Return the step that waits for transactions older than the backfill."""
        table = unquote(swap.table)
        return Step(
            kind=StepKind.CHECK,
            description=f"Wait for transactions older than the backfill of {table}",
            run=partial(snapshots.wait_for_older_transactions, self.backend, table),
            owner=self.owner,
            table=table,
        )

    def make_analyze_step(self, swap: ColumnSwap) -> Step:
        """Return the step that collects the statistics of the shadow columns."""
        table = unquote(swap.table)
        columns = [shadow.name for shadow in swap.columns]
        sql = online.get_analyze_sql(swap.table, columns)
        return self.database.make_sql_step(
            description=f"Analyze {table}",
            statements=[sql],
            owner=self.owner,
            table=table,
        )

    def make_verification_step(self, shadow: ShadowColumn) -> Step:
        """Return the step that compares a shadow column with its column."""
        table = unquote(shadow.table)
        column = unquote(shadow.column)
        return make_check_step(
            description=(
                f"Verify the shadow column of {table}.{column} (the swap makes it the "
                "table's last column)"
            ),
            run=partial(self._verify, shadow),
            owner=self.owner,
            table=table,
        )

    def _verify(self, shadow: ShadowColumn) -> None:
        """Raise ``CommandError`` if a shadow column differs from its column."""
        table = unquote(shadow.table)
        key_columns = self.backend.catalog.find_key_columns(table)
        condition = shadow.is_equal_sql
        row_key = find_unverified_row(self.connection, table, key_columns, condition)
        if row_key is not None:
            raise make_error(
                "shadow-column-differs",
                f"In row {row_key} of {shadow.table}, the shadow column of "
                f"{shadow.column} doesn't have its value. The column wasn't changed.",
                "Run the command again to start over.",
            )

    def check_originals(self, swaps: Sequence[ColumnSwap]) -> None:
        """Raise ``CommandError`` if a column has changed since its swap was planned.

        Call this method when the tables are locked, and before the migration's first
        statement. At that point, only another client can have made a change.
        """
        for swap in swaps:
            for shadow in swap.columns:
                if self._read_original(shadow) != shadow.original:
                    raise make_error(
                        "original-altered",
                        f"Another client has altered {shadow.table}.{shadow.column}, "
                        "or its indexes or constraints, while its shadow column was "
                        "built. The column wasn't replaced, and nothing was dropped.",
                        "Run the command again to start over.",
                    )

    def _read_original(self, shadow: ShadowColumn) -> shadow_columns.CatalogColumn:
        return shadow_columns.read_column(self.backend, shadow.table, shadow.column)

    def confirm(
        self, shadow: ShadowColumn, copies: Sequence[Build], finish: list[str]
    ) -> list[str]:
        """Return the SQL by which a shadow column replaces its column.

        ``copies`` are the indexes and constraints that were built for the table's
        shadow columns. Raise ``CommandError`` if the sync trigger no longer works, or
        if an index or a constraint of the column has no copy.
        """
        if not shadow_columns.is_in_sync(self.backend, shadow):
            raise make_error(
                "sync-trigger-lost",
                f"The sync trigger of {shadow.table}.{shadow.column} was disabled or "
                "dropped, so its shadow column may be out of date. The column wasn't "
                "changed.",
                "Run the command again to start over.",
            )
        dependents = sorted(self._read_original(shadow).dependents)
        missing = [name for name in dependents if not self._has_copy(name, copies)]
        if missing:
            raise make_error(
                "shadow-column-incomplete",
                f"The shadow column of {shadow.table}.{shadow.column} has no copy of "
                f"{', '.join(missing)}. The column wasn't replaced, and nothing was "
                "dropped.",
                "Run the command again to start over. If this error recurs, move the "
                "change of the type to a migration of its own.",
            )
        # The planned SQL has an outdated value of the column's sequence. The table is
        # locked now, so the sequence no longer advances.
        return shadow_columns.get_swap_sql(self.backend, shadow, finish)

    def _has_copy(self, name: str, copies: Sequence[Build]) -> bool:
        """Return whether the catalog has a valid copy of an index or a constraint."""
        for copy in copies:
            if copy.name == f'"{name}"':
                found = online.find_objects(
                    self.backend, copy.table, copy.temporary_name
                )
                return any(catalog_object.is_valid for catalog_object in found)
        return False
