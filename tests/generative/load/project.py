"""Write the project's files and run its commands."""

import logging
import signal
import time
from collections import Counter, deque
from dataclasses import dataclass
from importlib.util import cache_from_source
from pathlib import Path
from types import SimpleNamespace

from django.db.migrations import RunPython
from django.db.migrations.operations.base import Operation

from syzygy import Stage
from tests.generative.load import disruptions
from tests.generative.load.clients import Site
from tests.generative.load.results import Fault
from tests.generative.load.scenarios import APP_LABEL, INITIAL_OPERATIONS, Scenario
from tests.generative.load.schemas import TENANTS
from tests.generative.simulator.databases import Database
from tests.support.processes import MANAGE, ForkServer
from tests.support.project import Project

logger = logging.getLogger(__name__)

TIMEOUT_SECONDS = 300
# After so many disruptions, a command is left alone.
MOST_DISRUPTIONS = 20
# What each client sends before a disrupted command runs again.
REQUESTS_AFTER_DISRUPTION = 5
SETTINGS = """

from tests.settings import MIGRATION_MODULES, SECRET_KEY

DATABASES = {{"default": {database!r}}}
INSTALLED_APPS = ["syzygy", "tests.shop"]
MIGRATION_RELEASE = {label!r}
USE_I18N = False
"""
# The shop is both shared and per tenant.
TENANT_SETTINGS = """
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = [
    "syzygy.tenants",
    "syzygy",
    "django_tenants",
    "django.contrib.contenttypes",
    "tenants",
    "tests.shop",
]
TENANT_APPS = ["tests.shop"]
INSTALLED_APPS = SHARED_APPS
TENANT_MODEL = "tenants.Tenant"
TENANT_DOMAIN_MODEL = "tenants.Domain"
TENANT_BASE_MIGRATE_COMMAND = "syzygy.tenants.schema.Command"
"""
TENANT_MODELS = """
from django_tenants.models import DomainMixin, TenantMixin

class Tenant(TenantMixin): pass

class Domain(DomainMixin): pass
"""


@dataclass(frozen=True)
class Exit:
    """How a command has ended."""

    code: int
    output: str


class LoadedProject:
    """Writes the project, and runs its commands in processes of their own."""

    def __init__(
        self,
        scenario: Scenario,
        folder: Path,
        database: Database,
        processes: ForkServer,
    ) -> None:
        self.scenario = scenario
        self.folder = folder
        self.database = database
        self.processes = processes
        self.files = Project(folder, SimpleNamespace(), processes)
        self.migration_names: list[str] = []
        # The first kind is used until it has stopped a command.
        self.kinds = deque(disruptions.get_kinds(database.vendor))
        self.kinds.rotate(scenario.seed)
        self.disruption_counts: Counter[str] = Counter()
        self.command_count = 0

    def install_old_release(self) -> None:
        """Write the settings and the first migration, and create the tables."""
        self.write_settings(label="old")
        self.add_migration(INITIAL_OPERATIONS)
        if self.scenario.has_tenants:
            self.create_tenants()
        self.run("migrate")

    def write_settings(self, label: str) -> None:
        """Write the settings of the release that has this label."""
        settings = SETTINGS.format(database=self.database.settings, label=label)
        if self.scenario.has_tenants:
            settings += TENANT_SETTINGS
        path = self.folder / "load_settings.py"
        path.write_text(settings)
        # The old bytecode would pass for a file of the same size and second.
        Path(cache_from_source(str(path))).unlink(missing_ok=True)

    def create_tenants(self) -> None:
        (self.folder / "tenants").mkdir()
        (self.folder / "tenants" / "__init__.py").touch()
        (self.folder / "tenants" / "models.py").write_text(TENANT_MODELS)
        self.run("makemigrations tenants")
        self.run("migrate --shared")
        for name in TENANTS:
            self.database.execute(f"CREATE SCHEMA {name}")
            self.database.execute(
                f"INSERT INTO tenants_tenant (schema_name) VALUES ('{name}')"
            )

    def add_migration(self, operations: list[Operation]) -> None:
        name = f"{len(self.migration_names) + 1:04}_change"
        self.migration_names.append(name)
        attributes: dict[str, object] = {}
        if isinstance(operations[0], RunPython):  # This includes Backfill.
            attributes = {
                "atomic": False,
                # Syzygy can't read a Backfill's function, since the file has its path.
                "comment": "# syzygy: ignore[copy-then-drop]",
            }
        if type(operations[0]) is RunPython:
            attributes["stage"] = Stage.POST_DEPLOY
        self.files.add(APP_LABEL, name, operations, **attributes)

    def run(self, command: str) -> None:
        """Run a command of ``manage.py``. Raise ``Fault`` if it fails."""
        ending = self.run_script(MANAGE, command)
        if ending.code:
            raise Fault(f'"{command}" has failed:\n{ending.output}')

    def run_disrupted(self, command: str, site: Site) -> None:
        """Disrupt a command, and run it again until it succeeds.

        Raise ``Fault`` if it fails without a disruption, or prints a traceback.
        """
        self.command_count += 1
        seed = f"{self.scenario.seed}-{self.command_count}"
        log = self.folder / f"disruptions-{self.command_count}.log"
        log.touch()
        for _ in range(MOST_DISRUPTIONS):
            kind = self.kinds[0]
            earlier_places = log.read_text()
            options = [kind, seed, str(self.scenario.disruption_rate), str(log)]
            ending = self.run_script(disruptions.__file__, command, *options)
            place = log.read_text().removeprefix(earlier_places)
            if place:
                logger.info("Disrupted (%s) at: %s", kind, place)
            site.raise_fault()
            if "Traceback (most recent call last)" in ending.output:
                raise Fault(f'"{command}" has crashed:\n{ending.output}')
            if ending.code == 0:
                return
            if not place:
                raise Fault(f'"{command}" has failed:\n{ending.output}')
            self.disruption_counts[kind] += 1
            self.kinds.rotate()
            site.wait_for_requests(REQUESTS_AFTER_DISRUPTION)
        self.run(command)

    def run_script(self, script: str, command: str, *options: str) -> Exit:
        """Run a script with options of its own and a command, and wait for it."""
        output = self.folder / "output.log"
        output.write_text("")
        environment = self.files.environment(
            DJANGO_SETTINGS_MODULE="load_settings", PGAPPNAME="command"
        )
        process = self.processes.start(
            *options,
            *command.split(),
            script=script,
            environment=environment,
            outputs=(output, output),
        )
        deadline = time.monotonic() + TIMEOUT_SECONDS
        try:
            while not process.is_over():
                if time.monotonic() > deadline:
                    raise Fault(f'"{command}" hangs:\n{output.read_text()}')
                time.sleep(0.02)
        finally:
            process.signal(signal.SIGKILL)
        ending = Exit(process.end(), output.read_text().rstrip())
        logger.info("$ %s\n%s\nExit code: %s", command, ending.output, ending.code)
        return ending
