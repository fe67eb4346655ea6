"""A fixed sample of days. README.rst explains how to read a failure."""

import subprocess
import sys

from tests.support import ROOT


def test_day_is_the_same_with_and_without_syzygy() -> None:
    command = [sys.executable, "-m", "tests.workday", "--seeds", "0,3"]
    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    # A day that plain Django can't finish proves little.
    assert process.stdout.endswith(": 2 ok\n"), process.stdout
