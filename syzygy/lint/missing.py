"""The ``missing-migration`` check, which compares the models with their migrations."""

import inspect
from collections.abc import Iterator

from django.apps import AppConfig, apps
from django.core.management import get_commands, load_command_class
from django.db.migrations import CreateModel, Migration
from django.db.migrations.autodetector import MigrationAutodetector
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.utils import translation

from syzygy import conf
from syzygy.lint.reporters import Finding
from syzygy.lint.source import find_ignored_codes
from syzygy.stages.rules import model_key

CODE = "missing-migration"
EXPLANATION = """\
A model has changes that aren't in any migration.

The new release would use tables or columns that don't match the database. Run ``makemigrations``,
and commit the result. ``rehearse`` reports this error as well.

The check finds the same changes as ``makemigrations --check``, but skips third-party apps and apps
without a ``models`` module. To ignore it for one model, put the ignore comment in the model's
class."""


def find_missing_migrations() -> Iterator[Finding]:
    """Yield an error for each operation that ``makemigrations`` would write. Needs no database."""
    for app_label, migrations in _detect_changes().items():
        app_config = apps.app_configs.get(app_label)
        if app_config is None or app_config.models_module is None:
            continue
        if conf.is_third_party(app_label):
            continue
        for migration in migrations:
            for operation in migration.operations:
                yield from _report(operation, app_config)


def _detect_changes() -> dict[str, list[Migration]]:
    # Projects and third-party apps can give makemigrations an autodetector of their
    # own.
    command = load_command_class(get_commands()["makemigrations"], "makemigrations")
    autodetector_class = getattr(command, "autodetector", MigrationAutodetector)
    # Like makemigrations, turn translation off, so that a translated verbose_name isn't
    # a change.
    with translation.override(None):
        loader = MigrationLoader(None)
        autodetector = autodetector_class(
            loader.project_state(), ProjectState.from_apps(apps)
        )
        return autodetector.changes(graph=loader.graph)


def _report(operation: Operation, app_config: AppConfig) -> Iterator[Finding]:
    path, line, source_lines = _find_source(operation, app_config)
    if CODE not in find_ignored_codes(source_lines):
        yield Finding(
            reason="This change to the models isn't in any migration.",
            fix=f'Run "manage.py makemigrations {app_config.label}", and commit the result.',
            is_error=True,
            code=CODE,
            operation=operation.describe(),
            migration=app_config.label,
            path=path,
            line=line,
        )


def _find_source(
    operation: Operation, app_config: AppConfig
) -> tuple[str, int, list[str]]:
    """Return the file, the first line number and the source lines of the operation's model."""
    if isinstance(operation, CreateModel):
        model_name = operation.name_lower
    else:
        _, model_name = model_key(operation, app_config.label) or ("", "")
    try:
        model = app_config.get_model(model_name)
        source_lines, line = inspect.getsourcelines(model)
    except (LookupError, OSError):
        # The model was deleted, or it is created at run time.
        path = getattr(app_config.models_module, "__file__", None)
        return path or app_config.path, 1, []
    return inspect.getfile(model), line, source_lines
