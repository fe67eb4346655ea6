"""Compare how long the commands take with Syzygy and with plain Django.

    python -m tests.benchmarks.commands

The project has 2,000 migrations, all of them applied. This measures CPU time, so a busy
machine has little effect. The exit status is 1 if ``check`` is over its limit.
"""

import os
import resource
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support import ROOT

# The most that "check" may take, as a multiple of Django's time.
CHECK_RATIO = 5
APPS, MIGRATIONS, RUNS = 20, 100, 5
COMMANDS = [
    ("migrate", "staged"),
    ("migrate --plan", "staged"),
    ("check", "staged"),
    ("check", "adopted"),
]
SETTINGS = """
INSTALLED_APPS = [{own}{apps}]
DATABASES = {{
    "default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}},
}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
"""
MIGRATION = """
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = {dependencies}
    operations = [{operation}]
"""
CREATE = """
        migrations.CreateModel("Shelf", [
            ("id", models.BigAutoField(primary_key=True)),
        ]),
        migrations.CreateModel("Item", [
            ("id", models.BigAutoField(primary_key=True)),
            ("shelf", models.ForeignKey("{app}.Shelf", models.CASCADE)),
        ]),
"""
# A field comes, changes, and goes again.
CHANGES = [
    'migrations.AddField("item", "f{0}", models.CharField(max_length=9, null=True))',
    'migrations.AlterField("item", "f{0}", models.CharField(max_length=20, null=True))',
    'migrations.AddIndex("item", models.Index("f{0}", name="{1}_{0}"))',
    'migrations.RemoveIndex("item", "{1}_{0}")',
    'migrations.RemoveField("item", "f{0}")',
]


def write_project(folder: Path) -> None:
    names = [f"app{number}" for number in range(APPS)]
    for name in names:
        package = folder / name / "migrations"
        package.mkdir(parents=True)
        (package / "__init__.py").touch()
        (folder / name / "models.py").touch()
        for number in range(MIGRATIONS):
            group, position = divmod(number - 1, len(CHANGES))
            change = (
                CHANGES[position].format(group, name)
                if number
                else CREATE.format(app=name)
            )
            before = [(name, f"{number - 1:04}")] if number else []
            text = MIGRATION.format(dependencies=before, operation=change)
            (package / f"{number:04}.py").write_text(text)
    apps = ", ".join(f'"{name}"' for name in names)
    (folder / "plain.py").write_text(SETTINGS.format(own="", apps=apps))
    staged = SETTINGS.format(own='"syzygy", ', apps=apps)
    (folder / "staged.py").write_text(staged)
    # As "check" proposes it to a project that adopts Syzygy. Since then, some apps have
    # changed.
    history = dict.fromkeys(names[APPS // 4 :], f"{MIGRATIONS - 1:04}")
    (folder / "adopted.py").write_text(
        f"{staged}MIGRATION_STAGES_BASELINE = {history}\n"
    )


def measure_command(folder: Path, settings: str, command: str) -> float:
    """Return the seconds of CPU that a command takes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    environment = {
        "DJANGO_SETTINGS_MODULE": settings,
        "PYTHONPATH": f"{folder}:{ROOT}",
        "PYTHONPYCACHEPREFIX": str(folder / "cache"),
        "PYTHONDONTWRITEBYTECODE": "",
    }
    subprocess.run(
        [sys.executable, "-m", "django", *command.split()],
        cwd=folder,
        env={**os.environ, **environment},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> int:
    ratios = {}
    with TemporaryDirectory() as name:
        folder = Path(name)
        write_project(folder)
        measure_command(folder, "plain", "migrate --fake")
        measure_command(folder, "staged", "check")  # Compile the modules.
        for command, settings in COMMANDS:
            # The runs alternate, so that other work on the machine affects both alike.
            plain_times, own_times = [], []
            for _ in range(RUNS):
                plain_times.append(measure_command(folder, "plain", command))
                own_times.append(measure_command(folder, settings, command))
            plain, own = min(plain_times), min(own_times)
            ratios[command, settings] = own / plain
            ratio = f"{own / plain:.2f} times as long"
            note = " with MIGRATION_STAGES_BASELINE" * (settings == "adopted")
            sys.stdout.write(
                f"{command:16} {ratio} ({plain:.1f} s, {own:.1f} s){note}\n"
            )
    return 1 if ratios["check", "staged"] > CHECK_RATIO else 0


if __name__ == "__main__":
    sys.exit(main())
