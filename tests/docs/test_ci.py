"""Run the example CI jobs on a pull request that upgrades a package."""

import os
import re
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.example_shop import Shop
from tests.support.processes import ForkServer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite."),
]

MIGRATION = """\
from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = {}
    operations = [migrations.{}]
"""
CREATE_POST = 'CreateModel("Post", [("id", models.AutoField(primary_key=True))])'
SETTINGS = """\
import sys

sys.path.append(str(Path("../site-packages").resolve()))
INSTALLED_APPS.append("blog")
"""
# This stands in for "pip install -r FILE", and installs the pinned version of "blog".
PIP = """\
pip() {
    rm -rf ../site-packages
    cp -r "../$(cat "$3")" ../site-packages
}
"""


def read_steps(name: str) -> str:
    """Return the commands of an example job as a shell script."""
    text = (ROOT / "docs" / "examples" / "ci" / name).read_text()
    if name == "gitlab.yml":
        _, script = text.split("script:")
        return "\n".join(re.findall(r"^    - (.*)", script, re.MULTILINE))
    steps = []
    for first, block in re.findall(r"- run: (.*)\n((?: {10}.*\n)*)", text):
        steps.append(
            " ".join(block.split()) if first == ">" else dedent(block) or first
        )
    return "\n".join(steps)


def run_script(shop: Shop, script: str) -> subprocess.CompletedProcess[str]:
    # Measuring coverage would slow down each of the script's many short processes.
    environment = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith(("COVERAGE_", "DJANGO"))
    }
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    environment["GITHUB_STEP_SUMMARY"] = os.devnull
    return subprocess.run(
        ["sh", "-ec", PIP + script],
        cwd=shop.folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def propose_upgrade(shop: Shop, operation: str) -> None:
    """Pin "blog" on the main branch, and check out a commit that upgrades it."""
    for version in ("blog==1", "blog==2"):
        shop.write(f"../{version}/blog/__init__.py", "")
        initial = MIGRATION.format([], CREATE_POST)
        shop.write(f"../{version}/blog/migrations/0001_initial.py", initial)
    upgrade = MIGRATION.format([("blog", "0001_initial")], operation)
    shop.write("../blog==2/blog/migrations/0002_upgrade.py", upgrade)
    shop.write("config/settings.py", SETTINGS)
    script = """
        commit() { git add .; git -c user.name=x -c user.email=x commit -m "$1"; }
        rm db.sqlite3
        echo blog==1 > requirements.txt
        commit "Install blog"
        git update-ref refs/remotes/origin/main HEAD
        git checkout --detach
        echo blog==2 > requirements.txt
        commit "Upgrade blog"
    """
    result = run_script(shop, script)
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize("name", ["github.yml", "gitlab.yml"])
def test_job_fails_if_the_upgrade_would_be_refused(
    deployed_shop: Path, tmp_path: Path, processes: ForkServer, name: str
) -> None:
    shop = Shop(deployed_shop, tmp_path, processes)
    propose_upgrade(shop, 'RunSQL("UPDATE blog_post SET id = id + 1", "")')

    result = run_script(shop, read_steps(name))

    assert result.returncode == 1
    assert "error[undeclared-stage]" in result.stdout
    assert "blog.0002_upgrade was rejected" in result.stdout


@pytest.mark.parametrize("name", ["github.yml", "gitlab.yml"])
def test_job_passes_a_harmless_upgrade(
    deployed_shop: Path, tmp_path: Path, processes: ForkServer, name: str
) -> None:
    shop = Shop(deployed_shop, tmp_path, processes)
    propose_upgrade(shop, 'AddField("post", "summary", models.TextField(null=True))')

    result = run_script(shop, read_steps(name))

    assert result.returncode == 0, result.stdout
    assert "blog.0002_upgrade" in result.stdout


def test_readmes_steps_fail_if_the_upgrade_would_be_refused(
    deployed_shop: Path, tmp_path: Path, processes: ForkServer
) -> None:
    shop = Shop(deployed_shop, tmp_path, processes)
    propose_upgrade(shop, 'RunSQL("UPDATE blog_post SET id = id + 1", "")')
    readme = (ROOT / "README.rst").read_text()
    [step] = re.findall(r"3\. In `CI.*?\n\n", readme, re.DOTALL)
    on_main, *on_branch = re.findall(r"``(manage\.py .+?)``", step)
    install = "pip install -r requirements.txt"
    script = ["git checkout origin/main", install, f"python {on_main}"]
    script += ["git checkout -", install, *(f"python {item}" for item in on_branch)]

    result = run_script(shop, "\n".join(script))

    assert result.returncode == 1
    assert "blog.0002_upgrade was rejected" in result.stdout
