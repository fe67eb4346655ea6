from __future__ import annotations

import functools
import importlib
import itertools
import json
import os
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import TYPE_CHECKING, Any

import pytest
import sqlparse
from django.db import connections
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.writer import MigrationWriter

from tests.processes import MANAGE, ForkServer, fork_server
from tests.settings import VENDOR

if TYPE_CHECKING:
    from tests.books import Books

ROOT = Path(__file__).parent.parent
collect_ignore = []
if VENDOR != "sqlite":  # The database makes no difference to these.
    names = "checks conf demo docs git_hooks makemigrations missing plan quorum rules sql"
    collect_ignore += [f"test_{name}.py" for name in names.split()]
if VENDOR != "postgresql":  # django-tenants and others know no other one.
    collect_ignore += ["test_packages.py", "test_tenants.py"]
if VENDOR == "mysql":  # It takes long, and finds nothing that it doesn't find on PostgreSQL.
    collect_ignore += ["test_rehearse.py"]
_numbers = itertools.count()
# Where a shell starts the tests in the background, their commands would ignore Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)
# On SQLite, Django parses the definition of a table each time that it looks at it.
sqlparse.parse = functools.cache(sqlparse.parse)


def create_database(alias: str) -> None:
    """Make the database anew, empty."""
    connection = connections[alias]
    name = str(connection.settings_dict["NAME"])
    connection.close()
    if connection.vendor == "sqlite":
        Path(name).unlink(missing_ok=True)
        return
    with connection._nodb_cursor() as cursor:
        force = " WITH (FORCE)" if connection.vendor == "postgresql" else ""
        cursor.execute(f"DROP DATABASE IF EXISTS {name}{force}")
        cursor.execute(f"CREATE DATABASE {name}")


def drop_database(alias: str) -> None:
    connection = connections[alias]
    create_database(alias)
    if connection.vendor != "sqlite":
        with connection._nodb_cursor() as cursor:
            cursor.execute(f"DROP DATABASE {connection.settings_dict['NAME']}")


def empty_database(alias: str) -> None:
    if VENDOR == "postgresql":  # To make it anew takes four times as long.
        with connections[alias].cursor() as cursor:
            cursor.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    else:
        create_database(alias)


@pytest.fixture(scope="session")
def _databases(django_db_blocker: Any) -> Iterator[None]:
    with django_db_blocker.unblock():
        for alias in connections:
            create_database(alias)
        yield
        for alias in connections:
            drop_database(alias)


@pytest.fixture
def database(_databases: None, django_db_blocker: Any) -> Iterator[None]:
    """Empty databases, which the test's commands may use as they like."""
    with django_db_blocker.unblock():
        for alias in connections:
            empty_database(alias)
        yield
        connections.close_all()


class Project:
    """The migrations of the apps "shop" and "press", as files."""

    def __init__(self, folder: Path, settings: Any, processes: ForkServer) -> None:
        self.folder, self.processes = folder, processes
        # Python keeps what it imported, so each test has packages of other names.
        number = f"{os.getpid()}_{next(_numbers)}"
        self.packages = {app: f"{app}_migrations_{number}" for app in ("shop", "press")}
        for package in self.packages.values():
            (folder / package).mkdir()
            (folder / package / "__init__.py").touch()
        settings.MIGRATION_MODULES = self.packages

    def path(self, app_label: str, name: str) -> Path:
        return self.folder / self.packages[app_label] / f"{name}.py"

    def write(self, app_label: str, name: str, source: str) -> None:
        """Write a migration as text."""
        self.path(app_label, name).write_text(source)
        importlib.invalidate_caches()

    def add(
        self, app_label: str, name: str, operations: Sequence[Operation], **attributes: object
    ) -> None:
        """Write a migration that follows the app's last one, unless told otherwise."""
        names = sorted(path.stem for path in self.path(app_label, "").parent.glob("0*.py"))
        migration = Migration(name, app_label)
        migration.operations = list(operations)
        migration.dependencies = [(app_label, names[-1])] if names else []
        source = MigrationWriter(migration, include_header=False)
        text = source.as_string()
        for attribute, value in attributes.items():
            text = text.replace(
                "    operations = [", f"    {attribute} = {value!r}\n\n    operations = [", 1
            )
        self.write(app_label, name, text)

    def run(
        self, *arguments: str, script: str = MANAGE, **environment: str
    ) -> CompletedProcess[str]:
        """Run a command of ``manage.py``, or another script, in a process of its own."""
        number = next(_numbers)
        outputs = self.folder / f"{number}.out", self.folder / f"{number}.err"
        environment = self.environment(**environment)
        process = self.processes.start(
            *arguments, script=script, environment=environment, outputs=outputs
        )
        code = process.end()
        return CompletedProcess(arguments, code, *(path.read_text() for path in outputs))

    def environment(self, **more: str) -> dict[str, str]:
        return {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.settings",
            "PYTHONPATH": f"{ROOT}{os.pathsep}{self.folder}",
            "SYZYGY_TEST_MIGRATIONS": json.dumps(self.packages),
            **more,
        }


@pytest.fixture(scope="session")
def processes() -> Iterator[ForkServer]:
    with fork_server() as server:
        yield server


@pytest.fixture
def project(
    tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch, processes: ForkServer
) -> Project:
    monkeypatch.syspath_prepend(tmp_path)
    return Project(tmp_path, settings, processes)


@pytest.fixture
def books(
    project: Project, database: None, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Books:
    from tests.books import Books  # It needs Django to be set up, and imports this module.

    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]
    return Books(project, monkeypatch)
