"""The stage and the reason that ``migrate --plan`` shows beside each migration."""

from syzygy.planning.planner import Planner
from syzygy.planning.post_deploy import PostDeployPlanner
from syzygy.planning.selection import divide_by_stage
from syzygy.stages.rules.verdicts import Verdict


def find_verdicts(planner: Planner) -> dict[int, Verdict]:
    """Return the verdict on each migration, by the ``id()`` of its last operation."""
    verdicts = planner.schedule.verdicts
    if not verdicts:
        # Making a schedule splits migrations in the graph, and skips operations. A
        # plain "migrate" does neither, so its own graph has to stay as it is.
        targets = planner.selection.targets
        planner = PostDeployPlanner(planner.connection, planner.request)
        planner.select(targets)
        schedule = divide_by_stage(planner.history, planner.selection)
        if schedule.problems:
            # A plain "migrate" has a plan even if the stages are ambiguous.
            return {}
        verdicts = schedule.verdicts
    by_operation = {}
    for key, verdict in verdicts.items():
        operations = planner.loader.get_node(key).operations
        if operations:
            last_operation = operations[-1]
            by_operation[id(last_operation)] = verdict
    return by_operation
