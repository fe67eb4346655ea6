"""Warns of long locks on large tables, and refuses those above the size limit."""

from collections.abc import Iterator, Sequence

from django.core.management import CommandError
from django.db.migrations.exceptions import IrreversibleError

from syzygy.analysis.graph import MigrationKey
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.preview.dry_run import (
    LongLock,
    PlannedStep,
    make_plan,
    plan_post_deploy,
)
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.step import Step
from syzygy.stages.split import get_key
from syzygy.utils.grouping import Occurrence, describe_places
from syzygy.utils.output import say

_WILL_REFUSE = '"migrate" will refuse the lock without --allow-long-locks.'


class LongLockGuard:
    """Checks whether the steps of one command take long locks.

    It prints one warning for each migration and table, however often it checks them.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self._warned_of: set[tuple[MigrationKey | None, str]] = set()

    def check_plan(self, planner: Planner) -> None:
        """Raise ``CommandError`` if any step of a command takes a refused lock.

        Call this before the first step runs.
        """
        try:
            plan = make_plan(planner, waits=False).steps
        except (CommandError, IrreversibleError):
            # The command is about to fail with this error, if the preview is right.
            return
        self._raise_if_refused(plan, outcome="Nothing was applied.")
        self._warn(plan)

    def check_step(self, planned: PlannedStep) -> None:
        """Raise ``CommandError`` if the next step takes a refused lock.

        That can happen after :meth:`check_plan`, as the result of an earlier step.
        """
        self._raise_if_refused([planned], outcome="The steps before this one have run.")
        self._warn([planned])

    def _raise_if_refused(self, plan: Sequence[PlannedStep], outcome: str) -> None:
        locks = describe_refused_locks(plan)
        if locks:
            raise CommandError(f"{locks}\n{outcome}")

    def _warn(self, plan: Sequence[PlannedStep]) -> None:
        places = []
        for planned in plan:
            for lock in planned.long_locks:
                key = planned.step.owner, lock.table
                if key not in self._warned_of:
                    self._warned_of.add(key)
                    places.append(_get_place("  WARNING: ", lock, planned.step))
        for text in describe_places(places):
            say(text)


def describe_refused_locks(plan: Sequence[PlannedStep]) -> str:
    """Return the message about the locks above the limit, or "" if there are none."""
    places = []
    for planned in plan:
        refused = [lock for lock in planned.long_locks if lock.is_refused]
        places += [_get_place("  ", lock, planned.step) for lock in refused]
    if not places:
        return ""
    locks = "\n".join(describe_places(places))
    return (
        "A step would block a table that is larger than MIGRATION_LONG_LOCK_LIMIT:\n"
        f"{locks}\n"
        'To accept the lock, run the command with "--allow-long-locks" while few '
        "clients use the table. In a migration of your own, you can add "
        '"allow_long_locks = True" to the class instead. Queries that the lock blocks '
        "then wait until the step has finished."
    )


def find_postponed_locks(
    pre_deploy: Planner, preview: Planner | None
) -> list[PlannedStep]:
    """Return the steps of the postponed migrations that are going to take long locks.

    ``pre_deploy`` is the planner of a ``migrate --pre-deploy`` that has run, unless
    there is the ``preview`` of its plan. Raises ``CommandError``, ``Declined`` and
    ``IrreversibleError`` if the post-deploy stage can't be planned yet.
    """
    postponed = pre_deploy.schedule.postponed
    if not postponed:
        return []
    if not pre_deploy.may_concern_large_table(pre_deploy.history.get_state()):
        return []
    with pre_deploy.database.backend.optional():
        plan = plan_post_deploy(preview or pre_deploy)
    postponed_keys = {get_key(migration) for migration in postponed}
    return [
        planned
        for planned in plan
        if planned.long_locks and planned.step.owner in postponed_keys
    ]


def describe_postponed_locks(plan: Sequence[PlannedStep]) -> Iterator[str]:
    """Yield a warning for each long lock that :func:`find_postponed_locks` returns."""
    places = []
    for planned in plan:
        for lock in planned.long_locks:
            place = _get_place("After the rollout, ", lock, planned.step)
            if lock.is_refused:
                place = place._replace(advice=f"{place.advice}\n{_WILL_REFUSE}")
            places.append(place)
    yield from describe_places(places)


def _get_place(prefix: str, lock: LongLock, step: Step) -> Occurrence:
    title = step.migration or step.description
    return Occurrence(f"{prefix}{title}: {lock.sentence}", advice=lock.remedy)
