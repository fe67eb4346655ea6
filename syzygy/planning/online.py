"""The steps that do the slow part of a migration on a large table ahead, without a long lock.

They replace NULLs in batches, and on PostgreSQL build indexes, validate constraints,
and fill shadow columns for new types. The remaining SQL then replaces Django's
statements. Each object is in the journal until the migration adopts it, so that the
next run resumes after an interruption.

The names of tables and columns are quoted here, as they come from Django's statements.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from django.core.management import CommandError
from django.db import (
    DatabaseError,
    DataError,
    Error,
    IntegrityError,
    OperationalError,
    ProgrammingError,
    transaction,
)
from django.db.migrations.state import ProjectState

from syzygy.backends import errors, timeouts
from syzygy.backends.postgresql import online, partitions, shadow_columns
from syzygy.backends.postgresql.online import Build, Recipe
from syzygy.backends.postgresql.probe import CannotProbe
from syzygy.backends.postgresql.shadow_columns import ShadowColumn, TypeChange
from syzygy.backends.statements import Statement, unquote
from syzygy.constants import Stage
from syzygy.journal import ChangeKey, ChangeStatus, Kind, MigrationKey, TemporaryChange
from syzygy.output import format_bytes, name_database, say
from syzygy.planning import conflicts
from syzygy.planning.collecting import CollectedSQL
from syzygy.planning.steps import (
    Database,
    Record,
    Steps,
    make_backfill_step,
    make_check_step,
)
from syzygy.rows import nulls
from syzygy.rows.batches import fill_table
from syzygy.rows.verification import find_unverified_row
from syzygy.transitional.differences import locate

# For how many seconds the cleanup after a failure retries to get a lock. The error
# waits meanwhile.
CLEANUP_SECONDS = 20


class _Replacement(NamedTuple):
    """What runs in place of a statement: the ``planned`` SQL, which ``confirm`` returns in the end.

    ``confirm`` is called in the migration's transaction. ``None`` lets Django's
    statement run.
    """

    planned: list[str]
    confirm: Callable[[], Iterable[str] | None]


class Preparation:
    """Does ahead what takes long of one migration. ``obstacle`` says why a part of it can't be.

    ``ahead`` is set by ``backfill``. It is the first stage in which the objects may
    exist.
    """

    def __init__(
        self, database: Database, owner: MigrationKey | None, ahead: Stage | None = None
    ) -> None:
        self.database = database
        self.backend = database.backend
        self.owner = owner
        self.ahead = ahead
        # It has the templates.
        self.editor: Any = type(database.connection).SchemaEditorClass
        self.obstacle = ""
        self.caveats: list[str] = []
        self._statements: list[Statement] = []
        self._replacements: dict[str, _Replacement] = {}
        # The tables that Django's own statements alter.
        self._blocked: set[str] = set()
        self._prebuilt: dict[ChangeKey, TemporaryChange] = {}
        self._completed_builds: list[Build] = []
        # The prebuilt objects that can't reject a write.
        self._harmless: set[ChangeKey] = set()
        self._partitions: set[str] = set()  # Unquoted, as the journal has them.
        # Partitioned tables, and those that they refer to.
        self._locked_first: set[str] = set()
        # The following are by table and column.
        self._shadow_columns: dict[tuple[str, str], str] = {}
        self._new_columns: dict[tuple[str, str], Statement] = {}
        self._backfills: dict[tuple[str, str], Statement] = {}
        self._filled_rows: Counter[tuple[str, str]] = Counter()

    def steps(self, collected: CollectedSQL, state: ProjectState) -> Steps:
        """Yield the steps for the SQL of a migration, which leaves the database in ``state``."""
        statements = [
            statement for statement in collected.statements if statement.template
        ]
        self._statements = statements
        # In a preview, the earlier steps that the failed operation needs haven't run.
        if collected.failure and not self.database.forecast.statements:
            self.obstacle = f"its SQL isn't known in advance: {collected.failure}"
            return
        renames = {self.editor.sql_rename_column, self.editor.sql_rename_table}
        if any(statement.template in renames for statement in statements):
            self.obstacle = "its migration also renames a table or a column"
            return
        self._block_replaced_tables()
        type_changes = list(self._plan_type_changes())
        yield from self._check_backfills(state)
        for type_change in type_changes:
            yield from self._change_types(type_change)
        # Whatever else can fail does so before the first NULL is overwritten.
        for statement in sorted(statements, key=self._follows_backfill):
            yield from self._prepare(statement)
        for type_change in type_changes:
            yield from self._verify_shadow_columns(type_change)

    # The statements that the migration itself still runs.

    def find_lost_build(self) -> Build | None:
        """Return an index or a constraint that was built, but is no longer usable.

        Call this method before the migration's first statement. At that point, only
        another client can have dropped the object.
        """
        for build in self._completed_builds:
            found = online.find_objects(self.backend, build.table, build.temporary_name)
            if found and found[0].is_valid:
                continue
            # A partition that has been dropped needs no index or constraint.
            if online.exists(self.backend, self.database.forecast, build.table):
                return build
        return None

    def get_replacements(self) -> dict[str, Callable[[], Iterable[str] | None]]:
        """Return the ``replacements`` for the migration's schema editor."""
        return {
            key: replacement.confirm for key, replacement in self._replacements.items()
        }

    def replace(self, statements: Sequence[Statement]) -> Iterator[Statement]:
        """Yield the statements that the migration runs in place of Django's."""
        for statement in statements:
            if statement.key not in self._replacements:
                yield statement
                continue
            for sql in self._replacements[statement.key].planned:
                yield Statement(
                    sql, parts={"table": statement.get("table")}, is_prepared=True
                )

    def get_lock_sql(self, statements: Sequence[Statement]) -> list[str]:
        """Return what locks the altered tables before their columns or partitions are altered.

        Tables that others refer to come first. Releases also write to them in that
        order, and in another order each would wait for the other.
        """
        if not (self._shadow_columns or self._locked_first):
            return []
        targets = {statement.get("to_table") for statement in statements}
        altered = {statement.get("table") for statement in statements} - {""}
        altered |= self._locked_first
        existing = [table for table in altered if not self._is_created(table)]
        existing.sort(key=lambda table: (table not in targets, table))
        return [online.get_lock_sql(existing)]

    def _is_created(self, table: str) -> bool:
        """Return whether the migration itself creates a table."""
        if self.database.forecast.creates(unquote(table)):
            return False
        return not online.exists(self.backend, self.database.forecast, table)

    # Which tables are changed online.

    def _block(self, table: str, obstacle: str) -> None:
        self._blocked.add(table)
        self.obstacle = self.obstacle or obstacle

    def _is_online(self, table: str) -> bool:
        return (
            bool(table)
            and table not in self._blocked
            and self.database.is_large(unquote(table))
        )

    def _is_partitioned(self, table: str) -> bool:
        return partitions.is_partitioned(self.backend, self._get_current_name(table))

    def _get_current_name(self, table: str) -> str:
        return self.backend.quote(
            self.database.forecast.get_current_name(unquote(table))
        )

    def _block_replaced_tables(self) -> None:
        """Rule out the tables whose rows say nothing about the migration's later statements."""
        dropped_columns = set()
        for statement in self._statements:
            table, column = statement.get("table"), statement.get("column")
            is_added = statement.template == self.editor.sql_create_column
            if statement.template == self.editor.sql_delete_column:
                dropped_columns.add((table, column))
            elif statement.template == self.editor.sql_delete_table:
                self._blocked.add(table)
            elif is_added and (table, column) in dropped_columns:
                self._block(table, f"its migration drops {column} and adds it again")

    # New types.

    def _plan_type_changes(self) -> Iterator[TypeChange]:
        retyping = filter(shadow_columns.find_retyped_column, self._statements)
        tables = dict.fromkeys(statement.get("table") for statement in retyping)
        if not self.backend.builds_online:
            return
        for table in filter(self._is_online, tables):
            if any(" RENAME " in statement.template for statement in self._statements):
                self._block(table, "its migration also renames an index")
                continue
            forecast = self.database.forecast
            try:
                change = shadow_columns.plan_type_change(
                    self.backend, self._statements, table, forecast
                )
            except shadow_columns.CannotReplace as error:
                self._block(table, str(error))  # The new type may change the values.
            except CannotProbe as error:
                self.obstacle = (
                    f"the new type can't be tried on a temporary table: {error}"
                )
            else:
                name = unquote(table)
                is_changed = any(
                    forecast.mentions(name, shadow.column) for shadow in change.columns
                )
                if is_changed or (
                    change.columns and forecast.changes_constraints(name)
                ):
                    self.caveats.append(
                        f"what depends on the columns of {name} is looked up later"
                    )
                if change.columns:
                    yield change

    def _change_types(self, change: TypeChange) -> Steps:
        """Add and backfill a table's shadow columns, and build their indexes and constraints."""
        table = unquote(change.table)
        for shadow in change.columns:
            yield from self._add_shadow_column(shadow)
        values, where = shadow_columns.get_backfill_sql(change)
        run = partial(fill_table, self.database.connection, table, values, where)
        sql = f"UPDATE {change.table} SET {values} WHERE {where}"
        yield make_backfill_step(
            f"Backfill the shadow columns of {table}", run, self.owner, table, sql
        )
        analyze = online.get_analyze_sql(
            change.table, [shadow.name for shadow in change.columns]
        )
        yield self.database.make_sql_step(
            f"Analyze {table}", [analyze], self.owner, table
        )
        finish: dict[str, list[str]] = {shadow.key: [] for shadow in change.columns}
        recipes = shadow_columns.get_recipes(
            self.backend, self.editor, change, self._shadow_columns
        )
        for shadow, recipe in list(recipes):
            for build in recipe.builds:
                yield from self._build(build)
            finish[shadow.key] += recipe.finish
        for shadow in change.columns:
            self._shadow_columns[change.table, shadow.column] = shadow.name
            planned = shadow_columns.get_swap_sql(
                self.backend, shadow, finish[shadow.key]
            )
            confirm = partial(self._confirm_swap, shadow, finish[shadow.key])
            self._replacements[shadow.key] = _Replacement(planned, confirm)
        for statement in change.late_drops:
            drop = [shadow_columns.get_late_drop_sql(statement)]
            self._replacements[statement.key] = _Replacement(drop, drop.copy)

    def _add_shadow_column(self, shadow: ShadowColumn) -> Steps:
        table, column = unquote(shadow.table), unquote(shadow.column)
        row = self._note(Kind.RETYPED_COLUMN, table, shadow.name, {"name": column})
        if not shadow.can_reject_writes:
            self._harmless.add(row.key)
        yield Record(partial(self.database.journal.put_change, row))
        if not shadow_columns.is_in_sync(self.backend, shadow):
            stale = online.find_objects(self.backend, shadow.table, shadow.name)
            size = self.backend.read_size(
                self.database.forecast.get_current_name(table)
            )
            disk = format_bytes(size.total_bytes or 0) if size else "as much"
            description = (
                f"Add a shadow column for the new type of {table}.{column} "
                f"(this may need {disk} of disk for a while)"
            )
            statements = [
                *(leftover.drop_sql for leftover in stale),
                *shadow.create_sql,
            ]
            yield self.database.make_sql_step(
                description, statements, self.owner, table
            )
        yield self._record_done(row)

    def _verify_shadow_columns(self, change: TypeChange) -> Steps:
        table = unquote(change.table)
        for shadow in change.columns:
            description = (
                f"Verify the shadow column of {table}.{unquote(shadow.column)}"
            )
            yield make_check_step(
                description, partial(self._verify, shadow), self.owner, table
            )

    def _verify(self, shadow: ShadowColumn) -> None:
        table = unquote(shadow.table)
        keys = self.backend.find_key_columns(table)
        key = find_unverified_row(
            self.database.connection, table, keys, shadow.is_equal_sql
        )
        if key is not None:
            raise CommandError(
                f"In row {key} of {shadow.table}, the shadow column of {shadow.column} doesn't "
                "hold its value. The column wasn't changed.\nRun the command again to start over."
            )

    def _confirm_swap(self, shadow: ShadowColumn, finish: list[str]) -> list[str]:
        if not shadow_columns.is_in_sync(self.backend, shadow):
            raise CommandError(
                f"The sync trigger of {shadow.table}.{shadow.column} was disabled or dropped, so "
                "its shadow column may be out of date. The column wasn't changed.\n"
                "Run the command again to start over."
            )
        # Again, because the table is locked now, so that its sequence stands still.
        return shadow_columns.get_swap_sql(self.backend, shadow, finish)

    # Replacing NULLs.

    def _check_backfills(self, state: ProjectState) -> Steps:
        """Select the statements that replace NULLs ahead, if the constraints accept the result."""
        by_table: dict[str, list[Statement]] = {}
        for statement in self._statements:
            is_backfill = statement.template == self.editor.sql_update_with_default
            if is_backfill and self._is_online(statement.get("table")):
                by_table.setdefault(statement.get("table"), []).append(statement)
        for table, backfills in by_table.items():
            values = self._find_backfill_values(table, backfills, state)
            if not self.backend.find_key_columns(
                unquote(self._get_current_name(table))
            ):
                self._block(
                    table,
                    "it has no primary key, by which a backfill finds its batches",
                )
            elif values is None:
                self._block(
                    table, "its backfill depends on another statement of the migration"
                )
            else:
                yield from self._check_backfill(table, values)
            if table not in self._blocked:
                for backfill in backfills:
                    self._backfills[table, backfill.get("column")] = backfill

    def _find_backfill_values(
        self, table: str, backfills: list[Statement], state: ProjectState
    ) -> dict[Any, str] | None:
        """Return the SQL that replaces the NULLs of each field, if nothing has to come first."""
        quote = self.backend.quote
        fields = {
            quote(str(field.column)): field
            for model in state.apps.get_models()
            if quote(model._meta.db_table) == table
            for field in model._meta.local_concrete_fields
        }
        values = {}
        for backfill in backfills:
            field = fields.get(backfill.get("column"))
            if (
                field is None
                or field in values
                or self._needs_earlier_statement(backfill, field)
            ):
                return None
            values[field] = _get_backfill_value(backfill)
        return values

    def _needs_earlier_statement(self, backfill: Statement, field: Any) -> bool:
        """Return whether a backfill needs a new column, a new type, or fewer constraints."""
        column = backfill.get("column")
        drops_constraint = {self.editor.sql_delete_check, self.editor.sql_delete_unique}
        for earlier in self._statements[: self._statements.index(backfill)]:
            if earlier.get("table") != backfill.get("table"):
                continue
            adds_column = earlier.template == self.editor.sql_create_column
            if earlier.template in drops_constraint or (
                adds_column and earlier.get("column") == column
            ):
                return True
            if f"MODIFY {column} " in earlier.get("changes"):
                return True
            if shadow_columns.find_retyped_column(earlier) == column:
                value, new_type = (
                    _get_backfill_value(backfill),
                    field.db_type(self.backend.connection),
                )
                if not shadow_columns.fits_current_type(
                    self.backend, backfill, value, new_type
                ):
                    return True
        return False

    def _check_backfill(self, table: str, values: dict[Any, str]) -> Steps:
        model = next(iter(values)).model
        check = partial(nulls.check_backfill, self.database.connection, model, values)
        description = f"Check that the constraints of {unquote(table)} accept the default for NULL"
        try:
            if self.database.forecast.changes_constraints(unquote(table)):
                self.caveats.append(
                    f"the constraints of {unquote(table)} are checked later"
                )
            elif not self.database.forecast.changes(unquote(table)):
                check(reads_rows=False)
            yield make_check_step(
                description, partial(check, reads_rows=True), self.owner, unquote(table)
            )
        except nulls.CannotCheck as error:
            self._block(
                table,
                f"Syzygy can't tell whether the constraint {error} accepts the default",
            )
        except DatabaseError as error:
            # A constraint involves a column or a table that the migration has yet to
            # change.
            is_undefined = (
                errors.get_code(error)
                in errors.UNDEFINED_COLUMN | errors.UNDEFINED_TABLE
            )
            if not (is_undefined or isinstance(error, (DataError, ProgrammingError))):
                raise
            self._block(
                table,
                f"its backfill can't be checked first: {errors.get_reason(error)}",
            )

    def _follows_backfill(self, statement: Statement) -> bool:
        """Return whether a statement replaces NULLs ahead, or involves such a column."""
        if statement.template == self.editor.sql_create_column:
            return False
        return any(
            table == statement.get("table") and column in statement.sql
            for table, column in self._backfills
        )

    def _backfill(self, backfill: Statement) -> Steps:
        table, column = unquote(backfill.get("table")), backfill.get("column")
        assignment = f"{column} = {_get_backfill_value(backfill)}"
        count = partial(self._count_filled, backfill)
        connection = self.database.connection
        run = partial(
            fill_table, connection, table, assignment, f"{column} IS NULL", count
        )
        description = f"Replace the NULLs in {table}.{unquote(column)}"
        yield make_backfill_step(description, run, self.owner, table, backfill.sql)

    def _backfill_latest(self, backfill: Statement) -> Steps:
        """Replace the few NULLs that were written before the NOT NULL check was added."""
        table = unquote(backfill.get("table"))
        column = unquote(backfill.get("column"))

        def run() -> None:
            self._count_filled(backfill, self.backend.execute(backfill.sql))

        description = (
            f"Replace the NULLs written to {table}.{column} since the backfill"
        )
        retried = partial(timeouts.retry, self.database.connection, run)
        yield make_backfill_step(description, retried, self.owner, table, backfill.sql)

    def _count_filled(self, backfill: Statement, count: int) -> None:
        self._filled_rows[backfill.get("table"), backfill.get("column")] += count

    # Indexes and constraints.

    def _prepare(self, statement: Statement) -> Steps:
        table, column = statement.get("table"), statement.get("column")
        if statement.template == self.editor.sql_create_column:
            self._new_columns[table, column] = statement
        elif self._backfills.get((table, column)) is statement:
            yield from self._backfill(statement)
        elif statement.key in self._replacements or not self.backend.builds_online:
            return
        elif self._is_online(table):
            if (target := statement.get("to_table")) and self._is_created(target):
                self.obstacle = (
                    f"its migration also creates {unquote(target)}, which it refers to"
                )
                return
            try:
                yield from self._prebuild(statement)
            except ProgrammingError as error:
                # It needs what another statement creates.
                self.obstacle = f"it can't be built ahead: {errors.get_reason(error)}"

    def _prebuild(self, statement: Statement) -> Steps:
        parts = statement.parts
        recipe = online.get_recipe(
            self.editor, statement.template, parts, self._shadow_columns
        )
        if recipe is None:
            return
        for (table, column), addition in self._new_columns.items():
            is_needed = table == statement.get("table") and column in statement.sql
            if is_needed and addition.key not in self._replacements:
                yield from self._add_column(addition)
        if self._is_partitioned(statement.get("table")):
            current = self._get_current_name(statement.get("table"))
            leaves = partitions.find_partitions(self.backend, current)
            if not partitions.is_inherited(self.editor, statement):
                yield from self._prebuild_on_partitions(statement, leaves)
                return
            recipe = partitions.validate_one_by_one(recipe, leaves)
        backfill = None
        for build in recipe.builds:
            backfill = self._backfills.get(
                (build.table, build.name.removesuffix(" IS NOT NULL"))
            )
            backfill = backfill if build.not_null_column else None
            yield from self._build(build, backfill)

        finish = partial(self._finish, recipe)
        if statement.get("to_table") and self._is_partitioned(
            statement.get("to_table")
        ):
            self.caveats.append(
                "the constraints for the referenced partitions are looked up later"
            )
            finish = partial(self._finish_reference_to_partitions, recipe)
        self._replacements[statement.key] = _Replacement(recipe.finish, finish)
        if backfill:
            skip = partial(self._finish, Recipe(recipe.builds, []))
            self._replacements[backfill.key] = _Replacement([], skip)

    def _finish(self, recipe: Recipe) -> list[str] | None:
        """Return the remaining part of a recipe, or ``None`` if its objects no longer exist."""
        # They existed when the migration began: see find_lost_build(). An earlier
        # statement of the migration may have dropped or adopted them since.
        for build in recipe.builds:
            if not online.find_objects(self.backend, build.table, build.temporary_name):
                return None
        return recipe.finish

    def _finish_reference_to_partitions(self, recipe: Recipe) -> list[str] | None:
        finish = self._finish(recipe)
        if finish is None:
            return None
        return [
            *finish,
            *partitions.get_rename_derived_sql(self.backend, recipe.builds[0]),
        ]

    def _prebuild_on_partitions(self, statement: Statement, leaves: list[str]) -> Steps:
        """Build an index or a foreign key on each partition, for Django's statement to attach."""
        table = statement.get("table")
        recipes = [
            partitions.get_recipe(self.editor, statement, leaf) for leaf in leaves
        ]
        self._partitions.update(map(unquote, leaves))
        for recipe in recipes:
            yield from self._build(recipe.builds[0])
        attachments = [sql for recipe in recipes for sql in recipe.finish]
        # A writer locks the table before the partition, and so must this.
        if attachments:
            self._locked_first.update(filter(None, [table, statement.get("to_table")]))
        if not statement.get("to_table"):
            self.caveats.append(
                f"the names of the indexes of {unquote(table)} are chosen later"
            )

        def finish() -> Iterator[str]:
            for recipe in recipes:
                if recipe.finish:
                    yield from self._finish(recipe) or ()
            yield statement.sql
            yield from partitions.get_rename_indexes_sql(self.backend, table)

        self._replacements[statement.key] = _Replacement(
            [*attachments, statement.sql], finish
        )

    def _add_column(self, addition: Statement) -> Steps:
        """Add a new column ahead, so that its index or its constraint can be built."""
        journal = self.database.journal
        table = unquote(addition.get("table"))
        column = unquote(addition.get("column"))
        digest = online.get_temporary_name(addition.key)
        row = self._note(Kind.PREBUILT_COLUMN, table, column, {"statement": digest})
        self._harmless.add(row.key)
        self._replacements[addition.key] = _Replacement([], list)
        earlier = journal.find_change(row.key)
        # The column of another migration may have constraints that this one doesn't
        # know.
        is_own = earlier is not None and earlier.owner == row.owner
        is_same = earlier is not None and earlier.definition["statement"] == digest
        if is_own and is_same and self.backend.read_column(table, column):
            return
        if earlier:
            yield from drop_prebuilt(self.database, [earlier])

        def run() -> None:
            # Only the journal tells this column from one that holds data.
            with transaction.atomic(self.database.connection.alias):
                self.backend.execute_ddl(addition.sql)
                number = online.find_column_number(self.backend, table, column)
                definition = {**row.definition, "number": number}
                journal.put_change(
                    replace(row, definition=definition, status=ChangeStatus.DONE)
                )

        step = self.database.make_sql_step(
            f"Add {table}.{column}", [addition.sql], self.owner, table
        )
        try:
            yield replace(
                step, run=partial(timeouts.retry, self.database.connection, run)
            )
        except ProgrammingError:
            del self._replacements[addition.key]
            raise

    def _build(self, build: Build, backfill: Statement | None = None) -> Steps:
        """Build an index or a constraint, unless an earlier run has."""
        table, name = unquote(build.table), build.name.replace('"', "")
        kind = Kind.PREBUILT_INDEX if build.is_index else Kind.PREBUILT_CONSTRAINT
        row = self._note(kind, table, build.temporary_name, {"name": name})
        if not build.can_reject_writes:
            self._harmless.add(row.key)
        yield Record(partial(self.database.journal.put_change, row))
        make_step = partial(self.database.make_sql_step, owner=self.owner, table=table)
        existing = online.find_objects(self.backend, build.table, build.temporary_name)
        if not (existing and existing[0].is_valid):
            if build.preparation and not existing:
                description = f"Add the constraint {name} to {_for_people(table)}, for new rows only"
                yield replace(
                    make_step(description, [build.preparation]), caveats=self.caveats
                )
            if backfill:
                yield from self._backfill_latest(backfill)
            for partition in build.partitions:
                sql = online.get_validation_sql(partition, build.temporary_name)
                description = (
                    f"Validate the constraint {name} on {_for_people(partition)}"
                )
                step = make_step(description, [sql], table=unquote(partition))
                yield replace(
                    step, run=partial(self._validate, replace(build, validation=sql))
                )
            description = f"Validate the constraint {name} on {_for_people(table)}"
            statements = [build.validation]
            if build.is_index:
                description = (
                    f"Build the index {name} on {_for_people(table)} concurrently"
                )
                statements = [
                    *(leftover.drop_sql for leftover in existing),
                    build.validation,
                ]
            step = make_step(description, statements)
            if build.partitions:  # All rows have been read by now.
                step = replace(
                    step, statements=[replace(step.statements[0], is_prepared=True)]
                )
            run = partial(self._validate, build)
            yield replace(step, run=run, is_atomic=False, caveats=self.caveats)
        self._completed_builds.append(build)
        yield self._record_done(row)

    def _validate(self, build: Build) -> None:
        def attempt() -> None:
            if build.is_index:  # A build that has failed leaves an invalid index.
                for leftover in online.find_objects(
                    self.backend, build.table, build.temporary_name
                ):
                    self.backend.execute_ddl(leftover.drop_sql)
            with self.backend.without_time_limits(is_atomic=not build.is_index):
                self.backend.execute_ddl(build.validation)

        try:
            timeouts.retry(self.database.connection, attempt)
        except IntegrityError as error:  # It has the temporary name.
            name = build.name.replace('"', "")
            raise IntegrityError(
                str(error).replace(build.temporary_name, name)
            ) from error

    # The journal, and cleaning up.

    def _note(
        self, kind: Kind, table: str, name: str, definition: dict[str, str]
    ) -> TemporaryChange:
        key = ChangeKey(kind, table, name)
        owner = self.owner or ("", "")
        if self.ahead:
            definition = {**definition, "ahead": self.ahead.value}
        self._prebuilt[key] = TemporaryChange(
            key, owner, definition, ChangeStatus.INTENDED
        )
        return self._prebuilt[key]

    def _record_done(self, row: TemporaryChange) -> Record:
        done = replace(row, status=ChangeStatus.DONE)
        return Record(partial(self.database.journal.put_change, done))

    def _get_own_rows(self) -> list[TemporaryChange]:
        rows = self.database.journal.get_changes() if self._prebuilt else []
        return [row for row in rows if row.key in self._prebuilt]

    def forget_adopted(self) -> None:
        """Delete the entries of the objects that the migration has just made its own."""
        for row in self._get_own_rows():
            if row.key.table in self._partitions:
                # There may be hundreds, and the table is locked. drop_unused() follows.
                continue
            if row.key.kind is Kind.PREBUILT_COLUMN or not _get_drop_sql(
                self.database, row
            ):
                self.database.journal.delete_change(row)

    def forget_all(self) -> None:
        """Delete the entries of all objects, as a preview expects the migration to adopt them."""
        for row in self._get_own_rows():
            self.database.journal.delete_change(row)

    def drop_unused(self) -> Steps:
        """Drop what the migration hasn't adopted after all."""
        yield from drop_prebuilt(self.database, self._get_own_rows())

    def has_leftovers(self) -> bool:
        """Return whether ``backfill`` or an interrupted run has left prebuilt objects."""
        return self.database.is_in_use and bool(_find_prebuilt(self.database))

    def drop_conflicting_leftovers(
        self,
        statements: Sequence[Statement],
        is_obsolete: Callable[[TemporaryChange], bool],
    ) -> Steps:
        """Drop what other runs have built, if it is obsolete or the statements invalidate it."""
        rows = _find_prebuilt(self.database) if self.database.is_in_use else []
        leftovers = [row for row in rows if row.key not in self._prebuilt]
        invalid = [
            row
            for row in leftovers
            if is_obsolete(row)
            or any(
                conflicts.invalidates_object(self.editor, s, row) for s in statements
            )
        ]
        # The foreign key of another table may refer to a shadow column.
        owners = {row.owner for row in invalid if row.key.kind is Kind.RETYPED_COLUMN}
        invalid += [
            row
            for row in leftovers
            if row.owner in owners and row.key.kind is Kind.PREBUILT_CONSTRAINT
        ]
        yield from drop_prebuilt(
            self.database, [row for row in leftovers if row in invalid]
        )

    def abort(self, error: BaseException) -> Steps:
        """Drop what was built for a migration that has failed, so that it rejects no write.

        After a full disk, a timeout, a lost connection or Ctrl+C, the objects that
        can't reject a write stay, and the next run reuses them.
        """
        for (table, column), count in (+self._filled_rows).items():
            error.add_note(
                f"Before that, NULL was replaced with the default in {count:,} rows of "
                f"{table}.{column}. These rows keep the default."
            )
        keys = set(self._prebuilt)
        if isinstance(
            error, (OperationalError, timeouts.LockNotGranted, KeyboardInterrupt)
        ):
            keys -= self._harmless
        if not keys or self.database.is_preview:
            return
        connection = self.database.connection
        if connection.connection is not None and not connection.is_usable():
            connection.close()
        try:
            with timeouts.giving_up_after(connection, CLEANUP_SECONDS):
                rows = [row for row in self._get_own_rows() if row.key in keys]
                yield from drop_prebuilt(self.database, rows)
        except (CommandError, Error) as failure:
            error.add_note(
                f"The temporary objects of this migration couldn't be dropped ({failure}). They "
                "may reject writes until you run the command again."
            )


