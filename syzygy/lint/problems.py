"""All problems of a rollout: the findings of the checks, and those of its schedule."""

from collections.abc import Iterable, Iterator, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.loader import MigrationLoader

from syzygy import conf
from syzygy.exceptions import AmbiguousStage
from syzygy.lint.findings import Finding, describe_by_cause, group_by_migration
from syzygy.lint.gaps import report_gaps
from syzygy.lint.linter import is_overruled, lint, select_own
from syzygy.lint.source import locate
from syzygy.lint.third_party import report_third_party_copies
from syzygy.stages.rules.verdicts import AMBIGUOUS
from syzygy.stages.schedule import Problem, Schedule

# The headline of a refusal names up to this many migrations.
_NAMES_IN_HEADLINE = 3
_UPGRADE_WITH_DOWNTIME = (
    "You can't edit the file of a third-party app. Stop the old release, run "
    '"migrate" without --pre-deploy, and start the new release.'
)


def find_errors(
    loader: MigrationLoader, schedule: Schedule, connection: BaseDatabaseWrapper
) -> list[Finding]:
    """Return the errors for which ``migrate --pre-deploy`` refuses a schedule.

    Skip migrations up to the baseline. In third-party apps, which the project can't
    fix, only a copy that loses writes is an error.
    """
    own_migrations = select_own(loader, schedule.judged)
    findings = [
        *lint(own_migrations, schedule.verdicts, connection),
        *report_gaps(schedule, own_migrations),
    ]
    by_name = {str(judged.migration): judged for judged in own_migrations}
    errors = [
        finding
        for finding in findings
        if finding.is_error and not is_overruled(finding, by_name[finding.migration])
    ]
    return [*errors, *report_third_party_copies(loader, schedule, connection)]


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
