"""Play a fixed sample of the histories, and every one that once found a fault.

README.rst explains how to read a failure.
"""

import subprocess
import sys

import pytest

from tests.settings import VENDOR
from tests.support import ROOT

pytestmark = pytest.mark.slow

# Each of these once found a fault or covers one of the rules for rollbacks. A history
# lists its deployments as CHANGE:FATE, using the names in alphabet.py.
REGRESSIONS = [
    "add:back add:rolled_back",
    "add:back add:advised",
    "add:back add:aborted",
    "add:unfinished none:rolled_back",
    "add:unfinished none:refused_rolled_back",
    "add:failed_revert add:complete none:rolled_back",
    "two:off_revert1 none:complete none:rolled_back",
    "two:off_revert1 add:rolled_back",
    "add:back mixed:failed_revert none:rolled_back",
    "add:back add:aborted_revert none:rolled_back",
    "add:kept none:rolled_back",
    "add:kept add:aborted_revert",
    "remove:back none:stalled_rolled_back",
    "mixed:late_rolled_back",
    "add:back two:late_rolled_back",
    "two:late_unfinished add:rolled_back_by_label",
    "mixed:late_unfinished two:advised",
    "mixed:late_unfinished two:aborted none:rolled_back",
    "add:half_rolled_back_by_app add:rolled_back",
    "mixed:kept_by_app add:rolled_back",
    "mixed:half_rolled_back_by_app two:rolled_back_by_app",
    "mixed:retried_rolled_back",
    "mixed:resumed_rolled_back",
    "mixed:stale",
    "mixed:stale_retry",
    "mixed:same_label_rolled_back",
    "remove:same_label add:rolled_back_by_label",
    "app:rolled_back",
    "app:aborted mixed:rolled_back",
    "hotfix:rolled_back_by_label",
    "remove:job_in_rollback",
    "mixed:job_after_rollback",
    "add:job_after_revert",
    "remove:job_after_old_hooks add:complete",
]
# How many shards to divide the histories into, so that one takes about ten seconds.
SHARDS = {"sqlite": 120, "postgresql": 600, "mysql": 1200}


def play_histories(*arguments: str) -> list[str]:
    """Play histories, assert that none has a fault, and return the lines of output.

    They run in a new process because they configure Django themselves.
    """
    command = [sys.executable, "-m", "tests.generative.histories", *arguments]
    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout.splitlines()


def test_fixed_faults_stay_fixed() -> None:
    """Each history is a series of deployments, such as "add:back add:rolled_back".

    Each deployment is written as CHANGE:FATE. In that example, a release adds a field
    and its code is switched back, and the next adds another and is rolled back. The
    outcome "right" means that every command did what the pipeline expected.
    """
    *lines, _ = play_histories(*REGRESSIONS)

    assert lines == [f"{history}: right." for history in REGRESSIONS]


# Any skipif mark puts a test among each server's own, which CI runs more often.
@pytest.mark.skipif(False, reason="It runs on each database.")
def test_sample_has_no_fault() -> None:
    """Play one shard of all the histories. A fault would make the command fail.

    A history is a short series of deployments that complete, fail or are rolled back. A
    fault is lost data, a live release that can't write, or a command that's stuck.
    """
    play_histories(f"--shard=1/{SHARDS[VENDOR]}")
