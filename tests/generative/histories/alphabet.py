"""The changes that a release can make, and the ways that its deployment can go."""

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
    # A hotfix adds a nullable field. The next release doesn't have it, but a later one
    # does.
    ADD_HOTFIX = auto()
    FORGET_HOTFIX = auto()
    MERGE_HOTFIX = auto()
    # The second app is removed from INSTALLED_APPS, or put back. Its table stays.
    SWITCH_OFF = auto()
    SWITCH_ON = auto()
    # Instead of getting its own label, the commit reuses that of the live release.
    REUSE_LABEL = auto()
    # The commit that reverts a release gets a label that hasn't been used before.
    RELABEL = auto()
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
    # The release's "migrate" is held up, and only runs after the release is called off.
    HOLD_JOB = auto()
    LATE_JOB = auto()
    # The first command of a rollback, which names the old release's fingerprint or
    # label. The third kind runs "migrate --pre-deploy APP NAME" for each app instead.
    ROLL_BACK = auto()
    ROLL_BACK_BY_LABEL = auto()
    ROLL_BACK_BY_APP = auto()
    # The second command: as a script has it, or as the first command printed it.
    FINISH_ROLLBACK = auto()
    FOLLOW_ADVICE = auto()
    # The second command again, after the release has gone forward again.
    STALE_COMMAND = auto()
    # The command that "migrate --status" names.
    STATUS = auto()
    # The next deployment may begin.
    END = auto()


ROLLBACKS = {Step.ROLL_BACK, Step.ROLL_BACK_BY_LABEL, Step.ROLL_BACK_BY_APP}
CHANGES = {
    "none": "",
    "add": "add_field",
    "remove": "remove_field",
    "two": "add_field_elsewhere add_field",
    "mixed": "add_field remove_field insert_row",
    # These two begin with deployments of their own.
    "app": "switch_off pre out post end switch_on add_field",
    "hotfix": (
        "add_hotfix pre out post end "
        "forget_hotfix add_field pre out post end "
        "merge_hotfix add_field"
    ),
}
_ROLLBACK = "roll_back back finish_rollback"
_LABELED_ROLLBACK = "roll_back_by_label back finish_rollback"
FATES = {
    "complete": "pre out post status",
    "restarted": "pre out post pre",
    "same_label": "reuse_label pre out post",
    "same_label_rolled_back": f"reuse_label pre out post {_LABELED_ROLLBACK}",
    "rolled_back": f"pre out post {_ROLLBACK}",
    "rolled_back_revert": f"pre out post {_ROLLBACK} revert",
    "rolled_back_by_label": "pre out post roll_back_by_label back follow_advice",
    "half_rolled_back": "pre out post roll_back back",
    "kept": "pre out post roll_back",
    "advised": "pre out post roll_back back status",
    "stale": "pre out post roll_back pre post stale_command",
    "stale_retry": f"pre out post {_LABELED_ROLLBACK} pre out stale_command post",
    "rolled_back_by_app": "pre out post roll_back_by_app back finish_rollback",
    "half_rolled_back_by_app": "pre out post roll_back_by_app back",
    "kept_by_app": "pre out post roll_back_by_app",
    "unfinished": "pre out",
    "back": "pre out back",
    "back_revert": "pre out back revert",
    "aborted": f"pre out {_ROLLBACK}",
    "aborted_revert": "pre out roll_back back status revert",
    "off": "pre",
    "off_revert": "pre revert",
    "off_revert1": "pre revert_last",
    "off_rolled_back": "pre roll_back finish_rollback",
    "pods": "pre pre out post",
    "pods_rolled_back": f"pre pre out post {_ROLLBACK}",
    "late": "pre out late_pipeline post status",
    "late_unfinished": "pre out late_pipeline",
    "late_rolled_back": f"pre out late_pipeline post {_ROLLBACK}",
    "job_in_rollback": "pre out hold_job roll_back back late_job finish_rollback",
    "job_after_rollback": f"pre out hold_job {_ROLLBACK} late_job",
    "job_after_revert": "pre out hold_job revert relabel pre out late_job post",
    "job_after_old_hooks": "pre out hold_job revert pre out post late_job",
    "failed": "flaky_before pre_fails",
    "failed_revert": "flaky_before pre_fails revert",
    "failed_rolled_back": "flaky_before pre_fails roll_back finish_rollback",
    "retried": "flaky_before pre_fails pre out post",
    "retried_rolled_back": f"flaky_before pre_fails pre out post {_ROLLBACK}",
    "refused_rolled_back": "flaky_before pre_refuses roll_back finish_rollback revert",
    "stalled": "flaky_after pre out post_fails",
    "stalled_rolled_back": f"flaky_after pre out post_fails {_ROLLBACK}",
    "resumed_rolled_back": f"flaky_after pre out post_fails post {_ROLLBACK}",
}
# Only these can reveal anything new at the end of a longer history.
LAST_FATES = {
    "aborted",
    "advised",
    "complete",
    "failed_rolled_back",
    "job_after_revert",
    "job_after_rollback",
    "late_rolled_back",
    "refused_rolled_back",
    "rolled_back",
    "rolled_back_by_label",
    "stale",
    "stalled_rolled_back",
}
# These end in the same state as another fate, so no history continues after them.
REDUNDANT_FATES = {
    "advised",
    "job_after_revert",
    "job_after_rollback",
    "job_in_rollback",
    "off_rolled_back",
    "resumed_rolled_back",
    "retried_rolled_back",
    "rolled_back_by_label",
    "same_label_rolled_back",
}
# The changes that include deployments are slow to play, so they only get these fates.
FATES_OF_LONG_CHANGES = {"aborted", "complete", "rolled_back", "rolled_back_by_label"}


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
        """Whether the change and the fate go together."""
        if Step.END in self.steps[:-1]:
            return self.fate in FATES_OF_LONG_CHANGES
        if Step.REVERT_LAST in self.steps or Step.LATE_PIPELINE in self.steps:
            return len(CHANGES[self.change].split()) > 1
        needs_change = Step.REVERT in self.steps or Step.LATE_JOB in self.steps
        return not needs_change or self.steps[0] is not Step.PRE


History = tuple[Deployment, ...]


def parse_history(text: str) -> History:
    """Read a text such as "add:back add:rolled_back". Raises ``ValueError``."""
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
