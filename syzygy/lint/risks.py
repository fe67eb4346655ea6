"""What may break a release, although ``migrate --pre-deploy`` doesn't refuse it.

The project has declared the stage, or can't edit the migration, or is rolling back. The
command warns of these risks before its first step.
"""

from collections.abc import Iterator
from typing import NamedTuple, cast

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AlterField, Migration

from syzygy import conf
from syzygy.analysis.fields import get_table
from syzygy.backends import get_backend
from syzygy.constants import Stage
from syzygy.lint.copies import (
    COPY_THEN_DROP,
    describe_lost_copies,
    describe_missed_rows,
    describe_possible_copies,
)
from syzygy.lint.foreign_keys import (
    NEW_FOREIGN_KEY,
    describe_failing_deletions,
    find_referenced_tables,
)
from syzygy.lint.gaps import find_gaps
from syzygy.lint.linter import is_overruled, run_checks
from syzygy.lint.operation import LintedOperation, get_subjects
from syzygy.lint.source import is_ignored
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.recipes import ROWS_ARE_MISSED
from syzygy.stages.replacements import CONSTRAINT_GAP
from syzygy.stages.reverse_copies import find_reversed_code
from syzygy.stages.rules.verdicts import FALLBACK, UNDO_CODE, describe_failure
from syzygy.stages.schedule import Schedule
from syzygy.utils.grouping import Occurrence, describe_places


class Risk(NamedTuple):
    """What may go wrong because of a migration, and what a project can do about it."""

    migration: Migration
    reason: str
    advice: str = ""


def describe_risks(schedule: Schedule, connection: BaseDatabaseWrapper) -> list[str]:
    """Return a warning for each risk of a schedule, with each piece of advice once."""
    warnings = describe_places(
        Occurrence(f"{risk.migration}: {risk.reason}", advice=risk.advice)
        for risk in find_risks(schedule, connection)
    )
    copies = describe_possible_copies(schedule, get_backend(connection))
    return [*warnings, *copies, *_describe_new_keys(schedule)]


def _describe_new_keys(schedule: Schedule) -> Iterator[str]:
    """Yield one line with all tables in which the old release may fail to delete."""
    tables = find_referenced_tables(schedule)
    if tables and schedule.is_backward:
        yield f"{describe_failing_deletions(tables)}, until the undo is finished."
    elif tables:
        yield f"{describe_failing_deletions(tables)}. [{NEW_FOREIGN_KEY}]"


def find_risks(schedule: Schedule, connection: BaseDatabaseWrapper) -> Iterator[Risk]:
    """Yield the risks of a schedule of ``migrate --pre-deploy``. Sends no query."""
    for judged in schedule.judged:
        verdict = schedule.verdicts[judged.key]
        if verdict.code == FALLBACK:
            reason = f"It runs {verdict.stage} by a fallback in the settings."
            yield Risk(judged.migration, reason, verdict.reason)
        yield from _find_renames(schedule, judged)
        yield from _find_reinstated(judged)
        if schedule.is_backward:
            yield from _find_risks_of_reversal(schedule, judged)
    verdicts = schedule.verdicts
    if schedule.is_backward:
        # A rollback passes through the schema of its rollout, so the same checks apply.
        verdicts = {key: verdict.reverse() for key, verdict in verdicts.items()}
    else:
        for replacement in find_gaps(schedule):
            reason = f"{replacement.describe_gap()} [{CONSTRAINT_GAP}]"
            yield Risk(replacement.addition.migration, reason)
    backend = get_backend(connection)
    for subject in get_subjects(schedule.judged, verdicts, backend):
        operation = subject.operation.describe()
        warnings = list(_describe_breaks(subject, is_backward=schedule.is_backward))
        if not schedule.is_backward:
            warnings = [*_describe_missed_rows(subject), *warnings]
        for warning in warnings:
            reason, _, advice = warning.partition("\n")
            yield Risk(subject.migration, f"{operation}. {reason}", advice)


def _find_renames(schedule: Schedule, judged: JudgedMigration) -> Iterator[Risk]:
    """Yield which release fails on the tables of a rename, and for how long."""
    for position, item in enumerate(judged.operations):
        tables = item.verdict.renamed_tables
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
        yield Risk(judged.migration, f"{item.operation.describe()}. {failure}")


def _find_reinstated(judged: JudgedMigration) -> Iterator[Risk]:
    """Yield the gaps of columns that a rollout relaxes, and then restricts again."""
    new_release = judged.new_release
    for position, item in enumerate(judged.operations):
        lifting = new_release.restrictions.reinstated.get(item.description)
        model = item.description.model
        if lifting is None or model is None or model in new_release.models:
            continue
        name = cast("AlterField", item.operation).name
        runs_at_once = (
            lifting in judged.parts and judged.verdict.stage is Stage.PRE_DEPLOY
        )
        if runs_at_once or (*model, name) in new_release.fields:
            continue
        if not is_ignored(CONSTRAINT_GAP, judged.migration, position):
            yield Risk(
                judged.migration,
                f"It restricts {name}, which an earlier operation relaxes. For a time, "
                f"{get_table(model, judged.models)} may accept rows that both releases "
                f"forbid. [{CONSTRAINT_GAP}]",
            )


def _find_risks_of_reversal(
    schedule: Schedule, judged: JudgedMigration
) -> Iterator[Risk]:
    """Yield a risk if a release may miss rows because a data migration is reverted."""
    if judged.verdict.stage is not Stage.PRE_DEPLOY:
        return
    verdict = schedule.verdicts[judged.key]
    if verdict.stage is Stage.PRE_DEPLOY and find_reversed_code(judged.migration):
        reason = "A migration that it depends on has to be reverted now."
        if verdict.code == UNDO_CODE:
            reason = verdict.reason
        yield Risk(
            judged.migration,
            "This data migration is reverted before the old release starts, while the "
            f"new release is still running. {reason}",
            "The reverse may delete what the new release reads, and that release's "
            "later writes aren't copied back. To avoid both, stop that release first.",
        )


def _describe_missed_rows(subject: LintedOperation) -> Iterator[str]:
    """Yield the risks for rows that are written after a data migration."""
    migration = subject.migration
    for loss in describe_lost_copies(subject):
        if not is_ignored(COPY_THEN_DROP, migration, subject.position):
            yield (
                f"{loss}\nIf clients change this data, stop the old release, and run "
                '"migrate" before you start the new one.'
            )
    if conf.is_third_party(migration.app_label):
        warning = describe_missed_rows(subject)
        if warning:
            yield warning


def _describe_breaks(subject: LintedOperation, *, is_backward: bool) -> Iterator[str]:
    """Yield what breaks in the stage that a migration or the settings declare."""
    if not subject.judged.verdict.is_declared or subject.verdict.renamed_tables:
        return
    if subject.stage is Stage.POST_DEPLOY:
        end = "it is replaced" if is_backward else '"migrate" has run'
        failure = f"The new release may fail until {end}."
    elif subject.description.is_python and not is_backward:
        failure = ROWS_ARE_MISSED
    else:
        end = "the undo is finished" if is_backward else "it is replaced"
        failure = f"The old release may fail until {end}."
    for finding in run_checks(subject):
        if is_ignored(finding.code, subject.migration, subject.position):
            continue
        if is_overruled(finding, subject.judged):
            yield f"{finding.reason} {failure} [{finding.code}]"
        elif is_backward and not finding.rounds_values:
            continue  # The other errors are about applying the migration.
        elif finding.is_error and finding.code != COPY_THEN_DROP:
            yield finding.reason
