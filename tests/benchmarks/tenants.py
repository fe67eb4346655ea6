"""Compare how long it takes to deploy to many tenants with and without Syzygy.

    tox run -e benchmark-tenants -- --tenants 100 --more-tenants 500

Syzygy's two commands are compared with one plain ``migrate_schemas``, on copies of the
same database. The exit status is 1 if a deployment exceeds its limit. Elapsed time
includes the server's work. CPU time doesn't, but it's less affected by a busy machine.

Deploying a change takes longer than with django-tenants alone. Two plain commands
already take almost twice as long as one, and each tenant also gets a journal and a
lock. The limit allows for variation around the ratio in ``docs/speed.rst``.

Syzygy then deploys to more tenants on its own. The time per tenant mustn't grow, as it
would if a query read every tenant's catalog.
"""

import argparse
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from uuid import uuid4

from tests import settings
from tests.support import ROOT
from tests.support.postgresql import connect, temporary_database
from tests.support.servers import database_server

MIGRATIONS = 100
# The release that is deployed, and how many times as long as django-tenants alone that
# may take. The second deployment without migrations differs: by then each tenant has a
# journal.
DEPLOYMENTS = [
    ("Nothing to do", "old", 0.3),
    ("A field is added, and one removed", "new", 3.4),
    ("Nothing to do after that", "new", 0.3),
]
# How many times as long each tenant may take if there are more tenants. The margin is
# for noise.
GROWTH_LIMIT = 1.2
STAGES = "migrate --pre-deploy", "migrate"
PLAIN_SETTINGS = """
DATABASES = {{"default": {database!r}}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "shop", "django_tenants", "django.contrib.auth", "django.contrib.contenttypes"
]
SHARED_APPS = TENANT_APPS = INSTALLED_APPS
TENANT_MODEL = "shop.Client"
TENANT_DOMAIN_MODEL = "shop.Domain"
"""
STAGED_SETTINGS = """
INSTALLED_APPS = ["syzygy.tenants", "syzygy", *INSTALLED_APPS]
TENANT_BASE_MIGRATE_COMMAND = "syzygy.tenants.schema.Command"
"""
MODELS = """
from django.db import models
from django_tenants.models import DomainMixin, TenantMixin

class Client(TenantMixin):
    pass

class Domain(DomainMixin):
    pass

class Book(models.Model):
    title = models.CharField(max_length=50)
    code = models.CharField(max_length=9)
"""
OLD_FIELD = "code = models.CharField(max_length=9)"
NEW_FIELD = 'language = models.CharField(max_length=5, default="en")'
THING = """
class Thing{number}(models.Model):
    name = models.CharField(max_length=9)
    book = models.ForeignKey(Book, models.CASCADE)
"""
MIGRATION = """
from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = [("shop", "{previous}")]
    operations = [
        migrations.AlterField("thing{thing}", "name", models.CharField(max_length=9))
    ]
"""
CREATE_TENANTS = """
from shop.models import Client
Client.objects.create(schema_name="tenant_0")
names = [f"tenant_{{number}}" for number in range(1, {count})]
Client.objects.bulk_create([Client(schema_name=name) for name in names])
"""


@dataclass(frozen=True)
class Duration:
    """Seconds on the clock, and seconds of CPU in the commands' own processes."""

    elapsed: float
    cpu: float


def manage(release: Path, settings_module: str, *arguments: str) -> None:
    environment = {
        "DJANGO_SETTINGS_MODULE": settings_module,
        "PYTHONPATH": f"{release}:{ROOT}",
    }
    subprocess.run(
        [sys.executable, "-m", "django", *arguments],
        cwd=release,
        env={**os.environ, **environment},
        stdout=subprocess.DEVNULL,
        check=True,
    )


def write_releases(folder: Path, databases: dict[str, str]) -> None:
    """Write the releases "old" and "new". ``databases`` is by settings module."""
    old, new = folder / "old", folder / "new"
    (old / "shop/migrations").mkdir(parents=True)
    (old / "shop/__init__.py").touch()
    (old / "shop/migrations/__init__.py").touch()
    server = {
        **settings.DATABASES["default"],
        "ENGINE": "django_tenants.postgresql_backend",
    }
    for module, name in databases.items():
        text = PLAIN_SETTINGS.format(database={**server, "NAME": name})
        (old / f"{module}.py").write_text(
            text + STAGED_SETTINGS if module == "staged" else text
        )
    models = MODELS + "".join(THING.format(number=number) for number in range(10))
    (old / "shop/models.py").write_text(models)
    manage(old, "plain", "makemigrations", "shop")
    previous = "0001_initial"
    for number in range(2, MIGRATIONS + 2):
        text = MIGRATION.format(previous=previous, thing=number % 10)
        previous = f"{number:04}_step"
        (old / f"shop/migrations/{previous}.py").write_text(text)
    shutil.copytree(old, new)
    (new / "shop/models.py").write_text(models.replace(OLD_FIELD, NEW_FIELD))


