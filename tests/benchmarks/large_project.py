"""How long a project with many related models takes, beside plain Django.

    SYZYGY_TEST_DB=postgresql python -m tests.benchmarks.large_project

As in a real application, the models form one connected graph. The figures are seconds
of CPU, except for the time that a reader of the first altered table has to wait. The
exit code is 1 if a figure exceeds its limit.

The deployment misses its limit, at about 1.3. A quarter of its time is the previews
that find long locks before the first step. They plan each step once more. To reuse
their result would be to run SQL that was written for an earlier state of the database.
"""

import argparse
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from uuid import uuid4

from tests import settings
from tests.support import ROOT
from tests.support.postgresql import connect, temporary_database
from tests.support.servers import database_server

HISTORY_LENGTH = 200
FIELDS_PER_MODEL = 12
LONGEST_WAIT = 0.3  # Seconds.

SETTINGS = """
DATABASES = {{"default": {database!r}}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [*{apps}, "django.contrib.auth", "django.contrib.contenttypes", "shop"]
MIGRATION_STAGES_BASELINE = {baseline}
"""
MODEL = """
class Thing{number}(models.Model):
    hub = models.ForeignKey("Hub", models.CASCADE)
    other = models.ForeignKey("Thing{other}", models.CASCADE, related_name="+")
"""
FIELD = "    f{number} = models.IntegerField(null=True)"
MIGRATION = """
from django.db import migrations, models
from django.db.migrations import AddField, AddIndex, CreateModel, RemoveField, RunPython
from django.db.migrations.operations.base import Operation

class ReadHub(Operation):
    def state_forwards(self, app_label, state):
        pass

    def database_forwards(self, app_label, schema_editor, from_state, to_state):
        to_state.apps.get_model("shop", "Hub")

def count_rows(apps, schema_editor):
    apps.get_model("shop", "Hub").objects.count()

class Migration(migrations.Migration):
    dependencies = [("shop", "{previous}")]
    operations = [{operations}]
"""


