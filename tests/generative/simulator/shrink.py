"""Reduce a failing history to the few changes needed to reproduce its fault."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.generative.simulator.changes import (
    CreateDependentModel,
    CreateModel,
    FieldChange,
    StartSecondBranch,
    WriteOneFile,
)
from tests.generative.simulator.design import PARENTS
from tests.generative.simulator.history import Extra, History, Pipeline, Rollout
from tests.generative.simulator.results import Result


class Shrinker:
    """Tries simpler histories, and keeps each one that has the same fault."""

    def __init__(
        self, history: History, result: Result, play: Callable[[History], Result]
    ) -> None:
        self.history = _until_fault(history, result)
        self.result = result
        self.play = play

    def shrink(self) -> None:
        """Reduce ``history``, and update ``result``.

        The reductions that make later runs cheaper come first.
        """
        self._simplify(_without_rollouts)
        self._simplify(_with_rollouts_in_first_release)
        self._simplify(_without_changes)
        self._simplify(_without_unused_fields)
        self._simplify(_with_simpler_circumstances)
        self._simplify(_without_first_changes)

    def _simplify(self, get_candidates: Callable[[History], Iterator[History]]) -> None:
        """Try the candidates once. After a success, skip those that have failed."""
        failures = 0
        candidates = list(get_candidates(self.history))
        while failures < len(candidates):
            candidate = candidates[failures]
            result = self.play(candidate)
            if result.signature == self.result.signature:
                self.history = _until_fault(candidate, result)
                self.result = result
                candidates = list(get_candidates(self.history))
            else:
                failures += 1


def _until_fault(history: History, result: Result) -> History:
    return replace(history, rollouts=history.rollouts[: result.rollouts])


def _without_each[T](items: list[T]) -> Iterator[list[T]]:
    """Yield the list without its last item, without the one before, and so on."""
    for index in reversed(range(len(items))):
        yield items[:index] + items[index + 1 :]


def _with_rollout(history: History, index: int, rollout: Rollout) -> History:
    rollouts = list(history.rollouts)
    rollouts[index] = rollout
    return replace(history, rollouts=rollouts)


def _without_rollouts(history: History) -> Iterator[History]:
    for index in range(len(history.rollouts) - 1):
        yield replace(
            history, rollouts=history.rollouts[:index] + history.rollouts[index + 1 :]
        )


def _with_rollouts_in_first_release(history: History) -> Iterator[History]:
    if len(history.rollouts) < 2:
        return
    first_rollout, *other_rollouts = history.rollouts
    moved = [change for changes in first_rollout.pull_requests for change in changes]
    markers = StartSecondBranch | WriteOneFile
    moved = [change for change in moved if not isinstance(change, markers)]
    if not any(change.stands_alone for change in moved):
        yield replace(
            history,
            first_release=history.first_release + moved,
            rollouts=other_rollouts,
        )


def _without_changes(history: History) -> Iterator[History]:
    for index, rollout in enumerate(history.rollouts):
        for position, pull_request in enumerate(rollout.pull_requests):
            for changes in _without_each(pull_request):
                pull_requests = list(rollout.pull_requests)
                if changes:
                    pull_requests[position] = changes
                else:
                    del pull_requests[position]
                yield _with_rollout(
                    history, index, replace(rollout, pull_requests=pull_requests)
                )


def _without_unused_fields(history: History) -> Iterator[History]:
    """Remove at once the changes of the first release that no rollout is about."""
    later_changes = [
        change
        for rollout in history.rollouts
        for pull_request in rollout.pull_requests
        for change in pull_request
    ]
    models = {change.model for change in later_changes}
    fields = {
        (change.model, change.name)
        for change in later_changes
        if isinstance(change, FieldChange)
    }
    of_used_fields = []
    of_used_models = []
    for change in history.first_release:
        is_creation = isinstance(change, CreateModel | CreateDependentModel)
        is_unused = (
            isinstance(change, FieldChange)
            and (change.model, change.name) not in fields
        )
        if is_creation or not is_unused:
            of_used_fields.append(change)
        if is_creation or change.model in models:
            of_used_models.append(change)
    for first_release in (of_used_fields, of_used_models):
        if first_release != history.first_release:
            yield replace(history, first_release=first_release)


def _with_simpler_circumstances(history: History) -> Iterator[History]:
    if history.extra is not Extra.NONE:
        yield replace(history, extra=Extra.NONE)
    if history.time_zone != "UTC":
        yield replace(history, time_zone="UTC")
    if not history.use_tz:
        yield replace(history, use_tz=True)
    if history.has_partitions:
        yield replace(history, has_partitions=False)
    if history.has_large_tables:
        yield replace(history, has_large_tables=False)
    for small_models in _without_each(history.small_models):
        yield replace(history, small_models=small_models)
    for index, rollout in enumerate(history.rollouts):
        if rollout.runs_backfill:
            yield _with_rollout(history, index, replace(rollout, runs_backfill=False))
        if rollout.pipeline is not Pipeline.NORMAL:
            yield _with_rollout(
                history, index, replace(rollout, pipeline=Pipeline.NORMAL)
            )


def _without_first_changes(history: History) -> Iterator[History]:
    for first_release in _without_each(history.first_release):
        # Without any migration, the database would count as new.
        if any(
            isinstance(change, CreateModel) and change.model not in PARENTS
            for change in first_release
        ):
            yield replace(history, first_release=first_release)