def create_tenants(release: Path, database: str, count: int) -> None:
    """Migrate one tenant, and copy its schema, much faster than django-tenants."""
    manage(release, "plain", "migrate")
    manage(release, "plain", "shell", "-c", CREATE_TENANTS.format(count=count))
    server = settings.DATABASES["default"]
    options = [
        f"--host={server['HOST']}",
        f"--port={server['PORT']}",
        f"--user={server['USER']}",
    ]
    dump = subprocess.check_output(
        ["pg_dump", *options, "--schema=tenant_0", "--rows-per-insert=1000", database],
        env={**os.environ, "PGPASSWORD": server["PASSWORD"]},
        text=True,
    )
    # Lines with a backslash are commands of psql.
    script = "\n".join(line for line in dump.splitlines() if not line.startswith("\\"))
    with connect(database) as cursor:
        for number in range(1, count):
            cursor.execute(script.replace("tenant_0", f"tenant_{number}"))
        cursor.execute("ANALYZE pg_class, pg_attribute, pg_namespace, pg_constraint")


def measure(release: Path, settings_module: str, *commands: str) -> Duration:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    start = time.monotonic()
    for command in commands:
        manage(release, settings_module, *command.split())
    elapsed = time.monotonic() - start
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return Duration(
        elapsed, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    )


@contextmanager
def temporary_project(count: int) -> Iterator[Path]:
    """Provide the folder of the releases, and two databases with so many tenants."""
    databases = {
        module: f"tenants_{module}_{uuid4().hex[:8]}" for module in ("plain", "staged")
    }
    with TemporaryDirectory() as name, temporary_database(databases["plain"]):
        folder = Path(name)
        write_releases(folder, databases)
        create_tenants(folder / "old", databases["plain"], count)
        with temporary_database(databases["staged"], template=databases["plain"]):
            manage(folder / "new", "staged", "makemigrations", "shop", "--noinput")
            yield folder


def measure_deployments(folder: Path) -> dict[str, Duration]:
    """Return how long each deployment takes with Syzygy, by title."""
    return {
        title: measure(folder / release, "staged", *STAGES)
        for title, release, _ in DEPLOYMENTS
    }


def measure_plain(folder: Path) -> dict[str, Duration]:
    """Return how long each deployment takes with django-tenants alone, by title."""
    return {
        title: measure(folder / release, "plain", "migrate_schemas")
        for title, release, _ in DEPLOYMENTS
    }


def get_medians(runs: list[dict[str, Duration]]) -> dict[str, Duration]:
    """Return the median duration of each deployment, by title."""
    return {
        title: Duration(
            elapsed=median(run[title].elapsed for run in runs),
            cpu=median(run[title].cpu for run in runs),
        )
        for title, _, _ in DEPLOYMENTS
    }


def compare_with_plain(
    durations: dict[str, Duration], plain_durations: dict[str, Duration]
) -> bool:
    """Print how long each deployment takes. Return whether all keep their limits."""
    is_within_limits = True
    for title, _, limit in DEPLOYMENTS:
        plain = plain_durations[title]
        staged = durations[title]
        ratio = staged.elapsed / plain.elapsed
        cpu_ratio = staged.cpu / plain.cpu
        is_within_limits = is_within_limits and ratio <= limit
        sys.stdout.write(
            f"{title}: {staged.elapsed:.1f} s / {plain.elapsed:.1f} s = {ratio:.2f} "
            f"(limit {limit}); "
            f"CPU {staged.cpu:.1f} s / {plain.cpu:.1f} s = {cpu_ratio:.2f}\n"
        )
        sys.stdout.flush()
    return is_within_limits


def compare_sizes(
    durations: dict[int, dict[str, Duration]], few: int, many: int
) -> bool:
    """Print the time for each tenant at two sizes. Return whether it hasn't grown."""
    is_within_limit = True
    for title, _, _ in DEPLOYMENTS:
        among_few = durations[few][title].elapsed / few
        among_many = durations[many][title].elapsed / many
        growth = among_many / among_few
        is_within_limit = is_within_limit and growth <= GROWTH_LIMIT
        sys.stdout.write(
            f"{title}, for each tenant: {among_many:.3f} s of {many} / "
            f"{among_few:.3f} s of {few} = {growth:.2f} (limit {GROWTH_LIMIT})\n"
        )
    return is_within_limit


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--tenants", type=int, default=100)
    parser.add_argument("--more-tenants", type=int, default=500)
    parser.add_argument("--runs", type=int, default=3, help="Their median counts.")
    options = parser.parse_args()
    few, many = options.tenants, options.more_tenants
    if many <= few:
        parser.error("--more-tenants has to be greater than --tenants.")
    if settings.VENDOR != "postgresql":
        parser.error("django-tenants needs PostgreSQL. Set SYZYGY_TEST_DB=postgresql.")
    plain_runs = []
    runs: dict[int, list[dict[str, Duration]]] = {few: [], many: []}
    with database_server():
        # The sizes alternate, because the speed of a machine varies over time.
        for _ in range(options.runs):
            with temporary_project(few) as folder:
                runs[few].append(measure_deployments(folder))
                plain_runs.append(measure_plain(folder))
            with temporary_project(many) as folder:
                runs[many].append(measure_deployments(folder))
    durations = {count: get_medians(runs[count]) for count in runs}
    is_fast = compare_with_plain(durations[few], get_medians(plain_runs))
    is_steady = compare_sizes(durations, few, many)
    sys.exit(0 if is_fast and is_steady else 1)


if __name__ == "__main__":
    main()