def forget_adopted_columns(
    database: Database, is_adopted: Callable[[TemporaryChange], object]
) -> Iterator[Record]:
    """Delete the entries of prebuilt columns that a model has got otherwise, as by ``--fake``.

    Releases write to such a column, so it must never be dropped as a leftover.
    """
    for row in _find_prebuilt(database) if database.is_in_use else ():
        if row.key.kind is Kind.PREBUILT_COLUMN and is_adopted(row):
            yield Record(partial(database.journal.delete_change, row))


def drop_prebuilt(database: Database, rows: Sequence[TemporaryChange]) -> Steps:
    """Drop prebuilt objects, the newest first, and delete their entries in the journal."""
    for row in reversed(rows):
        if statements := _get_drop_sql(database, row):
            kind, table, name = row.key
            description = f"Drop the {kind.value} {table}.{name}"
            yield database.make_sql_step(description, statements, row.owner, table)
        yield Record(partial(database.journal.delete_change, row))


def clean_up(
    database: Database,
    models: ProjectState,
    is_abandoned: Callable[[TemporaryChange], bool],
) -> Steps:
    """Drop what was built for abandoned migrations, and name what interrupted ones have left.

    ``models`` has those of the applied migrations. Their columns are never dropped.
    """
    yield from forget_adopted_columns(database, lambda row: locate(models, row.key))
    abandoned, tables = [], set()
    for row in _find_prebuilt(database):
        if not _get_drop_sql(database, row):
            yield Record(partial(database.journal.delete_change, row))
        elif is_abandoned(row):
            abandoned.append(row)
        elif not row.ahead:
            tables.add(row.key.table)
    yield from drop_prebuilt(database, abandoned)
    if tables and not database.is_preview:
        say(
            f"An interrupted migration has left temporary objects on {', '.join(sorted(tables))}. "
            'To finish the migration, run it again. To abandon it, run "migrate APP NAME'
            f'{name_database(database.connection.alias)}" with the last migration that you keep.'
        )


