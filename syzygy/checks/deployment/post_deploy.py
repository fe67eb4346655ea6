"""The warnings that a plain ``migrate`` prints before it changes anything."""

from collections.abc import Iterable

from syzygy.checks.codes.missed_rows import diagnose_missed_rows
from syzygy.diagnostics import Diagnostic
from syzygy.migrate.executor import Checks


class PostDeployChecks(Checks):
    """The checks for a plain ``migrate``. They only warn, and never stop it."""

    def find_late_warnings(self) -> Iterable[Diagnostic]:
        """Return warnings about rows that a data migration missed.

        This is the time to look for them: the old release has stopped inserting rows,
        and the temporary database defaults that those rows got are still in place.
        """
        return diagnose_missed_rows(self.planner)
