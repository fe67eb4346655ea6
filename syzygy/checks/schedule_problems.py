"""Turn errors about stages, ordering, and conversions into findings."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from django.db.migrations import Migration

from syzygy import third_party
from syzygy.analysis.operation_info import FieldOrModel, analyze_migration
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.ignore_comments import add_locations
from syzygy.migrate.conversion_search import find_conversions
from syzygy.stages.rules.verdicts import CONVERT
from syzygy.stages.schedule import ScheduleProblem
from syzygy.utils.output import format_database_options

_UPGRADE_WITH_DOWNTIME = (
    'Stop the old release, run "migrate{options}" without --pre-deploy, and start the '
    "new one. You can't edit a third-party app's migrations."
)


def report_deployed_targets(migrations: Sequence[Migration]) -> Iterator[Finding]:
    """Yield an error for each ``ConvertFields`` that converts to an existing field.

    The fields it converts to must be added by ``migrations``, which are being deployed
    together.
    """
    added = {
        info.added for migration in migrations for info in analyze_migration(migration)
    }
    for migration in migrations:
        for located in find_conversions([migration]):
            operation = located.operation
            targets = {FieldOrModel(located.model, name) for name in operation.forwards}
            if FieldOrModel(located.model) in added or added.issuperset(targets):
                continue
            finding = Finding(
                f"The old release also has {', '.join(operation.forwards)}, so "
                '"migrate --pre-deploy" will reject the conversion.',
                (
                    "Convert to a field that's added in the same deployment.",
                    "If the AddField hasn't been deployed yet, add \"# syzygy: "
                    f'ignore[{CONVERT.code}]".',
                ),
                is_error=True,
                code=CONVERT.code,
            )
            position = list(migration.operations).index(operation)
            yield from add_locations([finding], migration, position)


def report_problems(
    problems: Iterable[ScheduleProblem], findings: Sequence[Finding], alias: str
) -> Iterator[Finding]:
    """Yield an error for each stage or ordering problem that blocks ``--pre-deploy``.

    Skip any that are already in ``findings``. These errors can't be silenced with a
    ``# syzygy: ignore`` comment, since that wouldn't give the migration a stage.
    """
    reported = {(other.code, other.migration, other.position) for other in findings}
    for problem in problems:
        error, unsafe_reason = problem.error, problem.unsafe_reason
        if unsafe_reason:
            verdict, position = unsafe_reason
            if (verdict.code, str(problem.migration), position) in reported:
                continue
        finding = Finding.of(error.diagnostic)
        if unsafe_reason and third_party.is_third_party(problem.migration.app_label):
            fix = _UPGRADE_WITH_DOWNTIME.format(options=format_database_options(alias))
            finding = replace(finding, advice=fix)
        yield from add_locations([finding], problem.migration, may_ignore=False)
