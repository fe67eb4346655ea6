"""Runs the steps of ``ConvertFields`` that lie outside of its migration.

Before the rollout these are the trial of all rows, the sync triggers and the backfill. Before the
conversion ends, it is the verification, which must not hold the migration's locks.
"""

from collections.abc import Callable, Iterable
from copy import copy

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AddField, Migration, RunPython, RunSQL
from django.db.migrations.state import ProjectState

from syzygy.loader import Loader
from syzygy.schema.conversions import ConvertFields, EndBackwards, find_conversions
from syzygy.stages.ordering import flatten
from syzygy.stages.schedule import Plan, Schedule
from syzygy.stages.split import get_key


class Synchronizer:
    """Looks after the conversions of one ``migrate`` command.

    ``get_state`` returns the state after the applied migrations and a plan.
    """

    def __init__(
        self,
        connection: BaseDatabaseWrapper,
        loader: Loader,
        schedule: Schedule,
        get_state: Callable[[Plan], ProjectState],
    ) -> None:
        self.connection = connection
        self.loader = loader
        self.schedule = schedule
        self.get_state = get_state
        self._selected: set[ConvertFields] = set()  # Those that get sync triggers.
        self._checked: set[ConvertFields] = set()  # Those that can convert every row.

    def select(self) -> None:
        """Choose the conversions that get sync triggers: the old release lacks their new fields.

        The triggers tell the releases apart by the fields that they write. An old release that has
        both sides would overwrite the old fields with whatever it holds in the new ones. Raises
        ``CommandError`` for such a conversion in the schedule.
        """
        planned = find_conversions(self.schedule.planned)
        for app_label, conversion in [*find_conversions(self.loader.get_unapplied()), *planned]:
            if not self._has_old_release_both_sides(app_label, conversion):
                self._selected.add(conversion)
            elif (app_label, conversion) in planned:
                names = ", ".join(conversion.forwards)
                raise CommandError(
                    f"{conversion.describe()}: the old release has {names}, too, so no trigger can "
                    "tell which side a release means to write. Nothing was applied.\n"
                    "Convert to a field that the same rollout adds. Or stop the old release, and "
                    'run "migrate" without --pre-deploy.'
                )

    def check_rows(self) -> None:
        """Raise ``CommandError`` if a row can't be converted. Changes nothing.

        If a data migration runs first, it may correct the rows. Then :meth:`begin` checks them.
        """
        operations = flatten(op for each in self.schedule.running for op in each.operations)
        if any(isinstance(operation, (RunPython, RunSQL)) for operation in operations):
            return
        for app_label, conversion in find_conversions(self.schedule.planned):
            if model := conversion.find_model(app_label, self.get_state(self.schedule.now)):
                conversion.check(self.connection, model, is_backward=self.schedule.is_backward)
                self._checked.add(conversion)

    def begin(self) -> None:
        """Create the sync triggers of the selected conversions that are due, and backfill."""
        is_backward = self.schedule.is_backward
        for migration in self.loader.get_unapplied():
            for app_label, conversion in find_conversions([migration]):
                if conversion not in self._selected or self._follows_running(migration):
                    continue
                model = conversion.find_model(app_label, self.get_state([]))
                if model is None:
                    continue
                if conversion not in self._checked:
                    conversion.check(self.connection, model, is_backward=is_backward)
                    self._checked.add(conversion)
                own_copy = copy(conversion)
                own_copy.is_unused = self._is_added_now(app_label, conversion)
                own_copy.begin(self.connection, model, get_key(migration), is_backward=is_backward)

    def verify(self, adapted: Migration, state: ProjectState) -> None:
        """Verify the conversions that an adapted migration is about to end, and mark them so.

        ``state`` is the current one. Without sync triggers, the operation verifies its own result.
        """
        is_backward = self.schedule.is_backward
        for app_label, conversion in find_conversions([adapted]):
            ends_backwards = isinstance(conversion, EndBackwards)
            if ends_backwards != is_backward:
                continue
            conversion.is_unused = self._is_added_now(app_label, conversion)
            model = conversion.find_model(app_label, state)
            if model and conversion.is_in_sync(self.connection, model):
                dropped = conversion.forwards if is_backward else conversion.backwards
                conversion.verify(self.connection, model, dropped=dropped)
                conversion.is_verified = conversion.is_plain = True

    def _has_old_release_both_sides(self, app_label: str, conversion: ConvertFields) -> bool:
        if self.schedule.is_backward:
            return not _adds_new_fields(self.schedule.planned, app_label, conversion)
        model = conversion.find_model(app_label, self.get_state(self.schedule.now))
        return model is not None and conversion.has_older_field(self.connection, model)

    def _is_added_now(self, app_label: str, conversion: ConvertFields) -> bool:
        """Return whether this command adds the new fields of a conversion."""
        if self.schedule.is_backward:
            return False
        return _adds_new_fields(self.schedule.running, app_label, conversion)

    def _follows_running(self, migration: Migration) -> bool:
        """Return whether a migration follows one that this command has yet to apply."""
        if self.schedule.is_backward:
            return False
        running = {(each.app_label, each.name) for each in self.schedule.running}
        ancestors = self.loader.graph.forwards_plan((migration.app_label, migration.name))
        return any(
            key in running and key not in self.loader.applied_migrations for key in ancestors
        )


def _adds_new_fields(
    migrations: Iterable[Migration], app_label: str, conversion: ConvertFields
) -> bool:
    """Return whether these migrations add all new fields of a conversion."""
    added = {
        operation.name
        for migration in migrations
        if migration.app_label == app_label
        for operation in migration.operations
        if isinstance(operation, AddField)
        and operation.model_name_lower == conversion.model_name_lower
    }
    return added.issuperset(conversion.forwards)
