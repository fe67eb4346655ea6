"""A fixed sample of the histories, and those that have ever had a fault.

README.rst explains how to read a failure.
"""

import subprocess
import sys

import pytest

from tests.settings import VENDOR
from tests.support import ROOT

pytestmark = pytest.mark.slow

OUTCOMES = {
    "add:back add:undone": "asked",
    "add:back add:advised": "asked",
    "add:back add:advised_early": "asked",
    "add:back add:aborted": "right",
    "add:unfinished none:undone": "asked",
    "add:unfinished none:advised": "asked",
    "add:unfinished none:refused_undo": "asked",
    "add:failed_revert add:complete none:undone": "right",
    "two:off_revert1 none:complete none:undone": "right",
    "two:off_revert1 add:undone": "asked",
    "add:back mixed:failed_revert none:undone": "asked",
    "add:back add:aborted_revert none:undone": "asked",
    "add:kept none:undone": "asked",
    "add:kept add:aborted_revert": "right",
    "remove:back none:stalled_undone": "asked",
    "two:late_undone": "asked",
    "mixed:late_undone": "asked",
    "add:back two:late_undone": "asked",
    "two:late_unfinished add:undone_by_time": "asked",
    "mixed:late_unfinished two:advised": "asked",
    "mixed:late_unfinished two:aborted": "asked",
    "two:late add:undone_by_time": "right",
    "add:unfinished add:undone_by_time": "right",
    "mixed:undone_by_name add:undone": "right",
    "mixed:half_undone_by_name two:undone_by_name": "right",
    "mixed:kept_by_name two:undone_by_name": "right",
    "mixed:retried_undone": "right",
    "mixed:resumed_undone": "right",
}
KNOWN_FAULTS = [
    "add:half_undone_by_name add:undone",
    "mixed:kept_by_name add:undone",
    "mixed:late_unfinished two:aborted none:undone",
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


def test_fixed_faults_stay_fixed() -> None:
    *lines, _ = play(*OUTCOMES)
    assert lines == [f"{history}: {outcome}." for history, outcome in OUTCOMES.items()]


def test_known_faults_are_still_faults() -> None:
    *_, totals = play(*KNOWN_FAULTS)
    assert totals.endswith(f": {len(KNOWN_FAULTS)} known")


# A test with this mark is written for the server, and so no sample thins it out.
@pytest.mark.skipif(False, reason="It runs on each database.")
def test_sample_has_no_fault() -> None:
    play(f"--shard=1/{SHARDS[VENDOR]}")
