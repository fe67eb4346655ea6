"""Warns of long locks on large tables, and refuses those above the size limit."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.core.management import CommandError
from django.db.migrations.exceptions import IrreversibleError

from syzygy.output import say
from syzygy.planning.plan import PlannedStep, make_plan
from syzygy.planning.planner import Planner
from syzygy.planning.steps import Database
from syzygy.stages.ordering import Key
from syzygy.stages.split import get_key


class LongLockGuard:
    """Checks the steps of one command. It warns only once of each migration and table."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._announced: set[tuple[Key | None, str]] = set()

    def check_plan(self, planner: Planner) -> None:
        """Raise ``CommandError`` if a step of a command is refused. Call it before the first."""
        try:
            plan = make_plan(planner)
        except (CommandError, IrreversibleError):
            # The command is about to fail with this error, if the preview is right.
            return
        self._check(plan, outcome="Nothing was applied.")

    def check_step(self, planned: PlannedStep) -> None:
        """Raise ``CommandError`` if a step is refused. An earlier one may have been the cause."""
        self._check([planned], outcome="The steps before this one have run.")

    def _check(self, plan: Sequence[PlannedStep], outcome: str) -> None:
        refused = [
            f"  {_get_title(planned)}: {lock.sentence}"
            for planned in plan
            for lock in planned.long_locks
            if lock.is_refused
        ]
        if refused:
            heading = "A step would block a table that is larger than MIGRATION_LONG_LOCK_LIMIT:"
            advice = (
                self.database.backend.long_lock_advice
                or "Remove the cause, if you can."
            )
            acceptance = (
                'To accept the lock, run the command with "--allow-long-locks" while few clients '
                'use the table, or add "allow_long_locks = True" to the class of the migration.'
            )
            lines = [heading, *refused, f"{outcome} {advice}", acceptance]
            raise CommandError("\n".join(lines))
        for planned in plan:
            for lock in planned.long_locks:
                if (planned.step.owner, lock.table) not in self._announced:
                    self._announced.add((planned.step.owner, lock.table))
                    say(f"  WARNING: {_get_title(planned)}: {lock.sentence}")


def describe_postponed_locks(pre_deploy: Planner) -> Iterator[str]:
    """Yield a warning for each long lock that the command after the rollout is going to take.

    ``pre_deploy`` is the planner of a ``migrate --pre-deploy`` that has run, or has
    been previewed.
    """
    database, schedule = pre_deploy.database, pre_deploy.schedule
    if not (schedule.postponed and database.backend.has_large_table()):
        return
    # A held migration also takes its lock, only later.
    planner = Planner(
        database.connection, replace(pre_deploy.request, ignores_drop_delay=True)
    )
    try:
        planner.select(pre_deploy.targets)
        plan = make_plan(planner, validates=False)
    except (CommandError, IrreversibleError) as error:
        yield f"The steps after the rollout can't be planned yet: {error}"
        return
    postponed = set(map(get_key, schedule.postponed))
    for planned in plan:
        for lock in planned.long_locks if planned.step.owner in postponed else ():
            warning = f"After the rollout, {_get_title(planned)}: {lock.sentence}"
            if lock.is_refused:
                warning += ' "migrate" will refuse that without --allow-long-locks.'
            yield warning


def _get_title(planned: PlannedStep) -> str:
    return planned.step.migration or planned.step.description
