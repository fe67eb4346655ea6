"""A fixed sample of the histories, and those that have ever had a fault.

README.rst explains how to read a failure.
"""

import subprocess
import sys

import pytest

from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.sampling import Examples

pytestmark = pytest.mark.slow

# Each of these has had a fault, or covers one of the rules for rollbacks.
HISTORIES = [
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
]
# A sample is one of so many shards, and takes about ten seconds.
SHARDS = {"sqlite": 100, "postgresql": 500, "mysql": 1000}


def play(*arguments: str) -> list[str]:
    """Play histories, which set up Django in their own way. Return the output."""
    command = [sys.executable, "-m", "tests.histories", *arguments]
    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout.splitlines()


def test_fixed_faults_stay_fixed(examples: Examples) -> None:
    histories = examples.choose(HISTORIES, 4)
    *lines, _ = play(*histories)
    assert lines == [f"{history}: right." for history in histories]


# A test with this mark is written for the server, and so no sample thins it out.
@pytest.mark.skipif(False, reason="It runs on each database.")
def test_sample_has_no_fault() -> None:
    play(f"--shard=1/{SHARDS[VENDOR]}")
