"""Play a fixed sample of workdays. README.rst explains how to read a failure."""

import subprocess
import sys

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow


def test_day_is_the_same_with_and_without_syzygy() -> None:
    """Each seed generates a day of a developer's commands, which is played twice."""
    command = [sys.executable, "-m", "tests.generative.workday", "--seeds", "0,3"]

    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert process.returncode == 0, process.stdout + process.stderr
    # A day that plain Django can't finish proves little.
    assert process.stdout.endswith(": 2 ok\n"), process.stdout
