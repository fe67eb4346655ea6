"""The files of the project, and its management commands.

A case runs a dozen commands, and a fork for each would take longer than the command.
So all of them run in this process, and each one imports the migration files anew.
"""

import functools
import importlib
import io
import linecache
import logging
import shutil
import sys
import traceback
from collections.abc import Mapping
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import BaseCommand, call_command
from django.db.models import Model

from tests.enumeration.databases import Database
from tests.simulator.commands import Report, Status, classify

logger = logging.getLogger(__name__)

# The source of each migration, by the name of its file.
Files = Mapping[str, str]

# What the alphabet refers to, and a migration has to import.
NAMES = """\
from django.db import models

COLLATION = {collation!r}


def get_default():
    return 13


class BookManager(models.Manager):
    use_in_migrations = True
"""
COLLATIONS = {"sqlite": "NOCASE", "postgresql": "C", "mysql": "utf8mb4_bin"}


def create_app(folder: Path, vendor: str) -> None:
    """Write the app "shop" without models, and let Python find it."""
    (folder / "shop" / "migrations").mkdir(parents=True)
    for name in ("__init__.py", "models.py", "migrations/__init__.py"):
        (folder / "shop" / name).touch()
    names = NAMES.format(collation=COLLATIONS[vendor])
    (folder / "shop" / "names.py").write_text(names)
    sys.path.insert(0, str(folder))
    # The bytecode of a migration has to be deleted together with its file.
    sys.pycache_prefix = None


@functools.lru_cache(maxsize=100)
def define_models(source: str) -> list[type[Model]]:
    """Return the models of a models.py in their order, and then the join tables."""
    registered = apps.all_models["shop"]
    installed = dict(registered)
    registered.clear()
    try:
        exec(source, {"__name__": "shop.models"})
        return sorted(
            registered.values(), key=lambda each: bool(each._meta.auto_created)
        )
    finally:
        registered.clear()
        registered.update(installed)
        apps.clear_cache()


class Project:
    """The app "shop", whose code can be replaced, and its database."""

    def __init__(self, folder: Path, database: Database) -> None:
        self.database = database
        self._app = folder / "shop"
        self._migrations = self._app / "migrations"
        self._source = ""

    def check_out(self, source: str, files: Files) -> None:
        """Replace models.py and the migrations."""
        if (source, files) == (self._source, self.read_files()):
            return
        self._source = source
        (self._app / "models.py").write_text(source)
        models = {str(each._meta.model_name): each for each in define_models(source)}
        apps.all_models["shop"].clear()
        apps.all_models["shop"].update(models)
        apps.clear_cache()
        shutil.rmtree(self._migrations)
        self._migrations.mkdir()
        for name, text in {"__init__.py": "", **files}.items():
            (self._migrations / name).write_text(text)

    def read_files(self) -> Files:
        """Return the migrations in their order."""
        paths = sorted(self._migrations.glob("0*.py"))
        return {path.name: path.read_text() for path in paths}

    def run_syzygy(self, name: str, *arguments: str) -> Report:
        """Run Syzygy's command, which explains its errors as at the command line."""
        logger.info("\n$ %s %s", name, " ".join(arguments))
        return self._run(name, arguments, short_errors=True)

    def run_django(self, name: str, *arguments: str) -> Report:
        """Run the command of plain Django."""
        logger.info("\n$ %s %s  # Plain Django", name, " ".join(arguments))
        module = importlib.import_module(f"django.core.management.commands.{name}")
        return self._run(module.Command(), arguments)

    def _run(
        self, command: str | BaseCommand, arguments: tuple[str, ...], **options: Any
    ) -> Report:
        forget_migrations()
        output = io.StringIO()
        options.update(interactive=False, stderr=output)
        try:
            with redirect_stdout(output), redirect_stderr(output):
                call_command(command, *arguments, stdout=output, **options)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - it is reported.
            message = f"{type(error).__name__}: {error}"
            report = Report(classify(error), message, output.getvalue())
            if report.status is Status.CRASHED and logger.isEnabledFor(logging.INFO):
                message = traceback.format_exc()
            logger.info("%s%s", report.output, message)
            self.database.reconnect()
            return report
        logger.info("%s", output.getvalue().rstrip())
        return Report(Status.SUCCEEDED, output=output.getvalue())


def forget_migrations() -> None:
    """Make Python import the migration files anew."""
    package = sys.modules.get("shop.migrations")
    for name in list(vars(package) if package else []):
        if name[0].isdigit():
            delattr(package, name)
            sys.modules.pop(f"shop.migrations.{name}", None)
    importlib.invalidate_caches()
    linecache.clearcache()
