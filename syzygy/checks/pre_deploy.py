"""What ``migrate --pre-deploy`` refuses and warns of, before its first step.

It refuses a rollout with all its problems at once. These are the errors of the checks,
and whatever ``migrate/planning/guards/refusals.py`` and
``migrate/preview/long_locks.py`` would refuse after those are corrected.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from django.core.management import CommandError
from django.core.management.base import OutputWrapper
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.exceptions import InconsistentMigrationHistory

from syzygy.checks.accepting import describe_acceptances, find_acceptances
from syzygy.checks.conversions import refuse_losses
from syzygy.checks.findings import Finding
from syzygy.checks.foreign_keys import NEW_FOREIGN_KEY, describe_failing_deletions
from syzygy.checks.problems import describe_errors
from syzygy.checks.rollout import RolloutFindings, examine
from syzygy.exceptions import StageError
from syzygy.migrate.executor import Executor
from syzygy.migrate.planning.guards import refusals
from syzygy.migrate.planning.pre_deploy import PreDeployPlanner
from syzygy.migrate.planning.request import Request
from syzygy.migrate.preview.dry_run import make_plan
from syzygy.migrate.preview.long_locks import describe_refused_locks
from syzygy.stages.schedule import MigrationPlan
from syzygy.utils import memo
from syzygy.utils.grouping import Occurrence, describe_places


class PreDeployExecutor(Executor):
    """The executor of ``migrate --pre-deploy``, which runs the checks on its schedule.

    Without ``refuses_errors``, it only warns, as ``rehearse`` and ``--check`` need it.
    """

    planner: PreDeployPlanner

    def __init__(
        self,
        planner: PreDeployPlanner,
        progress_callback: Callable[..., None],
        stdout: OutputWrapper | None,
        *,
        refuses_errors: bool,
    ) -> None:
        super().__init__(planner, progress_callback, stdout)
        self.refuses_errors = refuses_errors
        if refuses_errors:
            planner.refuse_losses = refuse_losses

    def migration_plan(self, targets: Any, clean_start: bool = False) -> MigrationPlan:
        """Return the migrations that run, unless the checks refuse the command."""
        if self.refuses_errors and not clean_start:
            return _select_or_refuse(self.planner, targets)
        return super().migration_plan(targets, clean_start)

    def find_warnings(self) -> Iterator[str]:
        """Yield the warnings of the planner, and then those of the checks."""
        yield from super().find_warnings()
        planner = self.planner
        if planner.schedule.judged and not planner.selection.only_records:
            yield from _describe_warnings(planner)

    def find_notes(self) -> list[str]:
        """Return the note about the data migrations of third-party apps, if any."""
        planner = self.planner
        if planner.schedule.is_backward or planner.selection.only_records:
            return []
        found = examine(planner.loader, planner.schedule, planner.connection)
        return found.third_party_notes


def _find_errors(found: RolloutFindings) -> list[Finding]:
    """Return the errors of the checks for which the command is refused.

    The problems of the schedule are refused as well. An error that a declared stage
    overrules is printed, as a risk in :func:`_describe_warnings`. Left out are the
    warnings of the checks, and the errors that the planner's guards raise anyway.
    """
    errors = [
        finding
        for finding in [*found.of_operations, *found.gaps]
        if finding.is_error and not found.is_overruled(finding)
    ]
    return [*errors, *found.third_party_copies]


def _describe_warnings(planner: PreDeployPlanner) -> Iterator[str]:
    """Yield the findings that the command prints, with each piece of advice once."""
    schedule = planner.schedule
    found = examine(planner.loader, schedule, planner.connection)
    risks = [*found.find_risks(planner.history), *found.exempt_copies]
    yield from describe_places(
        Occurrence(f"{risk.migration}: {risk.reason}", advice=risk.advice)
        for risk in risks
    )
    yield from found.rows_at_stake
    yield from found.possible_copies
    if found.referenced_tables:
        deletions = describe_failing_deletions(found.referenced_tables)
        if schedule.is_backward:
            yield f"{deletions}, until the undo is finished."
        else:
            yield f"{deletions}. [{NEW_FOREIGN_KEY}]"


def _select_or_refuse(
    planner: PreDeployPlanner, targets: Iterable[Any]
) -> MigrationPlan:
    """Call ``planner.select()``, and raise ``CommandError`` if there are problems."""
    try:
        migration_plan = planner.select(targets)
    except StageError:
        _refuse_all_problems(planner)
        raise
    _refuse_all_problems(planner)
    return migration_plan


def find_refusal(connection: BaseDatabaseWrapper) -> str | None:
    """Return why ``migrate --pre-deploy`` would refuse to migrate, if it would.

    This makes the plan, and runs no step. So it doesn't try to convert any row.
    """
    planner = PreDeployPlanner(connection, Request())
    try:
        planner.loader.check_consistent_history(connection)
        _select_or_refuse(planner, planner.loader.graph.leaf_nodes())
        if planner.database.is_in_use:
            make_plan(planner)
    except (CommandError, InconsistentMigrationHistory, StageError) as error:
        return str(error)
    return None


def _refuse_all_problems(planner: PreDeployPlanner) -> None:
    """Raise one ``CommandError`` with all problems, if the migrations have any."""
    schedule = planner.schedule
    if planner.request.is_fake or schedule.is_backward:
        return
    if not schedule.judged:
        return
    loader = planner.loader
    applied = frozenset(loader.applied_migrations)
    key = "findings", memo.identify(planner.selection.migrations), applied
    found = examine(loader, schedule, planner.connection)
    findings = memo.recall(key, partial(_find_errors, found))
    problems = found.find_problems(findings)
    findings = [*findings, *problems]
    if not findings:
        return
    paragraphs = [describe_errors(schedule, findings), *_preview_refusals(planner)]
    acceptances = find_acceptances(loader, schedule, planner.connection)
    if acceptances:
        paragraphs.append(describe_acceptances(acceptances))
    paragraphs.append("Nothing was applied.")
    refusal = CommandError("\n\n".join(paragraphs))
    refusals.note_forgotten_migrate(refusal, planner.journal, planner.selection)
    raise refusal from None


def _preview_refusals(planner: PreDeployPlanner) -> Iterator[str]:
    """Yield the problems that only the steps of a refused schedule show."""
    try:
        plan = make_plan(planner).steps
    except CommandError as error:
        yield str(error)
    except Exception as error:  # noqa: BLE001 - the known problems matter more
        yield f"The locks can't be checked yet: {type(error).__name__}: {error}"
    else:
        # The remedy for a lock may be another split. The new files will show that.
        mixed = {each.key for each in planner.schedule.judged if each.needs_splitting}
        steps = [planned for planned in plan if planned.step.owner not in mixed]
        locks = describe_refused_locks(steps)
        if locks:
            yield locks
