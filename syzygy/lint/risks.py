"""What may break a release, although ``migrate --pre-deploy`` doesn't refuse it.

The project has declared the stage, or can't edit the migration, or is rolling back. The
command warns of these risks before its first step.
"""

from collections.abc import Iterator
from typing import NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration

from syzygy import conf
from syzygy.backends import get_backend
from syzygy.constants import Stage
from syzygy.lint.copies import COPY_THEN_DROP, describe_missed_rows, find_lost_copies
from syzygy.lint.gaps import find_gaps
from syzygy.lint.linter import is_overruled, run_checks
from syzygy.lint.source import is_ignored
from syzygy.lint.subject import Subject, get_subjects
from syzygy.stages.decision import JudgedMigration
from syzygy.stages.refills import find_refills, find_reversed_code
from syzygy.stages.replacements import CONSTRAINT_GAP
from syzygy.stages.rules.verdicts import FALLBACK, UNDO_CODE, describe_failure
from syzygy.stages.schedule import Schedule
from syzygy.utils.advice import Place, describe_places


class Risk(NamedTuple):
    """What may go wrong because of a migration, and what a project can do about it."""

    migration: Migration
    reason: str
    advice: str = ""


def describe_risks(schedule: Schedule, connection: BaseDatabaseWrapper) -> list[str]:
    """Return a warning for each risk of a schedule, with each piece of advice once."""
    return describe_places(
        Place(f"{risk.migration}: {risk.reason}", advice=risk.advice)
        for risk in find_risks(schedule, connection)
    )


def find_risks(schedule: Schedule, connection: BaseDatabaseWrapper) -> Iterator[Risk]:
    """Yield the risks of a schedule of ``migrate --pre-deploy``. Sends no query."""
    for judged in schedule.judged:
        verdict = schedule.verdicts[judged.key]
        if verdict.code == FALLBACK:
            reason = f"It runs {verdict.stage} by a fallback in the settings."
            yield Risk(judged.migration, reason, verdict.reason)
        yield from _find_renames(schedule, judged)
        if schedule.is_backward:
            yield from _find_risks_of_reversal(schedule, judged)
    if schedule.is_backward:
        return
    for replacement in find_gaps(schedule):
        reason = f"{replacement.describe_gap()} [{CONSTRAINT_GAP}]"
        yield Risk(replacement.addition.migration, reason)
    backend = get_backend(connection)
    for subject in get_subjects(schedule.judged, schedule.verdicts, backend):
        operation = subject.operation.describe()
        for warning in [*_describe_missed_rows(subject), *_describe_breaks(subject)]:
            reason, _, advice = warning.partition("\n")
            yield Risk(subject.migration, f"{operation}. {reason}", advice)


def _find_renames(schedule: Schedule, judged: JudgedMigration) -> Iterator[Risk]:
    """Yield which release fails on the tables of a rename, and for how long."""
    for position, (description, verdict) in enumerate(judged.operations):
        tables = verdict.renamed_tables
        if not tables:
            continue
        names = ", ".join(tables)
        is_running = schedule.is_running(judged, position)
        if not schedule.is_backward:
            stage = Stage.PRE_DEPLOY if is_running else Stage.POST_DEPLOY
            failure = describe_failure(tables, stage)
        elif is_running:
            failure = f"The new release fails on {names} until it is replaced."
        else:
            failure = f"The old release fails on {names} until the undo is finished."
        yield Risk(judged.migration, f"{description.operation.describe()}. {failure}")


def _find_risks_of_reversal(
    schedule: Schedule, judged: JudgedMigration
) -> Iterator[Risk]:
    """Yield a risk if a release may miss rows because a data migration is reverted."""
    if judged.verdict.stage is not Stage.PRE_DEPLOY or not find_reversed_code(judged):
        return
    verdict = schedule.verdicts[judged.key]
    if verdict.stage is Stage.PRE_DEPLOY:
        reason = "A migration that it depends on has to be reverted now."
        if verdict.code == UNDO_CODE:
            reason = verdict.reason
        yield Risk(
            judged.migration,
            "This data migration is reverted before the old release starts, while the "
            f"new release is still running. {reason}",
        )
        return
    refills = find_refills(judged, schedule.judged)
    names = ", ".join(sorted({str(refill.restored) for refill in refills}))
    if names:
        yield Risk(
            judged.migration,
            f"This data migration may refill {names}, but it is reverted only after "
            "the rollback.",
            "If it does, stop the new release, and finish the undo before you start "
            "the old release. Otherwise it overwrites what the old release writes.",
        )


def _describe_missed_rows(subject: Subject) -> Iterator[str]:
    """Yield the risks for rows that are written after a data migration."""
    migration = subject.migration
    for lost in find_lost_copies(subject):
        if not is_ignored(COPY_THEN_DROP, migration, subject.position):
            yield lost.warning
    if conf.is_third_party(migration.app_label):
        warning = describe_missed_rows(subject)
        if warning:
            yield warning


def _describe_breaks(subject: Subject) -> Iterator[str]:
    """Yield what breaks in the stage that a migration or the settings declare."""
    if not subject.judged.verdict.is_declared or subject.verdict.renamed_tables:
        return
    if subject.stage is Stage.POST_DEPLOY:
        failure = 'The new release may fail until "migrate" has run.'
    else:
        failure = "The old release may fail until it is replaced."
    for finding in run_checks(subject):
        if is_ignored(finding.code, subject.migration, subject.position):
            continue
        if is_overruled(finding, subject.judged):
            yield f"{finding.reason} {failure} [{finding.code}]"
        elif finding.is_error and finding.code != COPY_THEN_DROP:
            yield finding.reason
