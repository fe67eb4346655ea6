"""The stage and the reason that ``migrate --plan`` shows beside each migration."""

from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.planning.selection import divide_by_stage
from syzygy.stages.ordering.split import get_graph_key
from syzygy.stages.rules.verdicts import Verdict


def find_verdicts(planner: Planner) -> dict[int, Verdict]:
    """Return the verdict on each migration, by the ``id()`` of its last operation."""
    schedule = planner.schedule
    if not schedule.verdicts:
        schedule = divide_by_stage(planner.history, planner.selection)
        if schedule.problems:
            # A plain "migrate" has a plan even if the stages are ambiguous.
            return {}
    return {
        id(migration.operations[-1]): schedule.verdicts[get_graph_key(migration)]
        for migration in schedule.selected
        if migration.operations
    }