def _find_prebuilt(database: Database) -> list[TemporaryChange]:
    if not database.backend.builds_online:
        return []
    return [row for row in database.journal.get_changes() if row.key.kind.is_prebuilt]


def _get_drop_sql(database: Database, row: TemporaryChange) -> list[str]:
    """Return the statements that drop a prebuilt object. There are none if it doesn't exist."""
    backend = database.backend
    kind, table, name = row.key
    if kind is not Kind.PREBUILT_COLUMN:
        objects = online.find_objects(backend, backend.quote(table), name)
        return [prebuilt.drop_sql for prebuilt in objects]
    # A column of that name with another number isn't the one that Syzygy has added.
    if online.find_column_number(backend, table, name) != row.definition["number"]:
        return []
    return [online.get_drop_column_sql(backend.quote(table), backend.quote(name))]


def _for_people(table: str) -> str:
    """Return the name of a table without the quotes that it has between schema and name."""
    return table.replace('"', "")


def _get_backfill_value(backfill: Statement) -> str:
    """Return the SQL of the value in Django's ``UPDATE table SET column = value WHERE ...``."""
    column = backfill.get("column")
    _, _, rest = backfill.sql.partition(f" SET {column} = ")
    value, _, _ = rest.rpartition(f" WHERE {column} IS NULL")
    return value
