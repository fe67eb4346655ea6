"""What a release can change, and what a pipeline can do with it."""

from collections.abc import Iterator
from enum import StrEnum, auto
from itertools import product
from typing import NamedTuple


class Step(StrEnum):
    """One event of a deployment."""

    # A pull request with one migration is merged.
    ADD_FIELD = auto()
    ADD_FIELD_ELSEWHERE = auto()  # In the second app.
    REMOVE_FIELD = auto()
    INSERT_ROW = auto()  # After the rollout.
    FLAKY_BEFORE = auto()  # It fails, or is refused, if a later step says so.
    FLAKY_AFTER = auto()
    # git reverts the pull requests of the deployment, or only the last one.
    REVERT = auto()
    REVERT_LAST = auto()
    # The running release is replaced.
    OUT = auto()
    BACK = auto()
    # "migrate --pre-deploy" and "migrate".
    PRE = auto()
    PRE_FAILS = auto()
    PRE_REFUSES = auto()
    POST = auto()
    POST_FAILS = auto()
    # Both commands of the previous commit, whose pipeline has been overtaken.
    LATE_PIPELINE = auto()
    # The two commands of a rollback. They have no argument, unless the first one asks.
    UNDO = auto()
    FINISH_UNDO = auto()
    # The first of them, with a time at which the release to return to was live.
    UNDO_SINCE = auto()
    # Instead of the first one, "migrate --pre-deploy APP NAME" for each app.
    UNDO_BY_NAME = auto()
    # The rollback that the deployment's first or last command has advised.
    FIRST_ADVICE = auto()
    LAST_ADVICE = auto()
    # The command that "migrate --status" names.
    STATUS = auto()
    # The next deployment may begin.
    END = auto()


ROLLBACKS = {
    Step.UNDO,
    Step.UNDO_SINCE,
    Step.UNDO_BY_NAME,
    Step.FIRST_ADVICE,
    Step.LAST_ADVICE,
}
CHANGES = {
    "none": "",
    "add": "add_field",
    "remove": "remove_field",
    "two": "add_field_elsewhere add_field",
    "mixed": "add_field remove_field insert_row",
}
FATES = {
    "complete": "pre out post status",
    "restarted": "pre out post pre",
    "undone": "pre out post undo back finish_undo",
    "undone_revert": "pre out post undo back finish_undo revert",
    "half_undone": "pre out post undo back",
    "kept": "pre out post undo",
    "advised": "pre out post last_advice back status",
    "advised_early": "pre out post first_advice back finish_undo",
    "undone_by_time": "pre out post undo_since back finish_undo",
    "undone_by_name": "pre out post undo_by_name back finish_undo",
    "half_undone_by_name": "pre out post undo_by_name back",
    "kept_by_name": "pre out post undo_by_name",
    "unfinished": "pre out",
    "back": "pre out back",
    "back_revert": "pre out back revert",
    "aborted": "pre out undo back finish_undo",
    "aborted_revert": "pre out undo back status revert",
    "off": "pre",
    "off_revert": "pre revert",
    "off_revert1": "pre revert_last",
    "off_undo": "pre undo finish_undo",
    "pods": "pre pre out post",
    "pods_undone": "pre pre out post undo back finish_undo",
    "late": "pre out late_pipeline post status",
    "late_unfinished": "pre out late_pipeline",
    "late_undone": "pre out late_pipeline post undo back finish_undo",
    "failed": "flaky_before pre_fails",
    "failed_revert": "flaky_before pre_fails revert",
    "failed_undo": "flaky_before pre_fails undo finish_undo",
    "retried": "flaky_before pre_fails pre out post",
    "retried_undone": "flaky_before pre_fails pre out post undo back finish_undo",
    "refused_undo": "flaky_before pre_refuses undo finish_undo revert",
    "stalled": "flaky_after pre out post_fails",
    "stalled_undone": "flaky_after pre out post_fails undo back finish_undo",
    "resumed_undone": "flaky_after pre out post_fails post undo back finish_undo",
}
# A history of these has one reading, so no command may ask.
ORDERLY_FATES = {
    "aborted",
    "aborted_revert",
    "advised",
    "advised_early",
    "complete",
    "failed_undo",
    "off_undo",
    "resumed_undone",
    "retried",
    "retried_undone",
    "stalled_undone",
    "undone",
    "undone_by_name",
    "undone_by_time",
    "undone_revert",
}
# Only these can show more at the end of a longer history.
LAST_FATES = {
    "aborted",
    "advised",
    "advised_early",
    "complete",
    "failed_undo",
    "late_undone",
    "refused_undo",
    "stalled_undone",
    "undone",
    "undone_by_time",
}
# These leave the same behind as "undone" or "aborted", so no history goes on from them.
REDUNDANT_FATES = {
    "advised",
    "advised_early",
    "off_undo",
    "resumed_undone",
    "retried_undone",
    "undone_by_time",
}


class Deployment(NamedTuple):
    """A key of ``CHANGES``, and one of ``FATES``."""

    change: str
    fate: str

    def __str__(self) -> str:
        return f"{self.change}:{self.fate}"

    @property
    def steps(self) -> list[Step]:
        """The events, in their order."""
        names = [*CHANGES[self.change].split(), *FATES[self.fate].split()]
        return [*map(Step, names), Step.END]

    @property
    def is_possible(self) -> bool:
        """Whether it has as many pull requests as its fate needs."""
        if Step.REVERT_LAST in self.steps or Step.LATE_PIPELINE in self.steps:
            return len(CHANGES[self.change].split()) > 1
        return Step.REVERT not in self.steps or self.steps[0] is not Step.PRE


History = tuple[Deployment, ...]


def parse_history(text: str) -> History:
    """Read a text such as "add:back add:undone". Raises ``ValueError``."""
    history = []
    for word in text.split():
        change, _, fate = word.partition(":")
        if change not in CHANGES or fate not in FATES:
            raise ValueError(word)
        history.append(Deployment(change, fate))
    return tuple(history)


def format_history(history: History) -> str:
    """Return the text that :func:`parse_history` reads."""
    return " ".join(map(str, history))


def list_histories(length: int) -> Iterator[History]:
    """Yield the histories of so many deployments. Neighbors begin alike."""
    candidates = [Deployment(*each) for each in product(CHANGES, FATES)]
    possible = [each for each in candidates if each.is_possible]
    earlier = [each for each in possible if each.fate not in REDUNDANT_FATES]
    last = [each for each in possible if each.fate in LAST_FATES or length == 1]
    for beginning in product(earlier, repeat=length - 1):
        for deployment in last:
            yield (*beginning, deployment)
