"""Compare Syzygy's speed with plain Django's on a project with many related models.

    tox run -e benchmark-large-project

As in a real application, the models form one connected graph. The figures are CPU
seconds, except for how long a client waits to read the first altered table. The exit
status is 1 if a figure exceeds its limit.

Two of the limits allow for variation between runs. Migrating a new database took 0.24
to 0.27 times as long as with Django. With nothing to apply, it took 1.04 to 1.28 times
as long (1.13 times as many instructions), mostly because of importing Syzygy's modules.

A quarter of the deployment's time goes to the previews that look for long locks before
the first step, since they plan every step an extra time. Their results can't be reused,
as that would run SQL that was written for an earlier state of the database.
"""

import argparse
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from unittest import mock
from uuid import uuid4

from tests import settings
from tests.support import ROOT
from tests.support.postgresql import connect, temporary_database
from tests.support.servers import database_server

HISTORY_LENGTH = 200
FIELDS_PER_MODEL = 12
LONGEST_WAIT = 0.3  # Seconds.

SETTINGS = """
import os

DATABASES = {{"default": {database!r}}}
if copy := os.environ.get("BENCHMARK_DATABASE"):
    DATABASES["default"]["NAME"] = copy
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
class LargeProject:
    """An app, and a database of its own."""

    folder: Path
    database: str
    last_migration: int = 1
    # Of a reader during deploy(), in seconds.
    longest_wait: float = 0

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

    def insert_rows(self) -> None:
        with connect(self.database) as cursor:
            cursor.execute("INSERT INTO shop_hub SELECT generate_series(1, 50000)")
            cursor.execute("ANALYZE")

    def migrate(self) -> float:
        return self.measure("migrate")

    @contextmanager
    def using_copy(self) -> Iterator[str]:
        """Let the block's commands use a copy of the database. Provide its name."""
        name = f"{self.database}_copy"
        with (
            temporary_database(name, template=self.database),
            mock.patch.dict(os.environ, BENCHMARK_DATABASE=name),
        ):
            yield name

    def migrate_copy(self) -> float:
        """Migrate a copy of the database, and return the seconds of CPU."""
        with self.using_copy():
            return self.migrate()

    def deploy(self, *commands: str) -> float:
        """Run commands on a copy of the database, and return their seconds of CPU."""
        with self.using_copy() as database, reading(database) as waits:
            seconds = sum(self.measure(command) for command in commands)
        self.longest_wait = max(self.longest_wait, *waits)
        return seconds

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


@contextmanager
def creating_project(
    folder: Path, apps: list[str], model_count: int
) -> Iterator[LargeProject]:
    """Provide a project that has its first migration, and an empty database."""
    database = f"benchmark_{uuid4().hex}"
    with temporary_database(database):
        project = LargeProject(folder / database, database)
        project.write_first_release(apps, model_count)
        yield project


def measure_in_turns(
    measure_own: Callable[[], float], measure_plain: Callable[[], float], runs: int
) -> tuple[float, float]:
    """Return the least seconds of each side.

    The runs alternate, because the speed of a machine varies from minute to minute.
    """
    own_seconds, plain_seconds = [], []
    for _ in range(runs):
        own_seconds.append(measure_own())
        plain_seconds.append(measure_plain())
    return min(own_seconds), min(plain_seconds)


def report(title: str, seconds: float, plain_seconds: float, *, limit: float) -> bool:
    """Print the ratio of two durations, and return whether it is within its limit."""
    ratio = seconds / plain_seconds
    sys.stdout.write(
        f"{title:32} {seconds:5.1f} s / {plain_seconds:5.1f} s = {ratio:.2f} "
        f"(limit {limit})\n"
    )
    sys.stdout.flush()
    return ratio <= limit


def compare_history(
    own: LargeProject, plain: LargeProject, model_count: int
) -> Iterator[bool]:
    """Create a database and deploy to it. Yield whether each limit is kept."""
    for project in (own, plain):
        project.write_history(model_count)
    own_new, plain_new = measure_in_turns(own.migrate, plain.migrate, runs=1)
    yield report("A new database", own_new, plain_new, limit=0.33)
    seconds = measure_in_turns(own.migrate, plain.migrate, runs=15)
    yield report("Nothing to do", *seconds, limit=1.4)

    for project in (own, plain):
        project.insert_rows()
        project.write_second_release()
    for command in ("check_migrations", "rehearse"):
        title = f"{command} / new database"
        yield report(title, own.measure(command), plain_new, limit=1.0)
    seconds = measure_in_turns(
        lambda: own.deploy("migrate --pre-deploy", "migrate"),
        lambda: plain.deploy("migrate"),
        runs=3,
    )
    # A third above the ratio that was measured.
    yield report("A deployment, both stages", *seconds, limit=1.5)
    sys.stdout.write(
        f"A reader's longest wait: {own.longest_wait:.2f} s (limit {LONGEST_WAIT} s), "
        f"and {plain.longest_wait:.2f} s without Syzygy\n"
    )
    yield own.longest_wait <= LONGEST_WAIT


def compare_custom_operations(own: LargeProject, plain: LargeProject) -> bool:
    """Create a database, with a custom operation in each migration."""
    for project in (own, plain):
        project.write_custom_operations()
    seconds = measure_in_turns(own.migrate_copy, plain.migrate_copy, runs=3)
    return report("Custom operations", *seconds, limit=1.0)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", type=int, default=120)
    count = parser.parse_args().models
    if settings.VENDOR != "postgresql":
        parser.error("Set SYZYGY_TEST_DB to postgresql.")
    with database_server(), TemporaryDirectory() as name:
        with (
            creating_project(Path(name), ["syzygy"], count) as own,
            creating_project(Path(name), [], count) as plain,
        ):
            limits_kept = list(compare_history(own, plain, count))
        with (
            creating_project(Path(name), ["syzygy"], count) as own,
            creating_project(Path(name), [], count) as plain,
        ):
            limits_kept.append(compare_custom_operations(own, plain))
    return 0 if all(limits_kept) else 1


if __name__ == "__main__":
    sys.exit(main())
