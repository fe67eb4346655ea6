"""The demo in ``docs/demo``."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow

DEMO = ROOT / "docs" / "demo"


def start_demo(folder: Path) -> subprocess.Popen[str]:
    """Start the demo in a process group of its own, with its files in the folder."""
    return subprocess.Popen(
        [sys.executable, str(DEMO / "run.py")],
        env=os.environ | {"TMPDIR": str(folder), "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def check_nothing_left(folder: Path, group: int) -> None:
    assert list(folder.iterdir()) == []
    with pytest.raises(ProcessLookupError):
        os.killpg(group, 0)


def test_requests_fail_only_with_plain_django(tmp_path: Path) -> None:
    with start_demo(tmp_path) as demo:
        output, _ = demo.communicate(timeout=120)
    assert demo.returncode == 0, output
    first, second = re.findall(r"^(\d+) requests failed", output, re.MULTILINE)
    assert first == "0" != second
    check_nothing_left(tmp_path, demo.pid)


def test_interrupted_demo_leaves_nothing_behind(tmp_path: Path) -> None:
    with start_demo(tmp_path) as demo:
        assert any("Release 1 starts" in line for line in demo.stdout or ())
        os.killpg(demo.pid, signal.SIGINT)
        assert demo.wait(20) == 1
    check_nothing_left(tmp_path, demo.pid)


def test_migrations_are_those_of_makemigrations(tmp_path: Path) -> None:
    environment = {
        "DEMO_APPS": "syzygy shop",
        "DEMO_DATABASE": str(tmp_path / "shop.db"),
        "DJANGO_SETTINGS_MODULE": "settings",
        "PYTHONPATH": f"{DEMO}{os.pathsep}{ROOT}",
    }
    command = [sys.executable, "-m", "django", "makemigrations", "--check"]
    subprocess.run(
        command, cwd=DEMO / "release_2", env=os.environ | environment, check=True
    )
