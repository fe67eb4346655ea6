"""Turns the errors of the stage classifier into findings, and words a refusal."""

from collections.abc import Iterable, Iterator, Sequence

from django.db.migrations.graph import MigrationGraph

from syzygy import conf
from syzygy.checks.findings import Finding, describe_by_cause, group_by_migration
from syzygy.checks.source import locate
from syzygy.exceptions import AmbiguousStage
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.kept_fields import find_kept_fields
from syzygy.stages.rules.verdicts import AMBIGUOUS, CONVERT
from syzygy.stages.schedule import Problem, Schedule

# The headline of a refusal names up to this many migrations.
_NAMES_IN_HEADLINE = 3
_UPGRADE_WITH_DOWNTIME = (
    "You can't edit the file of a third-party app. Stop the old release, run "
    '"migrate" without --pre-deploy, and start the new release.'
)


def report_kept_fields(
    graph: MigrationGraph, rollout: Iterable[JudgedMigration]
) -> Iterator[Finding]:
    """Yield an error for each conversion that would overwrite a field which stays."""
    for judged in rollout:
        kept = [
            Finding(error.reason, error.fix, is_error=True, code=CONVERT.code)
            for error in find_kept_fields(graph, judged.migration)
        ]
        yield from locate(kept, judged.migration, may_ignore=False)


def report_problems(
    problems: Iterable[Problem], findings: Sequence[Finding], *, may_ignore: bool
) -> Iterator[Finding]:
    """Yield the problems of a schedule that aren't among the findings already.

    With ``may_ignore``, leave out those that a comment ignores.
    """
    reported = {(each.code, each.migration, each.position) for each in findings}
    for problem in problems:
        error, refusal = problem.error, problem.refusal
        name = str(problem.migration)
        if refusal and (refusal.verdict.code, name, refusal.position) in reported:
            continue
        code = AMBIGUOUS if isinstance(error, AmbiguousStage) else "ambiguous-plan"
        fix = error.fix
        if refusal and conf.is_third_party(problem.migration.app_label):
            fix = _UPGRADE_WITH_DOWNTIME
        finding = Finding(error.reason, fix, is_error=True, code=code)
        yield from locate([finding], problem.migration, may_ignore=may_ignore)


def describe_errors(schedule: Schedule, errors: Sequence[Finding]) -> str:
    """Return the headline of a refusal, followed by the errors by cause."""
    names = group_by_migration(errors)
    outcomes = []
    for judged in schedule.judged:
        if str(judged.migration) in names:
            outcome = "refused" if judged.verdict.safe else "no stage is safe"
            outcomes.append(f"{judged.migration}: {outcome}.")
    headline = " ".join(outcomes)
    if len(outcomes) > _NAMES_IN_HEADLINE:
        headline = f"{len(outcomes)} migrations are refused, with {len(errors)} errors."
    paragraphs = "\n\n".join(describe_by_cause(errors))
    return f"{headline}\n{paragraphs}"
