"""The steps of ``ConvertFields`` that lie outside of its migration.

Before the rollout these are the trial of all rows, the sync triggers and the backfill.
Before the conversion ends, it is the verification, which must not hold the migration's
locks.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

from django.db.migrations import Migration, RunPython, RunSQL
from django.db.migrations.state import ProjectState

from syzygy.backends.statements import Statement
from syzygy.changes.base import PlannedRollout
from syzygy.changes.convert_fields import ConvertFieldsChange
from syzygy.journal import ChangeKey, ChangeStatus, Kind, MigrationKey, TemporaryChange
from syzygy.loader import Loader
from syzygy.operations import ConvertFields, RevertConversion, find_conversions
from syzygy.planning.steps import (
    Database,
    Record,
    Step,
    StepKind,
    Steps,
    make_backfill_step,
    make_check_step,
)
from syzygy.rows.conversions import Conversion, Side
from syzygy.stages.ordering import flatten
from syzygy.stages.schedule import Plan, Schedule
from syzygy.stages.split import get_key


def has_triggers(database: Database, conversion: Conversion) -> bool:
    """Return whether the sync triggers of a conversion exist after the steps so far."""
    planned = database.forecast.triggers.get(conversion.find_trigger_name())
    if planned is not None:
        return planned
    if database.is_preview and not database.backend.can_see_triggers():
        return conversion.is_backfilled(database.journal)
    return conversion.has_triggers()


def is_in_sync(database: Database, conversion: Conversion) -> bool:
    """Return whether the triggers exist and the backfill is complete after the steps so far."""
    return conversion.is_backfilled(database.journal) and has_triggers(
        database, conversion
    )


def synchronize(
    database: Database,
    conversion: Conversion,
    side: Side,
    owner: MigrationKey,
    *,
    only_empty: bool,
) -> Steps:
    """Yield the steps that keep both sides in sync from now on, and backfill one ``side``.

    The journal records the end of the backfill: after it, a NULL is a value that a
    release has written. With ``only_empty``, the rows that have a value already keep
    it.
    """
    if is_in_sync(database, conversion):
        return
    journal, table = database.journal, conversion.table
    key = ChangeKey(Kind.SYNC_TRIGGER, table, conversion.find_trigger_name())
    row = conversion.find_record(journal) or TemporaryChange(
        key, owner, {}, ChangeStatus.INTENDED
    )
    columns = ", ".join(conversion.get_columns(side))
    if not has_triggers(database, conversion):
        row = replace(row, owner=owner, status=ChangeStatus.INTENDED)
        yield Record(partial(journal.put_change, row))
        sql = conversion.get_create_triggers_sql()
        run = partial(database.backend.create_triggers, table, sql)
        statements = [Statement(text, parts={"table": table}) for text in sql]
        description = f"Create the sync triggers for {table}.{columns}"
        yield Step(StepKind.SCHEMA, description, run, owner, table, statements)
    yield Record(partial(journal.put_change, replace(row, status=ChangeStatus.DONE)))
    backfill = partial(conversion.backfill, side, only_empty=only_empty)
    update = conversion.get_backfill_sql(side)
    yield make_backfill_step(
        f"Backfill {table}.{columns}", backfill, owner, table, update
    )
    yield make_verification(conversion, conversion.get_other_side(side), owner)
    yield Record(
        partial(journal.put_change, replace(row, status=ChangeStatus.BACKFILLED))
    )


def make_verification(
    conversion: Conversion,
    dropped: Side,
    owner: MigrationKey,
    required: Collection[str] = (),
) -> Step:
    """Return the step that confirms that the other side holds the data of the ``dropped`` one."""
    kept = ", ".join(conversion.get_columns(conversion.get_other_side(dropped)))
    others = ", ".join(conversion.get_columns(dropped))
    description = f"Verify that {conversion.table}.{kept} holds the data of {others}"
    run = partial(conversion.verify, dropped, required)
    return make_check_step(description, run, owner, conversion.table)


class Synchronizer:
    """Plans the conversions of one ``migrate`` command.

    ``get_state`` returns the state after the applied migrations and a plan.
    """

    def __init__(
        self,
        database: Database,
        loader: Loader,
        schedule: Schedule,
        get_state: Callable[[Plan], ProjectState],
    ) -> None:
        self.database = database
        self.loader = loader
        self.schedule = schedule
        self.get_state = get_state
        self._selected: set[ConvertFields] = set()  # Those that get sync triggers.
        self._tried: set[ConvertFields] = set()  # Those that can convert every row.

    def select(self, rollout: PlannedRollout) -> None:
        """Choose the conversions that get sync triggers: the old release has only one side."""
        migrations = [*self.loader.get_unapplied(), *self.schedule.planned]
        for app_label, operation in find_conversions(migrations):
            if not _get_change(app_label, operation).has_old_release_both_sides(
                rollout
            ):
                self._selected.add(operation)

    def try_rows(self) -> Steps:
        """Yield the steps that fail if a row can't be converted, before anything is changed.

        If a data migration runs first, it may correct the rows. Then :meth:`begin`
        tries them.
        """
        running = flatten(
            op for migration in self.schedule.running for op in migration.operations
        )
        if any(isinstance(operation, (RunPython, RunSQL)) for operation in running):
            return
        for migration in self.schedule.planned:
            for app_label, operation in find_conversions([migration]):
                state = self.get_state(self.schedule.plan)
                if conversion := operation.bind(
                    self.database.connection, app_label, state
                ):
                    yield from self._try(operation, conversion, get_key(migration))

    def _try(
        self, operation: ConvertFields, conversion: Conversion, owner: MigrationKey
    ) -> Steps:
        self._tried.add(operation)
        # That reads no rows, and may have another role.
        if not self.database.is_preview:
            conversion.require_visible_rows()
        side = self._get_added_side(conversion)
        sources = conversion.get_columns(conversion.get_other_side(side))
        existing = self.database.backend.read_table(conversion.table).columns
        if existing.keys() >= set(sources) and not is_in_sync(
            self.database, conversion
        ):
            description = (
                f"Check that {conversion.table}.{', '.join(sources)} can be converted"
            )
            run = partial(conversion.try_rows, side)
            yield make_check_step(description, run, owner, conversion.table)

    def begin(self) -> Steps:
        """Yield the steps that synchronize the selected conversions which are due."""
        for migration in self.loader.get_unapplied() if self._selected else ():
            for app_label, operation in find_conversions([migration]):
                if operation not in self._selected or self._follows_running(migration):
                    continue
                conversion = operation.bind(
                    self.database.connection, app_label, self.get_state([])
                )
                if conversion is None:
                    continue
                owner = get_key(migration)
                if operation not in self._tried:
                    yield from self._try(operation, conversion, owner)
                side = self._get_added_side(conversion)
                only_empty = not self._is_added_now(app_label, operation)
                yield from synchronize(
                    self.database, conversion, side, owner, only_empty=only_empty
                )

    def verify(self, adapted: Migration, state: ProjectState) -> Steps:
        """Yield the steps that verify the conversions which an adapted migration ends.

        ``state`` is the current one. Without sync triggers, the operation verifies its
        own result.
        """
        for app_label, operation in find_conversions([adapted]):
            if isinstance(operation, RevertConversion) != self.schedule.is_backward:
                continue
            operation.is_unused = self._is_added_now(app_label, operation)
            conversion = operation.bind(self.database.connection, app_label, state)
            if conversion and is_in_sync(self.database, conversion):
                dropped = conversion.get_other_side(self._get_added_side(conversion))
                yield make_verification(
                    conversion, dropped, get_key(adapted), operation.required
                )
                operation.is_verified = operation.is_schema_only = True

    def _get_added_side(self, conversion: Conversion) -> Side:
        """Return the side of the release that is starting."""
        return (
            conversion.backwards if self.schedule.is_backward else conversion.forwards
        )

    def _is_added_now(self, app_label: str, operation: ConvertFields) -> bool:
        """Return whether this command adds the new fields of a conversion."""
        if self.schedule.is_backward:
            return False
        return _get_change(app_label, operation).are_new_fields_added_by(
            self.schedule.running
        )

    def _follows_running(self, migration: Migration) -> bool:
        """Return whether a migration follows one that this command has yet to apply."""
        if self.schedule.is_backward:
            return False
        running = {(other.app_label, other.name) for other in self.schedule.running}
        pending = running - self.loader.applied_migrations.keys()
        ancestors = self.loader.graph.forwards_plan(
            (migration.app_label, migration.name)
        )
        return not pending.isdisjoint(ancestors)


def _get_change(app_label: str, operation: ConvertFields) -> ConvertFieldsChange:
    return ConvertFieldsChange(operation, (app_label, operation.model_name_lower))
