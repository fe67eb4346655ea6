"""Decides what is prebuilt on PostgreSQL: indexes, constraints and shadow columns.

The SQL that takes over these objects then replaces Django's statements. The names of
tables and columns are quoted here, as they come from those statements.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from django.db import ProgrammingError
from django.db.migrations.state import ProjectState

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.sql.text import unquote
from syzygy.database.backends import errors
from syzygy.database.backends.postgresql import online, partitions, shadow_columns
from syzygy.database.backends.postgresql.online import Build, BuildPlan
from syzygy.database.backends.postgresql.shadow_columns import ColumnSwap
from syzygy.database.backends.statements import Obstacle, QuotedColumn, Statement
from syzygy.diagnostics import make_error
from syzygy.migrate.online.building import Builder
from syzygy.migrate.online.obstacles import Conflict
from syzygy.migrate.online.planner import OnlinePlanner
from syzygy.migrate.online.prebuilt import drop_prebuilt
from syzygy.migrate.online.swaps import SwapSteps
from syzygy.migrate.online.takeover import StepsToTakeover, Substitute, Takeover
from syzygy.migrate.steps.collecting import CollectedSQL
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.step import Steps

_REMOVE_OR_CONVERT = (
    "Remove that cause by hand, or in an earlier rollout. Or, unless the field is a "
    "key or has a db_default, add a field of the new type, and use ConvertFields."
)


class PrebuildPlanner(OnlinePlanner):
    """Also prebuilds objects for the migration ``owner``. See ``builds_online``."""

    def __init__(self, database: Database, owner: MigrationKey | None) -> None:
        super().__init__(database, owner)
        self.builder = Builder(self.prebuilt, self._caveats)
        self._swap_steps = SwapSteps(database, owner)
        # By the key of Django's statement.
        self._substitutes: dict[str, Substitute] = {}
        # Partitioned tables, and the tables that they refer to.
        self._locked_first: set[str] = set()
        # The name of the shadow column, by the table and the column that it replaces.
        self._shadow_columns: dict[tuple[str, str], str] = {}
        # Django's statements that add a column.
        self._new_columns: dict[QuotedColumn, Statement] = {}

    def _plan_slow_work(
        self, collected: CollectedSQL, state: ProjectState
    ) -> StepsToTakeover:
        swaps = list(self._find_swaps())
        yield from self._select_backfills(state)
        for swap in swaps:
            yield from self._prebuild_shadow_columns(swap)
        # All other work that can fail is done before the first NULL is overwritten.
        for statement in sorted(self._statements, key=self._follows_backfill):
            yield from self._do_slow_work(statement)
        for swap in swaps:
            for shadow in swap.columns:
                yield self._swap_steps.make_verification_step(shadow)
        lock_sql = self._get_lock_sql(collected.statements)
        return Takeover(
            substitutes=self._substitutes,
            lock_sql=lock_sql,
            check_locked_tables=partial(self._swap_steps.check_originals, swaps),
            obstacle=self._obstacle,
            caveats=self._caveats,
        )

    def _follows_backfill(self, statement: Statement) -> bool:
        """Return whether a statement is a selected backfill, or names its column."""
        if statement.template == self.editor.sql_create_column:
            return False
        return any(_names_column(statement, key) for key in self._backfills)

    # The statements that the migration itself still runs.

    @contextmanager
    def taking_over(self, *, is_backward: bool) -> Iterator[None]:
        """Let the migration in the block take over the objects that were prebuilt.

        Raises ``CommandError`` if an index or a constraint is missing. Django's
        statement would build it again, under a long lock that the plan doesn't have.
        """
        if build := self.builder.find_lost_build():
            kind = "index" if build.is_index else "constraint"
            outcome = "reverted" if is_backward else "applied"
            raise make_error(
                "prebuilt-lost",
                f"The {kind} {build.name} on {build.table} was prebuilt as "
                f"{build.temporary_name}, but is now missing or invalid. Another "
                f"client may have dropped it. The migration wasn't {outcome}.",
                f"Run migrate again to rebuild the {kind} online.",
            )
        yield
        self.prebuilt.forget_taken_over()

    def _get_lock_sql(self, statements: Sequence[Statement]) -> list[str]:
        """Return the SQL that locks the altered tables at the start of the migration.

        Only a migration that swaps columns or alters partitions needs it. Referenced
        tables are locked first. Releases write to the tables in that order, so another
        order would cause deadlocks.
        """
        if not (self._shadow_columns or self._locked_first):
            return []
        referenced = set()
        altered = set(self._locked_first)
        for statement in statements:
            referenced.add(statement.get_placeholder("to_table"))
            if statement.quoted_table:
                altered.add(statement.quoted_table)
        existing = {table for table in altered if not self._is_created(table)}
        tables = sorted(existing & referenced)
        tables += sorted(existing - referenced)
        return [online.get_lock_sql(tables)]

    def _is_created(self, table: str) -> bool:
        """Return whether the migration itself creates a table."""
        if self.forecast.creates(unquote(table)):
            return False
        return not online.exists(self.backend, self.forecast, table)

    # New types.

    def _find_swaps(self) -> Iterator[ColumnSwap]:
        """Yield a swap for each table that gets shadow columns, and note obstacles."""
        renames_index = any(
            " RENAME " in statement.template for statement in self._statements
        )
        for table in self._find_retyped_tables():
            if not self._is_online(table):
                continue
            if renames_index:
                self._block(table, Conflict.INDEX_RENAME)
                continue
            swap = self._try_swap(table)
            if swap is None or not swap.columns:
                continue
            current_name = unquote(self._get_current_name(table))
            missing = self.backend.triggers.find_missing_privilege(current_name)
            if missing:
                self._obstacle = Obstacle(
                    f"for a shadow column, the role needs {missing}",
                    "Grant that to the role that migrates.",
                )
                continue
            if self._depends_on_earlier_step(swap):
                name = unquote(table)
                caveat = f"what depends on the columns of {name} is looked up later"
                self._caveats.append(caveat)
            yield swap

    def _try_swap(self, table: str) -> ColumnSwap | None:
        """Return the swap of a table, or note an obstacle and return ``None``."""
        try:
            return shadow_columns.find_column_swap(
                self.backend, self._statements, table, self.forecast
            )
        except shadow_columns.ChangedEarlier:
            self._block(table, Conflict.EARLIER_CHANGE)
        except shadow_columns.CannotReplace as error:
            # The new type may change the values, so nothing else is done online.
            self._block(table, str(error), _REMOVE_OR_CONVERT)
        except errors.CannotProbe as error:
            self._obstacle = Obstacle(
                f"the new type can't be tried on a temporary table: {error}",
                "Let the role that migrates create temporary tables.",
            )
        return None

    def _find_retyped_tables(self) -> list[str]:
        tables = []
        for statement in self._statements:
            table = statement.quoted_table
            if shadow_columns.find_retyped_column(statement) and table not in tables:
                tables.append(table)
        return tables

    def _depends_on_earlier_step(self, swap: ColumnSwap) -> bool:
        """Return whether an earlier step of a preview alters what a swap copies."""
        table = unquote(swap.table)
        for shadow in swap.columns:
            if self.forecast.mentions(table, shadow.column):
                return True
        return self.forecast.changes_constraints(table)

    def _prebuild_shadow_columns(self, swap: ColumnSwap) -> Steps:
        """Create a table's shadow columns, with their indexes and constraints."""
        for shadow in swap.columns:
            yield from self.builder.add_shadow_column(shadow)
        yield self._swap_steps.make_backfill_step(swap)
        yield self._swap_steps.make_snapshot_step(swap)
        yield self._swap_steps.make_analyze_step(swap)
        # The SQL that takes over the indexes and constraints of each shadow column. A
        # shadow's ``key`` is that of Django's statement that changes the type.
        finish_sql: dict[str, list[str]] = {shadow.key: [] for shadow in swap.columns}
        build_plans = shadow_columns.get_build_plans(
            self.backend, self.editor, swap, self._shadow_columns
        )
        copies = []
        # The build plans read the catalog, so get all of them before the first build.
        for shadow, build_plan in list(build_plans):
            yield from self.builder.build(build_plan.build)
            copies.append(build_plan.build)
            finish_sql[shadow.key] += build_plan.finish
        # The migration swaps in the shadow columns instead of changing types.
        for shadow in swap.columns:
            finish = finish_sql[shadow.key]
            self._shadow_columns[swap.table, shadow.column] = shadow.name
            self._substitutes[shadow.key] = Substitute(
                planned=shadow_columns.get_swap_sql(self.backend, shadow, finish),
                confirm=partial(self._swap_steps.confirm, shadow, copies, finish),
            )

    # Indexes and constraints.

    def _do_slow_work(self, statement: Statement) -> Steps:
        """Do the slow work of one statement, if it has any that can be done online."""
        key = statement.column_key
        if statement.template == self.editor.sql_create_column:
            self._new_columns[key] = statement
            return
        if self._backfills.get(key) is statement:
            yield self._nulls.make_step(statement)
            return
        if statement.key in self._substitutes:
            return
        if not self._is_online(key.table):
            return
        referenced = statement.get_placeholder("to_table")
        if referenced and self._is_created(referenced):
            self._obstacle = Obstacle(Conflict.NEW_TARGET, remedy="")
            return
        try:
            yield from self._prebuild(statement)
        except ProgrammingError as error:
            # The statement needs an object that another statement creates.
            reason = errors.get_reason(error)
            self._obstacle = Obstacle(f"it can't be prebuilt: {reason}", remedy="")

    def _is_partitioned(self, table: str) -> bool:
        current_name = self._get_current_name(table)
        return partitions.is_partitioned(self.backend, current_name)

    def _prebuild(self, statement: Statement) -> Steps:
        """Build the index or the constraint that a statement creates, if any."""
        build_plan = online.get_build_plan(self.editor, statement, self._shadow_columns)
        if build_plan is None:
            return
        yield from self._add_needed_columns(statement)
        table = statement.quoted_table
        if self._is_partitioned(table):
            current_name = self._get_current_name(table)
            leaves = partitions.find_partitions(self.backend, current_name)
            if not partitions.is_inherited(self.editor, statement):
                yield from self._prebuild_on_partitions(statement, leaves)
                return
            build_plan = partitions.validate_one_by_one(build_plan, leaves)
        backfill = self._find_backfill(build_plan.build)
        last_backfill = None
        if backfill:
            last_backfill = self._nulls.make_last_step(backfill)
        yield from self.builder.build(build_plan.build, last_backfill)
        self._replace_with_build_plan(statement, build_plan)
        if backfill:
            # While the NOT NULL check exists, Django's UPDATE would find no rows.
            without_sql = BuildPlan(build_plan.build, finish=[])
            skip = partial(self._finish, without_sql)
            self._substitutes[backfill.key] = Substitute(planned=[], confirm=skip)

    def _replace_with_build_plan(
        self, statement: Statement, build_plan: BuildPlan
    ) -> None:
        """Let the migration take over a build plan's object in place of a statement."""
        confirm = partial(self._finish, build_plan)
        referenced = statement.get_placeholder("to_table")
        if referenced and self._is_partitioned(referenced):
            caveat = "the constraints for the referenced partitions are looked up later"
            self._caveats.append(caveat)
            confirm = partial(self._finish_reference_to_partitions, build_plan)
        substitute = Substitute(planned=build_plan.finish, confirm=confirm)
        self._substitutes[statement.key] = substitute

    def _find_backfill(self, build: Build) -> Statement | None:
        """Return the selected backfill of the column that a NOT NULL check is for."""
        if not build.not_null_column:
            return None
        column = build.replaced_column or build.not_null_column
        key = QuotedColumn(build.table, column)
        return self._backfills.get(key)

    def _finish(self, build_plan: BuildPlan) -> list[str] | None:
        """Return the SQL that takes over a build plan's object, if that exists.

        The object existed when the migration began: see ``Builder.find_lost_build()``.
        An earlier statement of the migration may have dropped or taken it over since.
        """
        if not self.builder.exists(build_plan.build):
            return None
        return build_plan.finish

    def _finish_reference_to_partitions(
        self, build_plan: BuildPlan
    ) -> list[str] | None:
        finish = self._finish(build_plan)
        if finish is None:
            return None
        renames = partitions.get_rename_derived_sql(self.backend, build_plan.build)
        return [*finish, *renames]

    def _prebuild_on_partitions(self, statement: Statement, leaves: list[str]) -> Steps:
        """Build an index or a foreign key on each partition.

        Django's statement then only attaches these objects to the partitioned table.
        """
        table = statement.quoted_table
        referenced = statement.get_placeholder("to_table")
        build_plans = [
            partitions.get_build_plan(self.editor, statement, leaf) for leaf in leaves
        ]
        self.prebuilt.partitions.update(unquote(leaf) for leaf in leaves)
        partition_sql = []
        for build_plan in build_plans:
            yield from self.builder.build(build_plan.build)
            partition_sql += build_plan.finish
        # A writer locks the table before the partition, so the migration must too.
        if partition_sql:
            self._locked_first.add(table)
            if referenced:
                self._locked_first.add(referenced)
        if not referenced:
            name = unquote(table)
            self._caveats.append(f"the names of the indexes of {name} are chosen later")
        self._substitutes[statement.key] = Substitute(
            planned=[*partition_sql, statement.sql],
            confirm=partial(self._finish_on_partitions, statement, build_plans),
        )

    def _finish_on_partitions(
        self, statement: Statement, build_plans: list[BuildPlan]
    ) -> Iterator[str]:
        """Yield the SQL that attaches the objects of the partitions.

        Each statement has to run before the next one is requested.
        """
        for build_plan in build_plans:
            if build_plan.finish:
                yield from self._finish(build_plan) or ()
        yield statement.sql
        table = statement.quoted_table
        yield from partitions.get_rename_indexes_sql(self.backend, table)

    # New columns.

    def _add_needed_columns(self, statement: Statement) -> Steps:
        """Add the new columns that the index or the constraint of a statement names."""
        for key, addition in self._new_columns.items():
            is_added = addition.key in self._substitutes
            if not is_added and _names_column(statement, key):
                yield from self._add_column(addition)

    def _add_column(self, addition: Statement) -> Steps:
        """Add a column before its migration, unless an earlier run has added it."""
        entry = self.builder.make_column_entry(addition)
        self.prebuilt.add(entry.key, can_reject_writes=False)
        unmark = online.get_unmark_column_sql(*addition.column_key)
        self._substitutes[addition.key] = Substitute.fixed([unmark])
        earlier = self.database.journal.find_entry(entry.key)
        if earlier and self.builder.can_reuse_column(earlier, addition):
            return
        try:
            if earlier:
                yield from drop_prebuilt(self.database, [earlier])
            yield self.builder.make_column_step(addition, entry)
        except ProgrammingError:
            # Django's statement runs after all, so it can't take over a stale column.
            del self._substitutes[addition.key]
            raise


def _names_column(statement: Statement, key: QuotedColumn) -> bool:
    if statement.quoted_table != key.table:
        return False
    return key.column in statement.sql
