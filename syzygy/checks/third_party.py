"""Refuse a copy in files that the project can't edit, and say how to go on."""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.loader import MigrationLoader

from syzygy import conf
from syzygy.analysis.graph import MigrationKey, find_exempt_migrations
from syzygy.checks.copies import COPY_THEN_DROP, CopyAndDrop, find_copies_and_drops
from syzygy.checks.findings import Finding
from syzygy.checks.operation import describe_failing_release, get_subjects
from syzygy.checks.source import locate
from syzygy.constants import Stage
from syzygy.database.backends import get_backend
from syzygy.stages.schedule import Schedule, add_dependencies
from syzygy.stages.stops import has_stop


def report_third_party_copies(
    loader: MigrationLoader, schedule: Schedule, connection: BaseDatabaseWrapper
) -> Iterator[Finding]:
    """Yield one error for all pairs of migrations that :func:`find_refused` returns."""
    # The refusal of a required stop has its own way on, and these would lead around it.
    if any(has_stop(problem.error.migration) for problem in schedule.problems):
        return
    pairs = find_refused(loader, schedule, connection)
    if not pairs:
        return
    reason = "\n".join(pair.describe() for pair in pairs)
    fix = "\n".join(_describe_ways(pairs, schedule))
    finding = Finding(reason, fix, is_error=True, code=COPY_THEN_DROP)
    yield from locate([finding], pairs[0].drop.migration, pairs[0].drop.position)


def find_refused(
    loader: MigrationLoader, schedule: Schedule, connection: BaseDatabaseWrapper
) -> list[CopyAndDrop]:
    """Return the copies of what is dropped after the rollout, in third-party apps.

    It is enough that either of the two migrations belongs to such an app. A drop before
    the rollout is no worse than Django's: the old release then fails, and can't write.
    """
    if not any(
        conf.is_third_party(each.migration.app_label) for each in schedule.judged
    ):
        return []
    exempt = find_exempt_migrations(loader)
    postponed = [
        subject
        for subject in get_subjects(
            schedule.judged, schedule.verdicts, get_backend(connection)
        )
        if subject.judged.key not in exempt
        and not schedule.is_running(subject.judged, subject.position)
    ]
    return [pair for pair in find_copies_and_drops(postponed) if pair.has_third_party]


def _describe_ways(pairs: Sequence[CopyAndDrop], schedule: Schedule) -> Iterator[str]:
    yield (
        "A drop after the rollout loses what the old release has written since the "
        "copy."
    )
    for pair in pairs:
        if pair.is_drop_first and not conf.is_third_party(
            pair.copy.migration.app_label
        ):
            yield (
                f"Django would run {pair.copy.migration} after the drop, so first add "
                f"to its class: run_before = [{pair.drop.judged.key}]"
            )
    yield "You can't edit the files of a third-party app, so choose one of these ways:"
    yield (
        '  1. Stop the old release, run "migrate" without --pre-deploy, and start the '
        "new release."
    )
    yield "     The price is downtime. Nothing is lost."

    advanced_keys = _find_migrations_to_advance(pairs, schedule)
    advanced = [judged for judged in schedule.judged if judged.key in advanced_keys]
    stages = {str(judged.migration): "Stage.PRE_DEPLOY" for judged in advanced}
    yield "  2. Drop the data before the rollout, as Django does. Add to the settings:"
    yield "       from syzygy import Stage"
    yield f"       {_format_setting('MIGRATION_STAGES_OVERRIDE', stages)}"
    yield (
        f"     {describe_failing_release(advanced, Stage.PRE_DEPLOY)} What it writes "
        "between a copy and its drop, while the command runs, is lost."
    )

    codes = {}
    for pair in pairs:
        ignored = conf.get_ignored_codes(*pair.drop.judged.key)
        codes[str(pair.drop.migration)] = json.dumps(sorted({*ignored, COPY_THEN_DROP}))
    yield "  3. If nothing is copied, or no client changes the data, add instead:"
    yield f"       {_format_setting('MIGRATION_IGNORED_CHECKS', codes)}"
    yield (
        "     No request fails. What clients write to the copied data during the "
        "rollout is lost."
    )


def _find_migrations_to_advance(
    pairs: Sequence[CopyAndDrop], schedule: Schedule
) -> Collection[MigrationKey]:
    """Return the migrations that need an override, so that no drop is postponed."""
    keys = {pair.drop.judged.key for pair in pairs}
    for pair in pairs:
        # The drop needn't depend on the copy, and mustn't overtake it.
        if not schedule.is_running(pair.copy.judged, pair.copy.position):
            keys.add(pair.copy.judged.key)
    return add_dependencies(keys, schedule)


def _format_setting(name: str, entries: Mapping[str, str]) -> str:
    """Return a line for the end of the settings, which keeps the existing entries.

    The values of ``entries`` are Python code.
    """
    operator = "|=" if conf.get(name) else "="
    items = ", ".join(f'"{key}": {code}' for key, code in entries.items())
    return f"{name} {operator} {{{items}}}"