@dataclass
class Project:
    """An app, and a database of its own."""

    folder: Path
    database: str
    last_migration: int = 1

    def write_first_release(self, apps: list[str], model_count: int) -> None:
        database = settings.DATABASES["default"] | {"NAME": self.database}
        baseline = {"shop": f"{HISTORY_LENGTH + 1:04}_step"}
        text = SETTINGS.format(database=database, apps=apps, baseline=baseline)
        (self.folder / "shop" / "migrations").mkdir(parents=True)
        (self.folder / "shop" / "migrations" / "__init__.py").touch()
        (self.folder / "settings.py").write_text(text)

        lines = ["from django.db import models", "class Hub(models.Model): pass"]
        for number in range(model_count):
            lines.append(MODEL.format(number=number, other=number // 2))
            lines += [FIELD.format(number=each) for each in range(FIELDS_PER_MODEL)]
        (self.folder / "shop" / "models.py").write_text("\n".join(lines))
        self.measure("makemigrations --name step --skip-checks")

    def write_history(self, model_count: int) -> None:
        for number in range(HISTORY_LENGTH):
            if number % 10 == 0:
                self.add_migration("RunPython(count_rows)")
            else:
                self.add_migration(
                    f'AddField("thing{number % model_count}", "h{number}", '
                    "models.IntegerField(null=True))"
                )

    def write_custom_operations(self) -> None:
        """Write a history in which Django's operations and custom ones alternate.

        They change a model without relations, for which Django renders no other model.
        """
        self.add_migration(
            'CreateModel("Note", [("id", models.BigAutoField(primary_key=True))])'
        )
        for number in range(HISTORY_LENGTH):
            self.add_migration(
                f'AddField("note", "h{number}", models.IntegerField(null=True))',
                "ReadHub()",
            )

    def write_second_release(self) -> None:
        additions = [
            f'AddField("thing{number}", "new", models.IntegerField(default=1))'
            for number in range(20)
        ]
        self.add_migration(*additions)
        self.add_migration(
            'AddIndex("hub", models.Index(models.F("id") + 1, name="next_id"))'
        )
        self.add_migration('RemoveField("thing1", "f0")', 'RemoveField("thing2", "f0")')

    def add_migration(self, *operations: str) -> None:
        text = MIGRATION.format(
            previous=f"{self.last_migration:04}_step",
            operations=", ".join(operations),
        )
        self.last_migration += 1
        name = f"{self.last_migration:04}_step.py"
        (self.folder / "shop" / "migrations" / name).write_text(text)

    def measure(self, command: str) -> float:
        """Run a management command, and return its seconds of CPU."""
        environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(ROOT),
            "PYTHONPYCACHEPREFIX": str(self.folder.parent / "cache"),
            "PYTHONDONTWRITEBYTECODE": "",
        }
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        result = subprocess.run(
            [sys.executable, "-m", "django", *command.split()],
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        # The models lag behind the migrations, which two of the commands report.
        if result.returncode and "missing-migration" not in result.stdout:
            sys.exit(f"{command} has failed:\n{result.stdout}{result.stderr}")
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


@contextmanager
def reading(database: str) -> Iterator[list[float]]:
    """Read a table during the block. Provide the seconds that each query takes."""
    waits: list[float] = []
    has_ended = Event()

    def read() -> None:
        with connect(database) as cursor:
            while not has_ended.wait(0.02):
                start = time.monotonic()
                cursor.execute("SELECT id FROM shop_thing0")
                waits.append(time.monotonic() - start)

    with ThreadPoolExecutor() as pool:
        reader = pool.submit(read)
        try:
            yield waits
        finally:
            has_ended.set()
        reader.result()


def measure_project(
    folder: Path, model_count: int, *, with_syzygy: bool
) -> dict[str, float]:
    figures = {}
    database = f"benchmark_{uuid4().hex}"
    with temporary_database(database):
        project = Project(folder, database)
        project.write_first_release(["syzygy"] if with_syzygy else [], model_count)
        project.write_history(model_count)
        figures["new"] = project.measure("migrate")
        figures["nothing"] = min(project.measure("migrate") for _ in range(3))
        with connect(database) as cursor:
            cursor.execute("INSERT INTO shop_hub SELECT generate_series(1, 50000)")
            cursor.execute("ANALYZE")
        project.write_second_release()
        commands = ["migrate"]
        if with_syzygy:
            figures["check_migrations"] = project.measure("check_migrations")
            figures["rehearse"] = project.measure("rehearse")
            commands = ["migrate --pre-deploy", "migrate"]
        with reading(database) as waits:
            figures["deployment"] = sum(project.measure(each) for each in commands)
        figures["wait"] = max(waits)
    return figures


def measure_custom_operations(
    folder: Path, model_count: int, *, with_syzygy: bool
) -> float:
    """Return the seconds for a new database, with a custom operation in each file."""
    database = f"benchmark_{uuid4().hex}"
    with temporary_database(database):
        project = Project(folder, database)
        project.write_first_release(["syzygy"] if with_syzygy else [], model_count)
        project.write_custom_operations()
        return project.measure("migrate")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", type=int, default=120)
    count = parser.parse_args().models
    if settings.VENDOR != "postgresql":
        parser.error("Set SYZYGY_TEST_DB to postgresql.")
    with database_server(), TemporaryDirectory() as name:
        plain = measure_project(Path(name, "plain"), count, with_syzygy=False)
        own = measure_project(Path(name, "own"), count, with_syzygy=True)
        plain["custom"] = measure_custom_operations(
            Path(name, "plain-custom"), count, with_syzygy=False
        )
        own["custom"] = measure_custom_operations(
            Path(name, "own-custom"), count, with_syzygy=True
        )

    # The title, the seconds with Syzygy and without it, and the limit of their ratio.
    comparisons = [
        ("A new database", own["new"], plain["new"], 0.25),
        ("The same with custom operations", own["custom"], plain["custom"], 1.0),
        ("A deployment, both stages", own["deployment"], plain["deployment"], 1.0),
        ("Nothing to do", own["nothing"], plain["nothing"], 1.15),
        ("check_migrations / new database", own["check_migrations"], plain["new"], 1.0),
        ("rehearse / new database", own["rehearse"], plain["new"], 1.0),
    ]
    is_too_slow = own["wait"] > LONGEST_WAIT
    for title, seconds, plain_seconds, limit in comparisons:
        ratio = seconds / plain_seconds
        sys.stdout.write(
            f"{title:32} {seconds:5.1f} s / {plain_seconds:5.1f} s = {ratio:.2f} "
            f"(limit {limit})\n"
        )
        if ratio > limit:
            is_too_slow = True
    sys.stdout.write(
        f"A reader's longest wait: {own['wait']:.2f} s (limit {LONGEST_WAIT} s), "
        f"and {plain['wait']:.2f} s without Syzygy\n"
    )
    return 1 if is_too_slow else 0


if __name__ == "__main__":
    sys.exit(main())
