"""Offer a maintenance window for a release that would take much work to roll out."""

from collections.abc import Iterator, Sequence

from syzygy import third_party
from syzygy.checks.base.copies import COPY_THEN_DROP
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.inputs import CheckedDeployment
from syzygy.diagnostics import Diagnostic, Level, Paragraph, Prose
from syzygy.diagnostics.codes import RULE_CODES
from syzygy.stages.advice.required_stops import has_stop
from syzygy.stages.recipes import IMPORT_STAGE
from syzygy.utils.output import format_database_options, format_names

# With fewer errors than this, each one's own advice is the shorter way.
_MANY_ERRORS = 3
# The errors that remain even if only one release is running.
_FAILING_CODES = {
    "add-unique-field",
    "alter-generated",
    "atomic-backfill",
    "convert-fields",
    "empty-backfill",
    "existing-table",
    "lost-index",
    "no-constraint",
}
# The errors that take new files or further releases to fix, unless the old release is
# stopped first.
_OVERLAP_CODES = {*RULE_CODES, COPY_THEN_DROP} - _FAILING_CODES


def offer_downtime(
    deployment: CheckedDeployment, findings: Sequence[Finding]
) -> Iterator[Diagnostic]:
    """Yield a note if stopping the old release would get past many of the errors."""
    codes = [finding.code for finding in findings if finding.is_error]
    if sum(code in _OVERLAP_CODES for code in codes) < _MANY_ERRORS:
        return
    migrations = deployment.schedule.judged
    if any(has_stop(judged.migration) for judged in migrations):
        return  # These are several releases, which have to go out one by one.
    steps = []
    if failing := _FAILING_CODES.intersection(codes):
        steps.append(f"Fix {format_names(sorted(failing))}, since downtime won't.")
    options = format_database_options(deployment.connection.alias)
    steps += [
        "Stop the old release, including its workers.",
        f'Run "migrate --allow-long-locks{options}", without --pre-deploy.',
        "Start the new release.",
    ]
    reason: list[Prose] = [Paragraph(steps=tuple(steps))]
    overrides = "\n".join(
        f'"{judged.migration}": Stage.POST_DEPLOY,'
        for judged in migrations
        if not judged.verdict.safe and not third_party.is_third_party(judged.key[0])
    )
    if overrides:
        text = (
            'So that "manage.py check" accepts the release, ship it with this in '
            f"MIGRATION_STAGES_OVERRIDE. {IMPORT_STAGE}"
        )
        reason.append(Paragraph(text, code=overrides))
    headline = "This release can go out with downtime instead."
    yield Diagnostic(Level.NOTE, headline, reason=tuple(reason))
