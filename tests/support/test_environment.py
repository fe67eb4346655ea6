"""The tests don't depend on how the user has configured Django or Git."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.plugin import require_program


@pytest.mark.slow
def test_users_configuration_is_ignored_and_left_alone(tmp_path: Path) -> None:
    """Run a test that commits and installs a hook. These settings would break it."""
    require_program("git")
    home = tmp_path / "home"
    (home / ".config" / "git").mkdir(parents=True)
    (home / ".config" / "git" / "ignore").write_text("*.py\n")
    (home / ".gitconfig").write_text(
        "[commit]\ngpgSign = true\n[core]\nhooksPath = ~/hooks\n"
    )
    files = set(home.rglob("*"))
    environment = {
        "DJANGO_SETTINGS_MODULE": "another_project.settings",
        "GIT_DIR": str(home / "another_project.git"),
        "HOME": str(home),
        "PATH": os.environ["PATH"],
        "PYTHONPATH": os.pathsep.join(sys.path),
        "TMPDIR": str(tmp_path),
    }
    module = "tests/management/test_insert_git_hooks.py"

    result = subprocess.run(
        [sys.executable, "-m", "pytest", module, "-k", "does_not_check_a_merge"],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 passed" in result.stdout
    assert set(home.rglob("*")) == files
