"""Compare Syzygy's speed with plain Django's on a project with many related models.

    tox run -e benchmark-large-project
    tox run -e benchmark-large-project -- --no-reduced-states

As in a real application, the models form one connected graph. Each line shows CPU time
and peak memory, with Syzygy's figure first. The benchmark also reports how long a
client waits to read the first altered table. The exit status is 1 if a figure exceeds
its limit.

--no-reduced-states shows what Syzygy costs when it has to render every model, as it
does with django-pgtrigger or an untested version of Django. In that case, only the new
database and the client's wait have limits.

The limits allow for variation between runs. With nothing to apply, most of Syzygy's
extra time goes to importing its modules.

A quarter of the deployment's time goes to the previews that look for long locks before
the first step, since they plan every step an extra time. Their results can't be reused,
as that would run SQL that was written for an earlier state of the database.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import NamedTuple
from unittest import mock
from uuid import uuid4

from tests import settings
from tests.support import ROOT
from tests.support.postgresql import connect, temporary_database
from tests.support.servers import database_server

HISTORY_LENGTH = 200
FIELDS_PER_MODEL = 12
LONGEST_WAIT = 0.3  # Seconds.
# The limits on CPU time, as multiples of Django's.
TIME_LIMITS = {
    "A new database": 0.33,
    "Nothing to do": 1.4,
    "check_migrations / new database": 1.0,
    "rehearse / new database": 1.0,
    "A deployment, both stages": 1.5,  # A third above the ratio that was measured.
    "Custom operations": 1.0,
}
TIME_LIMITS_WITHOUT_REDUCED_STATES = {"A new database": 1.4}
# The limits on peak memory, which apply with or without reduced states.
MEMORY_LIMITS = {"A new database": 1.25}

SETTINGS = """
import os

DATABASES = {{"default": {database!r}}}
if copy := os.environ.get("BENCHMARK_DATABASE"):
    DATABASES["default"]["NAME"] = copy
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [*{apps}, "django.contrib.auth", "django.contrib.contenttypes", "shop"]
MIGRATION_STAGES_BASELINE = {baseline}
MIGRATION_REDUCED_STATES = {reduced_states}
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


class Usage(NamedTuple):
    """The CPU time and peak memory of one or more commands."""

    seconds: float
    megabytes: float


@dataclass
class LargeProject:
    """An app, and a database of its own."""

    folder: Path
    database: str
    reduced_states: bool
    last_migration: int = 1
    # Of a reader during deploy(), in seconds.
    longest_wait: float = 0

    def write_first_release(self, apps: list[str], model_count: int) -> None:
        database = settings.DATABASES["default"] | {"NAME": self.database}
        baseline = {"shop": f"{HISTORY_LENGTH + 1:04}_step"}
        text = SETTINGS.format(
            database=database,
            apps=apps,
            baseline=baseline,
            reduced_states=self.reduced_states,
        )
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

    def migrate(self) -> Usage:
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

    def migrate_copy(self) -> Usage:
        """Migrate a copy of the database."""
        with self.using_copy():
            return self.migrate()

    def deploy(self, *commands: str) -> Usage:
        """Run commands on a copy of the database, and return their combined usage."""
        with self.using_copy() as database, reading(database) as waits:
            usages = [self.measure(command) for command in commands]
        self.longest_wait = max(self.longest_wait, *waits)
        return Usage(
            seconds=sum(usage.seconds for usage in usages),
            megabytes=max(usage.megabytes for usage in usages),
        )

    def measure(self, command: str) -> Usage:
        """Run a management command, and return what it used."""
        environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(ROOT),
            "PYTHONPYCACHEPREFIX": str(self.folder.parent / "cache"),
            "PYTHONDONTWRITEBYTECODE": "",
        }
        with subprocess.Popen(
            [sys.executable, "-m", "django", *command.split()],
            cwd=self.folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            assert process.stdout
            output = process.stdout.read()
            # Avoid getrusage(), whose peak memory is that of the largest child so far.
            _, status, usage = os.wait4(process.pid, 0)
        # The models lag behind the migrations, which two of the commands report.
        if status and "missing-migration" not in output:
            sys.exit(f"{command} has failed:\n{output}")
        return Usage(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024)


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
    folder: Path, apps: list[str], model_count: int, *, reduced_states: bool
) -> Iterator[LargeProject]:
    """Provide a project that has its first migration, and an empty database."""
    database = f"benchmark_{uuid4().hex}"
    with temporary_database(database):
        project = LargeProject(folder / database, database, reduced_states)
        project.write_first_release(apps, model_count)
        yield project


