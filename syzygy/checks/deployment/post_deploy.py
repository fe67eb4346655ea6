"""What a plain ``migrate`` warns of, before its first change."""

from collections.abc import Iterable

from syzygy.checks.codes.missed_rows import diagnose_missed_rows
from syzygy.diagnostics import Diagnostic
from syzygy.migrate.executor import Checks


class PostDeployChecks(Checks):
    """The checks of a plain ``migrate``, which refuse nothing."""

    def find_late_warnings(self) -> Iterable[Diagnostic]:
        """Return the missed rows. The old release has stopped, and defaults remain."""
        return diagnose_missed_rows(self.planner)
