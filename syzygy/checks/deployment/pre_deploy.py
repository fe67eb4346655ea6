"""What ``migrate --pre-deploy`` refuses and warns of, before its first step.

It refuses a rollout with all its problems at once. These are the errors of the checks,
and whatever ``migrate/planning/guards/refusals.py`` and
``migrate/preview/long_locks.py`` would refuse after those are corrected.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.exceptions import InconsistentMigrationHistory

from syzygy.checks.base.findings import Finding, diagnose_findings, group_by_migration
from syzygy.checks.codes.lossy_conversion import refuse_losses
from syzygy.checks.codes.missed_rows import KeyRecorder
from syzygy.checks.codes.new_foreign_key import diagnose_failing_deletions
from syzygy.checks.rollout.accepting import (
    diagnose_offers,
    find_acceptances,
    find_stage_offers,
)
from syzygy.checks.rollout.examination import RolloutFindings, examine
from syzygy.diagnostics import DiagnosedError, Diagnostic, Level
from syzygy.exceptions import StageError
from syzygy.migrate.executor import Checks
from syzygy.migrate.planning.guards import refusals
from syzygy.migrate.planning.pre_deploy import PreDeployPlanner
from syzygy.migrate.planning.request import Request
from syzygy.migrate.preview.dry_run import make_plan
from syzygy.migrate.preview.long_locks import diagnose_refused_locks
from syzygy.migrate.steps.step import Step
from syzygy.utils import memo
from syzygy.utils.error_messages import diagnose_error


def make_planner(
    connection: BaseDatabaseWrapper, request: Request, *, refuses_losses: bool = True
) -> PreDeployPlanner:
    """Return a planner, by default with the guard against lossy conversions."""
    guard = refuse_losses if refuses_losses else None
    return PreDeployPlanner(connection, request, guard)


class PreDeployChecks(Checks):
    """The checks of ``migrate --pre-deploy``.

    Without ``refuses_errors``, they only warn, as ``rehearse`` and ``--check`` need it.
    """

    planner: PreDeployPlanner

    def __init__(self, planner: PreDeployPlanner, *, refuses_errors: bool) -> None:
        super().__init__(planner)
        self.refuses_errors = refuses_errors
        self._key_recorder = KeyRecorder(planner)

    def refuse_problems(self) -> None:
        """Raise one ``CommandError`` with all problems, if the migrations have any."""
        if self.refuses_errors:
            _refuse_all_problems(self.planner)

    def find_warnings(self) -> Iterator[Diagnostic]:
        """Yield the warnings about the schedule."""
        planner = self.planner
        if planner.schedule.judged and not planner.selection.only_records:
            yield from _find_warnings(planner)

    def watching(self, step: Step) -> AbstractContextManager[None]:
        """Record the highest keys before a data migration, for ``missed-rows``."""
        return self._key_recorder.recording(step)


def _find_errors(found: RolloutFindings) -> list[Finding]:
    """Return the errors of the checks for which the command is refused.

    The problems of the schedule are refused as well. An error that a declared stage
    overrules is printed, as a risk in :func:`_find_warnings`. Left out are the
    warnings of the checks, and the errors that the planner's guards raise anyway.
    """
    errors = [
        finding
        for finding in [*found.of_operations, *found.gaps]
        if finding.is_error and not found.is_overruled(finding)
    ]
    return [*errors, *found.third_party_copies]


def _find_warnings(planner: PreDeployPlanner) -> Iterator[Diagnostic]:
    """Yield the findings that the command prints."""
    schedule = planner.schedule
    found = examine(planner.loader, schedule, planner.connection)
    yield from found.find_risks(planner.history)
    yield from (finding.diagnose() for finding in found.gap_warnings)
    yield from (finding.diagnose() for finding in found.forgotten_keys)
    yield from (finding.diagnose() for finding in found.early_drops)
    yield from found.exempt_copies
    yield from found.rows_at_stake
    yield from found.possible_copies
    if found.referenced_tables:
        reason = (
            "That lasts until the rollback is finished." if schedule.is_backward else ""
        )
        yield replace(
            diagnose_failing_deletions(found.referenced_tables), reason=reason
        )


def find_refusal(connection: BaseDatabaseWrapper) -> list[Finding] | Exception:
    """Return the errors for which ``migrate --pre-deploy`` would refuse to migrate.

    If only a guard would refuse it, return the guard's error. This makes the plan, and
    runs no step. So it doesn't try to convert any row.
    """
    planner = make_planner(connection, Request())
    try:
        planner.loader.check_consistent_history(connection)
        planner.select(planner.loader.graph.leaf_nodes())
        _refuse_all_problems(planner)
        if planner.database.is_in_use:
            make_plan(planner)
    except (CommandError, InconsistentMigrationHistory, StageError) as error:
        return _find_all_errors(planner) or error
    return []


def _find_all_errors(planner: PreDeployPlanner) -> list[Finding]:
    """Return the errors of the checks, and the problems of the schedule."""
    schedule = planner.schedule
    if planner.request.is_fake or schedule.is_backward or not schedule.judged:
        return []
    loader = planner.loader
    applied = frozenset(loader.applied_migrations)
    key = "findings", memo.identify(planner.selection.migrations), applied
    found = examine(loader, schedule, planner.connection)
    findings = memo.recall(key, partial(_find_errors, found))
    return [*findings, *found.find_problems(findings)]


def _refuse_all_problems(planner: PreDeployPlanner) -> None:
    errors = _find_all_errors(planner)
    if not errors:
        return
    diagnostics = [*diagnose_findings(errors), *_preview_refusals(planner)]
    rollout = planner.loader, planner.schedule, planner.connection
    stage_offers = find_stage_offers(*rollout)
    diagnostics += diagnose_offers(stage_offers, find_acceptances(*rollout))
    names = list(group_by_migration(errors))
    summary = f"{names[0]} is refused."
    if len(names) > 1:
        summary = f"{len(names)} migrations are refused."
    refusal = DiagnosedError(summary, diagnostics, "Nothing was applied.")
    refusals.note_forgotten_migrate(refusal, planner.journal, planner.selection)
    raise refusal from None


def _preview_refusals(planner: PreDeployPlanner) -> Iterator[Diagnostic]:
    """Yield the problems that only the steps of a refused schedule show."""
    try:
        plan = make_plan(planner).steps
    except CommandError as error:
        yield from diagnose_error(error)
    except Exception as error:  # noqa: BLE001 - the known problems matter more
        reason = f"{type(error).__name__}: {error}"
        yield (Diagnostic(Level.NOTE, "The locks can't be checked yet.", reason=reason))
    else:
        # The remedy for a lock may be another split. The new files will show that.
        mixed = {each.key for each in planner.schedule.judged if each.needs_splitting}
        steps = [planned for planned in plan if planned.step.owner not in mixed]
        yield from diagnose_refused_locks(steps)
