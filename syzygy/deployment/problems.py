"""Refuses ``migrate --pre-deploy`` with all its problems at once.

These are the errors of ``check_migrations``, and whatever ``planning/refusals.py`` and
``preview/long_locks.py`` would refuse after those are corrected.
"""

from collections.abc import Iterator
from functools import partial

from django.core.management import CommandError

from syzygy.lint.accepting import describe_acceptance
from syzygy.lint.problems import describe_errors, find_errors, report_problems
from syzygy.planning import refusals
from syzygy.planning.pre_deploy import PreDeployPlanner
from syzygy.preview.long_locks import describe_refused_locks
from syzygy.preview.plan import make_plan
from syzygy.utils import memo


def refuse_all_problems(planner: PreDeployPlanner) -> None:
    """Raise one ``CommandError`` with all problems, if the migrations have any."""
    schedule = planner.schedule
    if planner.request.is_fake or schedule.is_backward:
        return
    if not schedule.judged:
        return
    loader = planner.loader
    applied = frozenset(loader.applied_migrations)
    key = "findings", memo.identify(planner.selection.migrations), applied
    lint = partial(find_errors, loader.graph, schedule, planner.connection)
    findings = memo.recall(key, lint)
    # No comment can give a migration a stage.
    problems = report_problems(schedule.problems, findings, may_ignore=False)
    findings = [*findings, *problems]
    if not findings:
        return
    paragraphs = [*describe_errors(schedule, findings), *_preview_refusals(planner)]
    paragraphs.append(describe_acceptance(loader.graph, schedule, planner.connection))
    paragraphs.append("Nothing was applied.")
    refusal = CommandError("\n\n".join(paragraphs))
    refusals.note_causes(refusal, planner.journal, loader, planner.selection)
    raise refusal from None


def _preview_refusals(planner: PreDeployPlanner) -> Iterator[str]:
    """Yield the problems that only the steps of a refused schedule show."""
    try:
        plan = make_plan(planner)
    except CommandError as error:
        yield str(error)
    except Exception as error:  # noqa: BLE001 - the known problems matter more
        yield f"The locks can't be checked yet: {type(error).__name__}: {error}"
    else:
        locks = describe_refused_locks(plan)
        if locks:
            yield locks
