"""All problems of a rollout: the findings of the checks, and those of its schedule."""

from collections.abc import Iterable, Iterator, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.loader import MigrationLoader

from syzygy.exceptions import AmbiguousStage
from syzygy.lint.findings import Finding, describe, group_by_migration
from syzygy.lint.linter import lint, select_own
from syzygy.lint.source import locate
from syzygy.stages.rules.verdicts import AMBIGUOUS
from syzygy.stages.schedule import Problem, Schedule


def find_errors(
    loader: MigrationLoader, schedule: Schedule, connection: BaseDatabaseWrapper
) -> list[Finding]:
    """Return the errors, without warnings, in the migrations of a schedule.

    Skip migrations up to the baseline, and those of third-party apps, which the project
    can't fix.
    """
    own_migrations = select_own(loader, schedule.judged)
    findings = lint(own_migrations, schedule.verdicts, connection)
    return [finding for finding in findings if finding.is_error]


def report_problems(
    problems: Iterable[Problem], findings: Sequence[Finding], *, may_ignore: bool
) -> Iterator[Finding]:
    """Yield the problems of a schedule that aren't among the findings already.

    With ``may_ignore``, leave out those that a comment ignores.
    """
    reported = {(finding.migration, finding.fix) for finding in findings}
    for problem in problems:
        error = problem.error
        if (str(problem.migration), error.fix) in reported:
            continue
        code = AMBIGUOUS if isinstance(error, AmbiguousStage) else "ambiguous-plan"
        finding = Finding(error.reason, error.fix, is_error=True, code=code)
        yield from locate([finding], problem.migration, may_ignore=may_ignore)


def describe_errors(schedule: Schedule, errors: Iterable[Finding]) -> Iterator[str]:
    """Yield a paragraph for each error, under a heading for each migration."""
    groups = group_by_migration(errors)
    for judged in schedule.judged:
        name = str(judged.migration)
        if name not in groups:
            continue
        outcome = "refused" if judged.verdict.safe else "no stage is safe"
        paragraphs = "\n\n".join(describe(finding) for finding in groups[name])
        yield f"{name}: {outcome}.\n{paragraphs}"
