"""Refuses ``migrate --pre-deploy`` with all its problems at once.

These are the errors of ``check_migrations``, and whatever
``planning/guards/refusals.py`` and ``preview/long_locks.py`` would refuse after those
are corrected.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.exceptions import InconsistentMigrationHistory

from syzygy.exceptions import StageError
from syzygy.lint.accepting import describe_acceptances, find_acceptances
from syzygy.lint.problems import describe_errors, find_errors, report_problems
from syzygy.planning.guards import refusals
from syzygy.planning.pre_deploy import PreDeployPlanner
from syzygy.planning.request import Request
from syzygy.preview.dry_run import make_plan
from syzygy.preview.long_locks import describe_refused_locks
from syzygy.stages.schedule import MigrationPlan
from syzygy.utils import memo


def select_or_refuse(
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
        select_or_refuse(planner, planner.loader.graph.leaf_nodes())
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
    lint = partial(find_errors, loader, schedule, planner.connection)
    findings = memo.recall(key, lint)
    # No comment can give a migration a stage.
    problems = report_problems(schedule.problems, findings, may_ignore=False)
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
