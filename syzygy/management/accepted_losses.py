"""Handle ``migrate --accept-loss``: refuse the losses that the option doesn't name."""

import shlex
from collections.abc import Iterable, Iterator
from functools import partial

from syzygy.checks.migrate.late_jobs import find_late_jobs
from syzygy.checks.migrate.losses import Loss, make_refusal
from syzygy.checks.migrate.repeated_copies import find_repeated_copies
from syzygy.constants import Stage
from syzygy.management.migrate_options import Options
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.reports import next_commands
from syzygy.utils.output import format_database_options, format_migration
lazy from syzygy.checks.migrate.rollbacks import find_rollback_losses


def find_losses(planner: Planner, options: Options) -> Iterator[Loss]:
    """Yield what a command may lose, whether or not that's been accepted."""
    selection = planner.selection
    if options["prune"] or selection.only_records or not planner.database.is_deployment:
        return
    format_for_stage = partial(format_command, options)
    yield from find_late_jobs(planner, format_for_stage)
    yield from find_repeated_copies(planner)
    if selection.goes_back:
        yield from find_rollback_losses(planner, format_for_stage)


def refuse_losses(losses: Iterable[Loss], options: Options) -> None:
    """Raise a single ``CommandError`` that lists the losses that aren't accepted."""
    accepted = set(options["accept_loss"] or ())
    if refused := [
        item for item in losses if format_migration(item.key) not in accepted
    ]:
        names = accepted.union(format_migration(loss.key) for loss in refused)
        arguments = [word for name in sorted(names) for word in ("--accept-loss", name)]
        if options["plan"]:
            arguments.append("--plan")
        command = format_command(options, options["stage"], *arguments)
        raise make_refusal(refused, command)


def format_command(
    options: Options, stage: Stage, *extra: str, rollback_to: str = ""
) -> str:
    """Return the command with these options as it would be typed for a stage."""
    arguments = next_commands.get_goal_arguments(options)
    if rollback_to:
        arguments = ["--rollback-to", rollback_to]
    if stage is Stage.PRE_DEPLOY:
        arguments.insert(0, "--pre-deploy")
    if options["allow_long_locks"]:
        arguments.append("--allow-long-locks")
    scope = options.get("scope")
    if scope is not None:
        return shlex.join(["migrate", *arguments, *scope, *extra])
    command = next_commands.format_command(options, *arguments, *extra)
    return command + format_database_options(options["database"])
