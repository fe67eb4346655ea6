"""Run the demo in ``docs/demo``."""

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
    """Start the demo in its own process group, with ``folder`` for temporary files."""
    return subprocess.Popen(
        [sys.executable, str(DEMO / "run.py")],
        env=os.environ | {"TMPDIR": str(folder), "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def assert_no_files_or_processes_remain(folder: Path, group: int) -> None:
    assert list(folder.iterdir()) == []
    with pytest.raises(ProcessLookupError):
        os.killpg(group, 0)


def test_requests_fail_only_with_plain_django(tmp_path: Path) -> None:
    """The demo deploys the same release with Syzygy and then with plain Django."""
    with start_demo(tmp_path) as demo:
        output, _ = demo.communicate(timeout=120)

    assert demo.returncode == 0, output
    failures = re.findall(r"^(\d+) requests failed", output, re.MULTILINE)
    with_syzygy, with_django = failures
    assert with_syzygy == "0"
    assert with_django != "0"
    assert_no_files_or_processes_remain(tmp_path, demo.pid)


def test_interrupted_demo_leaves_nothing_behind(tmp_path: Path) -> None:
    with start_demo(tmp_path) as demo:
        assert any("Release 1 starts" in line for line in demo.stdout or ())
        os.killpg(demo.pid, signal.SIGINT)
        assert demo.wait(20) == 1

    assert_no_files_or_processes_remain(tmp_path, demo.pid)


def test_demo_has_no_missing_migrations(tmp_path: Path) -> None:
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
