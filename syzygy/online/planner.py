"""The steps that do the slow work of a migration ahead, without a long lock.

On a large table, these steps replace NULLs in batches. On PostgreSQL, they also build
indexes, validate constraints, and backfill shadow columns for new types. The SQL that
remains to be run then replaces Django's statements.

This module decides what is done ahead. :mod:`~syzygy.online.building` creates the
objects, and :mod:`~syzygy.online.prebuilt` keeps them in the journal.

The names of tables and columns are quoted here, as they come from Django's statements.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

from django.core.management import CommandError
from django.db import DatabaseError, DataError, ProgrammingError
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.backends import errors
from syzygy.backends.postgresql import online, partitions, shadow_columns, snapshots
from syzygy.backends.postgresql.online import Build, Recipe
from syzygy.backends.postgresql.shadow_columns import ColumnSwap, ShadowColumn
from syzygy.backends.statements import QuotedColumn, Statement
from syzygy.constants import Stage
from syzygy.journal.records import MigrationKey
from syzygy.online.building import Builder
from syzygy.online.obstacles import ACCEPT_LOCK
from syzygy.online.prebuilt import PrebuiltObjects, drop_prebuilt
from syzygy.rows import nulls
from syzygy.rows.backfills import backfill_table
from syzygy.rows.verification import find_unverified_row
from syzygy.rows.violations import CannotCheck
from syzygy.steps.collecting import CollectedSQL
from syzygy.steps.database import Database
from syzygy.steps.step import Step, StepKind, Steps, make_backfill_step, make_check_step
from syzygy.utils.sql.text import unquote

_REMOVE_OR_CONVERT = (
    "Remove that cause while you migrate. Or add a field of the new type, and use "
    "ConvertFields."
)

# Returns the SQL that runs in place of one of Django's statements, or None.
_Confirm: TypeAlias = Callable[[], Iterable[str] | None]


@dataclass(frozen=True)
class _Replacement:
    """The SQL that runs in place of one of Django's statements.

    ``planned`` is the SQL that the plan shows. ``confirm`` is called in the migration's
    transaction, and returns the SQL that runs. If it returns ``None``, Django's
    statement runs.
    """

    planned: list[str]
    confirm: _Confirm

    @classmethod
    def fixed(cls, statements: list[str]) -> "_Replacement":
        """Return a replacement that always runs the planned statements."""
        return cls(planned=statements, confirm=statements.copy)


class OnlinePlanner:
    """Does the slow work of the migration ``owner`` before the migration runs.

    ``ahead`` is set by ``backfill``. It is the first stage in which the prebuilt
    objects may exist.

    After :meth:`steps`, ``obstacle`` says why a part of the work can't be done ahead,
    or is "". ``remedy`` is "" if the cause is another operation of the same migration.
    ``caveats`` says why the SQL may differ from the plan.
    """

    def __init__(
        self,
        database: Database,
        owner: MigrationKey | None,
        prebuilt_for: Stage | None = None,
    ) -> None:
        self.database = database
        self.connection = database.connection
        self.backend = database.backend
        self.forecast = database.forecast
        self.editor = database.editor_class
        self.owner = owner
        self.obstacle = ""
        self.remedy = ""
        self.caveats: list[str] = []
        self.prebuilt = PrebuiltObjects(database, owner, prebuilt_for)
        self.builder = Builder(self.prebuilt, self.caveats)
        # The statements that Django has built from its templates.
        self._statements: list[Statement] = []
        # By the key of Django's statement.
        self._replacements: dict[str, _Replacement] = {}
        # The tables that Django's own, blocking statements alter.
        self._blocked: set[str] = set()
        # Partitioned tables, and the tables that they refer to.
        self._locked_first: set[str] = set()
        # The name of the shadow column, by the table and the column that it replaces.
        self._shadow_columns: dict[tuple[str, str], str] = {}
        # Django's statements that add a column.
        self._new_columns: dict[QuotedColumn, Statement] = {}
        # Django's statements that replace NULLs, if they are selected to run ahead.
        self._backfills: dict[QuotedColumn, Statement] = {}
        self._backfilled_rows: Counter[QuotedColumn] = Counter()

    def steps(self, collected: CollectedSQL, state: ProjectState) -> Steps:
        """Yield the steps for a migration's SQL. ``state`` is the state after it."""
        self._statements = [
            statement for statement in collected.statements if statement.template
        ]
        # In a preview, an operation may fail only because earlier steps haven't run.
        if collected.failure and not self.forecast.statements:
            self.obstacle = f"its SQL isn't known in advance: {collected.failure}"
            return
        if self._renames_table_or_column():
            self.obstacle = "its migration also renames a table or a column"
            return
        self._block_replaced_tables()
        type_changes = list(self._plan_type_changes())
        yield from self._select_backfills(state)
        for type_change in type_changes:
            yield from self._change_types(type_change)
        # All other work that can fail is done before the first NULL is overwritten.
        for statement in sorted(self._statements, key=self._follows_backfill):
            yield from self._prepare(statement)
        for type_change in type_changes:
            for shadow in type_change.columns:
                yield self._make_verification_step(shadow)

    def _renames_table_or_column(self) -> bool:
        renames = {self.editor.sql_rename_column, self.editor.sql_rename_table}
        return any(statement.template in renames for statement in self._statements)

    def abort(self, error: BaseException) -> Steps:
        """Clean up after a failure, and add notes about what remains to ``error``."""
        for (table, column), count in self._backfilled_rows.items():
            if count > 0:
                error.add_note(
                    f"Before that, NULL was replaced with the default in {count:,} "
                    f"rows of {table}.{column}. These rows keep the default."
                )
        yield from self.prebuilt.drop_after_failure(error)

    # The statements that the migration itself still runs.

    def get_replacements(self) -> dict[str, _Confirm]:
        """Return the ``replacements`` for the migration's schema editor."""
        return {
            key: replacement.confirm for key, replacement in self._replacements.items()
        }

    def replace(self, statements: Sequence[Statement]) -> Iterator[Statement]:
        """Yield the statements that the migration runs in place of Django's."""
        for statement in statements:
            replacement = self._replacements.get(statement.key)
            if replacement is None:
                yield statement
                continue
            placeholders = {"table": statement.quoted_table}
            for sql in replacement.planned:
                yield Statement(sql, placeholders=placeholders, needs_no_scan=True)

    def get_lock_sql(self, statements: Sequence[Statement]) -> list[str]:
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

    # Which tables are changed online.

    def _block(self, table: str, obstacle: str, remedy: str = "") -> None:
        """Leave a table to Django's statements, and report the first obstacle."""
        self._blocked.add(table)
        if not self.obstacle:
            self.obstacle = obstacle
            self.remedy = remedy

    def _is_online(self, table: str) -> bool:
        """Return whether the slow work on a table is done ahead."""
        if not table or table in self._blocked:
            return False
        return self.database.is_large(unquote(table))

    def _is_partitioned(self, table: str) -> bool:
        current_name = self._get_current_name(table)
        return partitions.is_partitioned(self.backend, current_name)

    def _get_current_name(self, table: str) -> str:
        """Return the name that a table has before the earlier steps of a preview."""
        name = self.forecast.get_current_name(unquote(table))
        return self.backend.quote(name)

    def _block_replaced_tables(self) -> None:
        """Block the tables that are dropped, or whose column is dropped and re-added.

        Their current rows say nothing about the migration's later statements.
        """
        dropped_columns = set()
        for statement in self._statements:
            key = statement.column_key
            is_added = statement.template == self.editor.sql_create_column
            if statement.template == self.editor.sql_delete_column:
                dropped_columns.add(key)
            elif statement.template == self.editor.sql_delete_table:
                self._blocked.add(key.table)
            elif is_added and key in dropped_columns:
                obstacle = f"its migration drops {key.column} and adds it again"
                self._block(key.table, obstacle)

    # New types.

    def _plan_type_changes(self) -> Iterator[ColumnSwap]:
        """Yield the type changes that get shadow columns, and note any obstacles."""
        if not self.backend.builds_online:
            return
        renames_index = any(
            " RENAME " in statement.template for statement in self._statements
        )
        for table in self._find_retyped_tables():
            if not self._is_online(table):
                continue
            if renames_index:
                self._block(table, "its migration also renames an index")
                continue
            try:
                change = shadow_columns.plan_column_swap(
                    self.backend, self._statements, table, self.forecast
                )
            except shadow_columns.CannotReplace as error:
                # The new type may change the values, so nothing else is done ahead.
                self._block(table, str(error), _REMOVE_OR_CONVERT)
                continue
            except errors.CannotProbe as error:
                self.obstacle = (
                    f"the new type can't be tried on a temporary table: {error}"
                )
                self.remedy = "Let the role that migrates create temporary tables."
                continue
            if not change.columns:
                continue
            if self._follows_planned_change(change):
                name = unquote(table)
                caveat = f"what depends on the columns of {name} is looked up later"
                self.caveats.append(caveat)
            yield change

    def _find_retyped_tables(self) -> list[str]:
        tables = []
        for statement in self._statements:
            table = statement.quoted_table
            if shadow_columns.find_retyped_column(statement) and table not in tables:
                tables.append(table)
        return tables

    def _follows_planned_change(self, change: ColumnSwap) -> bool:
        """Return whether an earlier step of a preview alters what a change copies."""
        table = unquote(change.table)
        for shadow in change.columns:
            if self.forecast.mentions(table, shadow.column):
                return True
        return self.forecast.changes_constraints(table)

    def _change_types(self, change: ColumnSwap) -> Steps:
        """Create a table's shadow columns, with their indexes and constraints."""
        for shadow in change.columns:
            yield from self.builder.add_shadow_column(shadow)
        yield self._make_shadow_backfill_step(change)
        # "backfill" swaps no columns, so it leaves the wait to "migrate".
        if not self.prebuilt.prebuilt_for:
            yield self._make_snapshot_step(change)
        yield self._make_analyze_step(change)
        # The SQL that adopts the indexes and constraints of each shadow column. A
        # shadow's ``key`` is that of Django's statement that changes the type.
        finish_sql: dict[str, list[str]] = {shadow.key: [] for shadow in change.columns}
        recipes = shadow_columns.get_recipes(
            self.backend, self.editor, change, self._shadow_columns
        )
        # The recipes read the catalog, so get all of them before the first build.
        for shadow, recipe in list(recipes):
            for build in recipe.builds:
                yield from self.builder.build(build)
            finish_sql[shadow.key] += recipe.finish
        self._replace_type_change(change, finish_sql)

    def _replace_type_change(
        self, change: ColumnSwap, finish_sql: dict[str, list[str]]
    ) -> None:
        """Let the migration swap in the shadow columns instead of changing types."""
        for shadow in change.columns:
            finish = finish_sql[shadow.key]
            self._shadow_columns[change.table, shadow.column] = shadow.name
            self._replacements[shadow.key] = _Replacement(
                planned=shadow_columns.get_swap_sql(self.backend, shadow, finish),
                confirm=partial(self._confirm_swap, shadow, finish),
            )
        for statement in change.late_drops:
            drop_sql = shadow_columns.get_late_drop_sql(statement)
            self._replacements[statement.key] = _Replacement.fixed([drop_sql])

    def _make_shadow_backfill_step(self, change: ColumnSwap) -> Step:
        table = unquote(change.table)
        values, where = shadow_columns.get_backfill_sql(change)
        return make_backfill_step(
            description=f"Backfill the shadow columns of {table}",
            run=partial(backfill_table, self.connection, table, values, where),
            owner=self.owner,
            table=table,
            sql=f"UPDATE {change.table} SET {values} WHERE {where}",
        )

    def _make_snapshot_step(self, change: ColumnSwap) -> Step:
        table = unquote(change.table)
        return Step(
            kind=StepKind.CHECK,
            description=f"Wait for transactions older than the backfill of {table}",
            run=partial(snapshots.wait_for_older_transactions, self.backend, table),
            owner=self.owner,
            table=table,
        )

    def _make_analyze_step(self, change: ColumnSwap) -> Step:
        table = unquote(change.table)
        columns = [shadow.name for shadow in change.columns]
        sql = online.get_analyze_sql(change.table, columns)
        return self.database.make_sql_step(
            description=f"Analyze {table}",
            statements=[sql],
            owner=self.owner,
            table=table,
        )

    def _make_verification_step(self, shadow: ShadowColumn) -> Step:
        table = unquote(shadow.table)
        column = unquote(shadow.column)
        return make_check_step(
            description=f"Verify the shadow column of {table}.{column}",
            run=partial(self._verify, shadow),
            owner=self.owner,
            table=table,
        )

    def _verify(self, shadow: ShadowColumn) -> None:
        """Raise ``CommandError`` if a shadow column differs from its column."""
        table = unquote(shadow.table)
        key_columns = self.backend.find_key_columns(table)
        condition = shadow.is_equal_sql
        row_key = find_unverified_row(self.connection, table, key_columns, condition)
        if row_key is not None:
            raise CommandError(
                f"In row {row_key} of {shadow.table}, the shadow column of "
                f"{shadow.column} doesn't hold its value. The column wasn't changed.\n"
                "Run the command again to start over."
            )

    def _confirm_swap(self, shadow: ShadowColumn, finish: list[str]) -> list[str]:
        """Return the SQL by which a shadow column replaces its column.

        Raise ``CommandError`` if the sync trigger no longer works.
        """
        if not shadow_columns.is_in_sync(self.backend, shadow):
            raise CommandError(
                f"The sync trigger of {shadow.table}.{shadow.column} was disabled or "
                "dropped, so its shadow column may be out of date. The column wasn't "
                "changed.\n"
                "Run the command again to start over."
            )
        # The planned SQL has an outdated value of the column's sequence. The table is
        # locked now, so the sequence no longer advances.
        return shadow_columns.get_swap_sql(self.backend, shadow, finish)

    # Replacing NULLs. A ``backfill`` is Django's UPDATE that sets them to the default.

    def _select_backfills(self, state: ProjectState) -> Steps:
        """Select the backfills that run ahead, after checking the constraints."""
        for table, backfills in self._find_backfills_by_table().items():
            values = self._find_backfill_values(table, backfills, state)
            if not self._has_primary_key(table):
                reason = "it has no primary key, by which a backfill finds its batches"
                self._block(table, reason, "Give the table a primary key first.")
            elif values is None:
                reason = "its backfill depends on another statement of the migration"
                self._block(table, reason)
            else:
                yield from self._check_constraints(table, values)
            if table not in self._blocked:
                for backfill in backfills:
                    self._backfills[backfill.column_key] = backfill

    def _find_backfills_by_table(self) -> dict[str, list[Statement]]:
        """Return the backfills of the tables that are changed online."""
        backfills_by_table = defaultdict(list)
        for statement in self._statements:
            table = statement.quoted_table
            is_backfill = statement.template == self.editor.sql_update_with_default
            if is_backfill and self._is_online(table):
                backfills_by_table[table].append(statement)
        return backfills_by_table

    def _has_primary_key(self, table: str) -> bool:
        current_name = self._get_current_name(table)
        key_columns = self.backend.find_key_columns(unquote(current_name))
        return bool(key_columns)

    def _find_backfill_values(
        self, table: str, backfills: list[Statement], state: ProjectState
    ) -> dict[Field, str] | None:
        """Return the SQL of the value that replaces the NULLs of each field.

        Return ``None`` if a backfill depends on another statement of the migration.
        """
        fields = self._get_fields_by_column(table, state)
        values = {}
        for backfill in backfills:
            field = fields.get(backfill.quoted_column)
            if field is None or field in values:
                return None
            if self._needs_earlier_statement(backfill, field):
                return None
            values[field] = _get_backfill_value(backfill)
        return values

    def _get_fields_by_column(
        self, table: str, state: ProjectState
    ) -> dict[str, Field]:
        quote = self.backend.quote
        fields = {}
        for model in state.apps.get_models():
            if quote(model._meta.db_table) == table:
                for field in model._meta.local_concrete_fields:
                    column = quote(str(field.column))
                    fields[column] = field
        return fields

    def _needs_earlier_statement(self, backfill: Statement, field: Field) -> bool:
        """Return whether a backfill depends on an earlier statement.

        It may need a new column, a new type, or fewer constraints.
        """
        table, column = backfill.column_key
        constraint_drops = {self.editor.sql_delete_check, self.editor.sql_delete_unique}
        position = self._statements.index(backfill)
        for earlier in self._statements[:position]:
            if earlier.quoted_table != table:
                continue
            if earlier.template in constraint_drops:
                return True
            adds_column = earlier.template == self.editor.sql_create_column
            if adds_column and earlier.quoted_column == column:
                return True
            # MySQL and MariaDB redefine a column with MODIFY.
            if f"MODIFY {column} " in earlier.get_placeholder("changes"):
                return True
            changes_type = shadow_columns.find_retyped_column(earlier) == column
            if changes_type and not self._fits_current_type(backfill, field):
                return True
        return False

    def _fits_current_type(self, backfill: Statement, field: Field) -> bool:
        value = _get_backfill_value(backfill)
        new_type = str(field.db_type(self.connection))
        return shadow_columns.fits_current_type(self.backend, backfill, value, new_type)

    def _check_constraints(self, table: str, values: dict[Field, str]) -> Steps:
        """Check that the constraints accept the values that replace the NULLs.

        Block the table if the check isn't possible before the migration.
        """
        name = unquote(table)
        any_field = next(iter(values))
        check = partial(nulls.check_backfill, self.connection, any_field.model, values)
        description = (
            f"Check that the constraints of {name} accept the default for NULL"
        )
        try:
            if self.forecast.changes_constraints(name):
                self.caveats.append(f"the constraints of {name} are checked later")
            elif not self.forecast.changes(name):
                check(reads_rows=False)
            yield make_check_step(
                description=description,
                run=partial(check, reads_rows=True),
                owner=self.owner,
                table=name,
            )
        except CannotCheck as error:
            self._block(
                table,
                f"Syzygy can't tell whether the constraint {error} accepts the default",
                ACCEPT_LOCK,
            )
        except DatabaseError as error:
            if not _may_need_migration(error):
                raise
            reason = errors.get_reason(error)
            self._block(table, f"its backfill can't be checked first: {reason}")

    def _follows_backfill(self, statement: Statement) -> bool:
        """Return whether a statement is a selected backfill, or names its column."""
        if statement.template == self.editor.sql_create_column:
            return False
        return any(_names_column(statement, key) for key in self._backfills)

    def _make_backfill_step(self, backfill: Statement) -> Step:
        table = unquote(backfill.quoted_table)
        column = unquote(backfill.quoted_column)
        value = _get_backfill_value(backfill)
        run = partial(
            backfill_table,
            self.connection,
            table,
            values=f"{backfill.quoted_column} = {value}",
            where=f"{backfill.quoted_column} IS NULL",
            on_commit=partial(self._add_to_count, backfill),
        )
        return make_backfill_step(
            description=f"Replace the NULLs in {table}.{column}",
            run=run,
            owner=self.owner,
            table=table,
            sql=backfill.sql,
        )

    def _make_last_backfill_step(self, backfill: Statement) -> Step:
        """Return the step that replaces the few NULLs written since the backfill.

        Clients can write NULLs until the NOT NULL check is added.
        """
        step = self._make_backfill_step(backfill)
        name = f"{step.table}.{unquote(backfill.quoted_column)}"
        description = f"Replace the NULLs written to {name} since the backfill"
        return replace(step, description=description)

    def _add_to_count(self, backfill: Statement, count: int) -> None:
        self._backfilled_rows[backfill.column_key] += count

    # Indexes and constraints.

    def _prepare(self, statement: Statement) -> Steps:
        """Do the slow work of one statement, if it has any that can be done ahead."""
        key = statement.column_key
        if statement.template == self.editor.sql_create_column:
            self._new_columns[key] = statement
            return
        if self._backfills.get(key) is statement:
            yield self._make_backfill_step(statement)
            return
        if statement.key in self._replacements:
            return
        if not self.backend.builds_online:
            return
        if not self._is_online(key.table):
            return
        referenced = statement.get_placeholder("to_table")
        if referenced and self._is_created(referenced):
            name = unquote(referenced)
            self.obstacle = f"its migration also creates {name}, which it refers to"
            return
        try:
            yield from self._prebuild(statement)
        except ProgrammingError as error:
            # The statement needs an object that another statement creates.
            reason = errors.get_reason(error)
            self.obstacle = f"it can't be built ahead: {reason}"

    def _prebuild(self, statement: Statement) -> Steps:
        """Build the index or the constraint that a statement creates, if any."""
        recipe = online.get_recipe(self.editor, statement, self._shadow_columns)
        if recipe is None:
            return
        yield from self._add_needed_columns(statement)
        table = statement.quoted_table
        if self._is_partitioned(table):
            current_name = self._get_current_name(table)
            leaves = partitions.find_partitions(self.backend, current_name)
            if not partitions.is_inherited(self.editor, statement):
                yield from self._prebuild_on_partitions(statement, leaves)
                return
            recipe = partitions.validate_one_by_one(recipe, leaves)
        backfill = None
        for build in recipe.builds:
            backfill = self._find_backfill(build)
            last_backfill = None
            if backfill:
                last_backfill = self._make_last_backfill_step(backfill)
            yield from self.builder.build(build, last_backfill)
        self._replace_with_recipe(statement, recipe)
        if backfill:
            self._skip_backfill(backfill, recipe)

    def _replace_with_recipe(self, statement: Statement, recipe: Recipe) -> None:
        """Let the migration adopt a recipe's objects instead of running a statement."""
        confirm = partial(self._finish, recipe)
        referenced = statement.get_placeholder("to_table")
        if referenced and self._is_partitioned(referenced):
            caveat = "the constraints for the referenced partitions are looked up later"
            self.caveats.append(caveat)
            confirm = partial(self._finish_reference_to_partitions, recipe)
        replacement = _Replacement(planned=recipe.finish, confirm=confirm)
        self._replacements[statement.key] = replacement

    def _skip_backfill(self, backfill: Statement, recipe: Recipe) -> None:
        """Let the migration skip Django's UPDATE if a recipe's NOT NULL check exists.

        While the check exists, the UPDATE would find no rows.
        """
        without_sql = Recipe(recipe.builds, finish=[])
        skip = partial(self._finish, without_sql)
        self._replacements[backfill.key] = _Replacement(planned=[], confirm=skip)

    def _find_backfill(self, build: Build) -> Statement | None:
        """Return the selected backfill of the column that a NOT NULL check is for."""
        if not build.not_null_column:
            return None
        # ``not_null_column`` may be a shadow column. The name has the original column.
        column = build.name.removesuffix(" IS NOT NULL")
        key = QuotedColumn(build.table, column)
        return self._backfills.get(key)

    def _finish(self, recipe: Recipe) -> list[str] | None:
        """Return the SQL that adopts a recipe's objects, or ``None`` if any is missing.

        The objects existed when the migration began: see ``Builder.find_lost_build()``.
        An earlier statement of the migration may have dropped or adopted them since.
        """
        for build in recipe.builds:
            if not self.builder.exists(build):
                return None
        return recipe.finish

    def _finish_reference_to_partitions(self, recipe: Recipe) -> list[str] | None:
        finish = self._finish(recipe)
        if finish is None:
            return None
        foreign_key = recipe.builds[0]
        renames = partitions.get_rename_derived_sql(self.backend, foreign_key)
        return [*finish, *renames]

    def _prebuild_on_partitions(self, statement: Statement, leaves: list[str]) -> Steps:
        """Build an index or a foreign key on each partition.

        Django's statement then only attaches these objects to the partitioned table.
        """
        table = statement.quoted_table
        referenced = statement.get_placeholder("to_table")
        recipes = [
            partitions.get_recipe(self.editor, statement, leaf) for leaf in leaves
        ]
        self.prebuilt.partitions.update(unquote(leaf) for leaf in leaves)
        partition_sql = []
        for recipe in recipes:
            yield from self.builder.build(recipe.builds[0])
            partition_sql += recipe.finish
        # A writer locks the table before the partition, so the migration must too.
        if partition_sql:
            self._locked_first.add(table)
            if referenced:
                self._locked_first.add(referenced)
        if not referenced:
            name = unquote(table)
            self.caveats.append(f"the names of the indexes of {name} are chosen later")
        self._replacements[statement.key] = _Replacement(
            planned=[*partition_sql, statement.sql],
            confirm=partial(self._finish_on_partitions, statement, recipes),
        )

    def _finish_on_partitions(
        self, statement: Statement, recipes: list[Recipe]
    ) -> Iterator[str]:
        """Yield the SQL that attaches the objects of the partitions.

        Each statement has to run before the next one is requested.
        """
        for recipe in recipes:
            if recipe.finish:
                yield from self._finish(recipe) or ()
        yield statement.sql
        table = statement.quoted_table
        yield from partitions.get_rename_indexes_sql(self.backend, table)

    # New columns.

    def _add_needed_columns(self, statement: Statement) -> Steps:
        """Add the new columns that the index or the constraint of a statement names."""
        for key, addition in self._new_columns.items():
            is_added = addition.key in self._replacements
            if not is_added and _names_column(statement, key):
                yield from self._add_column(addition)

    def _add_column(self, addition: Statement) -> Steps:
        """Run a statement that adds a column ahead, unless an earlier run has."""
        entry = self.builder.make_column_entry(addition)
        self.prebuilt.add(entry.key, can_reject_writes=False)
        self._replacements[addition.key] = _Replacement.fixed([])
        earlier = self.database.journal.find_entry(entry.key)
        if earlier and self.builder.can_reuse_column(earlier, entry):
            return
        try:
            if earlier:
                yield from drop_prebuilt(self.database, [earlier])
            yield self.builder.make_column_step(addition, entry)
        except ProgrammingError:
            # Django's statement runs after all, so it can't adopt a stale column.
            del self._replacements[addition.key]
            raise


def _names_column(statement: Statement, key: QuotedColumn) -> bool:
    if statement.quoted_table != key.table:
        return False
    return key.column in statement.sql


def _may_need_migration(error: DatabaseError) -> bool:
    """Return whether a check may have failed because the migration hasn't run yet.

    A constraint may involve a column or a table that the migration has yet to change.
    """
    undefined_codes = errors.UNDEFINED_COLUMN | errors.UNDEFINED_TABLE
    if errors.get_code(error) in undefined_codes:
        return True
    return isinstance(error, (DataError, ProgrammingError))


def _get_backfill_value(backfill: Statement) -> str:
    """Return the value in Django's ``UPDATE table SET column = value WHERE ...``."""
    column = backfill.quoted_column
    before_value = f" SET {column} = "
    after_value = f" WHERE {column} IS NULL"
    _, _, remainder = backfill.sql.partition(before_value)
    value, _, _ = remainder.rpartition(after_value)
    return value
