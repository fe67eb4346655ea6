"""Say when the migrations run that ``makemigrations`` is about to write."""

from collections.abc import Iterator, Sequence
from copy import copy
from textwrap import indent

from django.db.migrations import Migration

from syzygy.checks.gaps import report_gaps
from syzygy.constants import Stage
from syzygy.database.journal.loader import Loader
from syzygy.stages.classifier import judge_rollouts
from syzygy.stages.schedule import Schedule, make_schedule
from syzygy.stages.split import get_key


def describe_stages(
    migrations: Sequence[Migration], *, only_declared: bool
) -> Iterator[str]:
    """Yield the stage of each migration, or else the decision that it needs.

    The migrations count as a rollout of their own. ``only_declared`` is for migrations
    that the autodetector hasn't judged, such as those of ``--update``.
    """
    stages = {each: getattr(each, "stage", None) for each in migrations}
    gaps = []
    if any(stages.values()) and not only_declared:
        schedule = _make_schedule(migrations)
        gaps = list(report_gaps(schedule, schedule.judged))
        for judged in schedule.judged:
            if judged.verdict.safe and not judged.first_part:
                stages[judged.migration] = schedule.verdicts[judged.key].stage
    for migration, stage in stages.items():
        findings = [gap for gap in gaps if gap.migration == str(migration)]
        if any(finding.is_error for finding in findings):
            yield f"  {migration}  needs a decision: it replaces a constraint"
        elif stage:
            when = "before" if Stage(stage) is Stage.PRE_DEPLOY else "after"
            yield f"  {migration}  {Stage(stage)}: {when} the rollout"
        for finding in findings:
            yield indent(finding.details, "    ")
    if gaps:
        yield (
            "  If other migrations are pending, some of these edits may not work. "
            '"check_migrations" lists those that do.'
        )


def _make_schedule(migrations: Sequence[Migration]) -> Schedule:
    # A package in MIGRATION_MODULES doesn't exist until its first file is written.
    graph = Loader(None, ignore_no_migrations=True).graph
    for migration in migrations:
        # The autodetector's attribute isn't written to the file.
        written = copy(migration)
        written.stage = None  # type: ignore[attr-defined]
        graph.add_node(get_key(migration), written)
    for migration in migrations:
        for dependency in graph.nodes.keys() & migration.dependencies:
            graph.add_dependency(migration, get_key(migration), dependency)
    keys = {get_key(migration) for migration in migrations}
    [rollout] = judge_rollouts(graph, keys, each_alone=False)
    return make_schedule(graph, rollout)
