"""What plain Django does with the same files."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from unittest import mock

from django.db import migrations

from tests.generative.enumeration.actions import Trial, Trials
from tests.generative.enumeration.alphabet import ONE_OFF_DEFAULT
from tests.generative.enumeration.coexistence import Baseline
from tests.generative.enumeration.deployment import Deployment, Run
from tests.generative.enumeration.project import EnumeratedProject
from tests.generative.enumeration.rows import (
    ALL_ROWS,
    FIRST_ROWS,
    Row,
    get_ordinary_value,
)
from tests.generative.enumeration.writers import Rollout
from tests.generative.simulator import plain_operations

REMOVAL_FROM_BOOK = re.compile(r"RemoveField\(\s+model_name='book'")


class PlainMigration(migrations.Migration):
    """A migration in which Django can add the required field of a conversion to rows.

    The field gets a one-off default, which the conversion overwrites in each row.
    """

    def __init__(self, name: str, app_label: str) -> None:
        super().__init__(name, app_label)
        converted = [
            field_name
            for operation in self.operations
            if isinstance(operation, plain_operations.ConvertFields)
            for field_name in operation.forwards
        ]
        for operation in self.operations:
            if (
                isinstance(operation, migrations.AddField)
                and operation.name in converted
            ):
                field = operation.field
                if not (field.null or field.has_default() or field.has_db_default()):
                    field.default = get_ordinary_value(field, ONE_OFF_DEFAULT)
                    operation.preserve_default = False


@contextmanager
def using_plain_operations() -> Iterator[None]:
    """Keep a fault in one of Syzygy's operations out of Django's result."""
    with (
        mock.patch("django.db.migrations.Migration", PlainMigration),
        mock.patch("syzygy.operations.ConvertFields", plain_operations.ConvertFields),
    ):
        yield


class Reference:
    """Answers each question once. A new question replaces all tables."""

    def __init__(self, project: EnumeratedProject, rollout: Rollout) -> None:
        self._deployment = Deployment(project, rollout)
        self.removes_field = any(map(REMOVAL_FROM_BOOK.search, rollout.files.values()))
        self.migrate = cache(self._migrate)
        self._baseline: Baseline | None = None
        self.revert = cache(self._revert)

    def _migrate(self, rows: Sequence[Row]) -> Run:
        """Apply all migrations to tables with these rows."""
        self._deployment.begin(rows)
        if rows != ALL_ROWS:
            return self._apply()
        # The tables are at hand now, and creating them again would take longer.
        before = self._deployment.try_old_release()
        run = self._apply()
        after = Trials(Trial(), Trial())
        if run.has_succeeded:
            after = self._deployment.try_both_releases()
        self._baseline = Baseline(before, after)
        return run

    def _apply(self) -> Run:
        with using_plain_operations():
            return self._deployment.migrate_with_django()

    def get_baseline(self) -> Baseline:
        """Return what the releases can do before and after all migrations."""
        self.migrate(ALL_ROWS)
        assert self._baseline
        return self._baseline

    def _revert(self, new_rows: Sequence[Row]) -> Run | None:
        """Migrate, insert and revert. Return ``None`` if Django can't even migrate."""
        self._deployment.begin(ALL_ROWS)
        if not self._deployment.migrate_with_django().has_succeeded:
            return None
        for row in new_rows:
            self._deployment.insert(row)
        target = self._deployment.rollout.last_deployed
        return self._deployment.migrate_with_django("shop", target)

    def can_apply(self) -> bool:
        """Return whether the files of all releases work, at least without rows."""
        project, earlier = self._deployment.project, self._deployment.rollout.earlier
        if earlier and not Reference(project, earlier).migrate(()).has_succeeded:
            return False
        return self.migrate(ALL_ROWS).has_succeeded or self.migrate(()).has_succeeded

    def can_redo(self) -> bool:
        """Return whether both releases can be applied, reverted and applied again."""
        deployment = self._deployment
        assert deployment.rollout.earlier
        target = deployment.rollout.earlier.last_deployed
        deployment.begin(FIRST_ROWS)
        return all(
            deployment.migrate_with_django(*arguments).has_succeeded
            for arguments in ([], ["shop", target], [])
        )

    def can_insert(self) -> bool:
        """Return whether the new release can insert after all migrations."""
        has_migrated = self._migrate(FIRST_ROWS).has_succeeded
        return has_migrated and not self._deployment.insert(Row.NEW)
