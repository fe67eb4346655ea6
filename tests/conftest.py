import functools
import signal
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import sqlparse
from django.db import connections

from tests.support.clusters import Clusters
from tests.support.databases import create_database, drop_database, empty_database
from tests.support.processes import ForkServer, fork_server
from tests.support.project import Project

if TYPE_CHECKING:
    from tests.support.books import Books

# If a shell starts the tests in the background, SIGINT is ignored. Restore the handler
# so that the commands they run respond to Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Cache parsing, because Django reparses a SQLite table's definition every time it
# introspects the table.
sqlparse.parse = functools.cache(sqlparse.parse)
# coverage.py asks for every scheme's paths when sys.path changes, as it does for each
# project.
sysconfig.get_paths = functools.cache(sysconfig.get_paths)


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
    """Provide empty databases that the test's commands are free to change."""
    with django_db_blocker.unblock():
        for alias in connections:
            empty_database(alias)
        yield
        connections.close_all()


@pytest.fixture(scope="session")
def processes() -> Iterator[ForkServer]:
    with fork_server() as server:
        yield server


@pytest.fixture
def project(
    tmp_path: Path,
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
    processes: ForkServer,
) -> Iterator[Project]:
    monkeypatch.syspath_prepend(tmp_path)
    # Unless both are set, argparse asks for the terminal's size for every option of
    # every command.
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("LINES", "24")
    project = Project(tmp_path, settings, processes)
    yield project
    project.close()


@pytest.fixture
def without_auth(settings: Any) -> None:
    """Leave out "auth", whose twelve migrations take longer than a test's own."""
    apps = settings.INSTALLED_APPS
    settings.INSTALLED_APPS = [app for app in apps if app != "django.contrib.auth"]


@pytest.fixture
def books(
    project: Project, database: None, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Books:
    # These modules require django.setup().
    from tests.support.books import Books
    from tests.support.templates import APPS

    settings.INSTALLED_APPS = list(APPS)
    return Books(project, monkeypatch)


@pytest.fixture
def clusters(project: Project, database: None) -> Iterator[Clusters]:
    clusters = Clusters(project)
    yield clusters
    clusters.close()


@pytest.fixture
def fixed_mysql(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat MySQL as a version that can safely rebuild a table in place."""
    monkeypatch.setattr(
        "syzygy.database.backends.mysql.rebuilds._AFFECTED_VERSIONS", []
    )