def measure_in_turns(
    measure_own: Callable[[], Usage], measure_plain: Callable[[], Usage], runs: int
) -> tuple[Usage, Usage]:
    """Return the fastest run of each side.

    The runs alternate, because the speed of a machine varies from minute to minute.
    """
    own_runs, plain_runs = [], []
    for _ in range(runs):
        own_runs.append(measure_own())
        plain_runs.append(measure_plain())
    return min(own_runs), min(plain_runs)


def format_ratio(own: float, plain: float, unit: str, limit: float | None) -> str:
    text = f"{own:6.1f} {unit} / {plain:5.1f} {unit} = {own / plain:.2f}"
    return text if limit is None else f"{text} (limit {limit})"


def report(title: str, own: Usage, plain: Usage, time_limits: dict[str, float]) -> bool:
    """Print the ratios of time and memory, and return whether they're within limits."""
    time_limit, memory_limit = time_limits.get(title), MEMORY_LIMITS.get(title)
    seconds = format_ratio(own.seconds, plain.seconds, "s", time_limit)
    megabytes = format_ratio(own.megabytes, plain.megabytes, "MB", memory_limit)
    sys.stdout.write(f"{title:32} {seconds:39} {megabytes}\n")
    sys.stdout.flush()
    if time_limit and own.seconds > time_limit * plain.seconds:
        return False
    return not memory_limit or own.megabytes <= memory_limit * plain.megabytes


def compare_history(
    own: LargeProject,
    plain: LargeProject,
    model_count: int,
    time_limits: dict[str, float],
) -> Iterator[bool]:
    """Create a database and deploy to it. Yield whether each limit is kept."""
    for project in (own, plain):
        project.write_history(model_count)
    own_new, plain_new = measure_in_turns(own.migrate, plain.migrate, runs=1)
    yield report("A new database", own_new, plain_new, time_limits)
    usages = measure_in_turns(own.migrate, plain.migrate, runs=15)
    yield report("Nothing to do", *usages, time_limits)

    for project in (own, plain):
        project.insert_rows()
        project.write_second_release()
    for command in ("check_migrations", "rehearse"):
        title = f"{command} / new database"
        yield report(title, own.measure(command), plain_new, time_limits)
    usages = measure_in_turns(
        lambda: own.deploy("migrate --pre-deploy", "migrate"),
        lambda: plain.deploy("migrate"),
        runs=3,
    )
    yield report("A deployment, both stages", *usages, time_limits)
    sys.stdout.write(
        f"A reader's longest wait: {own.longest_wait:.2f} s (limit {LONGEST_WAIT} s), "
        f"and {plain.longest_wait:.2f} s without Syzygy\n"
    )
    yield own.longest_wait <= LONGEST_WAIT


def compare_custom_operations(
    own: LargeProject, plain: LargeProject, time_limits: dict[str, float]
) -> bool:
    """Create a database, with a custom operation in each migration."""
    for project in (own, plain):
        project.write_custom_operations()
    usages = measure_in_turns(own.migrate_copy, plain.migrate_copy, runs=3)
    return report("Custom operations", *usages, time_limits)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", type=int, default=120)
    parser.add_argument(
        "--no-reduced-states",
        action="store_false",
        dest="reduced_states",
        help="Set MIGRATION_REDUCED_STATES = False.",
    )
    options = parser.parse_args()
    if settings.VENDOR != "postgresql":
        parser.error("Set SYZYGY_TEST_DB to postgresql.")
    limits = (
        TIME_LIMITS if options.reduced_states else TIME_LIMITS_WITHOUT_REDUCED_STATES
    )
    with database_server(), TemporaryDirectory() as name:
        creating = partial(
            creating_project,
            Path(name),
            model_count=options.models,
            reduced_states=options.reduced_states,
        )
        with creating(["syzygy"]) as own, creating([]) as plain:
            limits_kept = list(compare_history(own, plain, options.models, limits))
        with creating(["syzygy"]) as own, creating([]) as plain:
            limits_kept.append(compare_custom_operations(own, plain, limits))
    return 0 if all(limits_kept) else 1


if __name__ == "__main__":
    sys.exit(main())
