"""What plain Django does with the same files."""

from collections.abc import Sequence
from functools import cache

from tests.enumeration.deployment import Deployment, Run
from tests.enumeration.project import Project, using_plain_operations
from tests.enumeration.rows import ALL_ROWS, FIRST_ROWS, Row
from tests.enumeration.writers import Rollout


class Reference:
    """Answers each question once. A new question replaces all tables."""

    def __init__(self, project: Project, rollout: Rollout) -> None:
        self._deployment = Deployment(project, rollout)
        self.migrate = cache(self._migrate)
        self.revert = cache(self._revert)

    def _migrate(self, rows: Sequence[Row]) -> Run:
        """Apply all migrations to tables with these rows."""
        self._deployment.begin(rows)
        with using_plain_operations():
            return self._deployment.migrate_with_django()

    def _revert(self, new_rows: Sequence[Row]) -> Run | None:
        """Migrate, insert and revert. Return ``None`` if Django can't even migrate."""
        self._deployment.begin(ALL_ROWS)
        if not self._deployment.migrate_with_django().has_succeeded:
            return None
        for row in new_rows:
            self._deployment.insert(row)
        target = self._deployment.rollout.last_deployed
        return self._deployment.migrate_with_django("shop", target)

    def can_insert(self) -> bool:
        """Return whether the new release can insert after all migrations."""
        has_migrated = self._migrate(FIRST_ROWS).has_succeeded
        return has_migrated and not self._deployment.insert(Row.NEW)
