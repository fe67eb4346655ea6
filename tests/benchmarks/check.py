"""Measure what Syzygy adds to ``manage.py check``, which runs before most commands.

    tox run -e benchmark-check

The project is a copy of pretalx that has adopted Syzygy, so it has a baseline and its
later data migrations declare their stages. The figures are CPU seconds for the whole
process. The exit status is 1 if their ratio is over the limit, or if the command
imports too many of Syzygy's modules.
"""

import os
import re
import resource
import shutil
import subprocess
import sys
from importlib import resources
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support import ROOT
from tests.support.real_projects import PRETALX_SETTINGS

TIME_LIMIT = 1.2
# The command needs 93 modules, and would need about 250 if it imported every check.
MODULE_LIMIT = 96
RUNS = 10
# The last migration of each app that Syzygy would reject.
BASELINE = {
    "common": "0009_activitylog_migrate_to_jsonfield",
    "event": "0044_event_locales_json",
    "mail": "0013_mailtemplate_role",
    "person": "0043_alter_usereventpreferences_unique_together_and_more",
    "schedule": "0010_auto_20171001_0439",
    "submission": "0096_speakerprofile_finalize",
}
ADOPTED_SETTINGS = f"""
INSTALLED_APPS = ["syzygy", *INSTALLED_APPS]
MIGRATION_STAGES_BASELINE = {BASELINE}
# pretalx has its own migrate and makemigrations.
SILENCED_SYSTEM_CHECKS = ["syzygy.W001"]
"""
DECLARATION = "\nfrom syzygy import Stage\nMigration.stage = Stage.PRE_DEPLOY\n"
CHECK = """
import sys
from django.core.management import execute_from_command_line

execute_from_command_line(["manage.py", "check"])
print(sum(name.partition(".")[0] == "syzygy" for name in sys.modules))
"""


def write_project(folder: Path) -> int:
    """Write the project, and return how many of its migrations declare a stage."""
    # The check would skip the installed package as a third party's.
    shutil.copytree(str(resources.files("pretalx")), folder / "pretalx")
    (folder / "plain.py").write_text(PRETALX_SETTINGS)
    (folder / "adopted.py").write_text(PRETALX_SETTINGS + ADOPTED_SETTINGS)
    declared = 0
    for app_label, last_name in BASELINE.items():
        for path in folder.glob(f"pretalx/{app_label}/migrations/0*.py"):
            source = path.read_text()
            if path.stem > last_name and re.search(r"Run(Python|SQL)\(", source):
                path.write_text(source + DECLARATION)
                declared += 1
    return declared


def run_check(folder: Path, settings: str) -> tuple[float, int]:
    """Return the command's seconds of CPU time, and its number of Syzygy's modules."""
    environment = {
        "DJANGO_SETTINGS_MODULE": settings,
        "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}",
        "PYTHONPYCACHEPREFIX": str(folder / "cache"),
        "PYTHONDONTWRITEBYTECODE": "",
    }
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        [sys.executable, "-c", CHECK],
        cwd=folder,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode or "(syzygy." in done.stderr:
        sys.exit(done.stderr)
    seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return seconds, int(done.stdout.split()[-1])


def main() -> int:
    with TemporaryDirectory() as name:
        folder = Path(name)
        declared = write_project(folder)
        if not declared:
            sys.exit("No migration after the baseline is a data migration.")
        _, modules = run_check(folder, "adopted")  # This also compiles the modules.
        # The runs alternate, so that other work on the machine affects both alike.
        plain_times, own_times = [], []
        for _ in range(RUNS):
            plain_times.append(run_check(folder, "plain")[0])
            own_times.append(run_check(folder, "adopted")[0])
    plain, own = min(plain_times), min(own_times)
    sys.stdout.write(
        f"check with {declared} declared stages: {own:.2f} s / {plain:.2f} s = "
        f"{own / plain:.2f} (limit {TIME_LIMIT}), "
        f"{modules} modules (limit {MODULE_LIMIT})\n"
    )
    return 1 if own / plain > TIME_LIMIT or modules > MODULE_LIMIT else 0


if __name__ == "__main__":
    sys.exit(main())
