"""Says in a few lines what is wrong with a migration, or why the database refused it."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_tb
from typing import Any

from django.core.exceptions import FieldDoesNotExist, FieldError, ImproperlyConfigured
from django.core.management import CommandError
from django.db import DatabaseError, IntegrityError
from django.db.migrations import Migration, exceptions
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation

from syzygy.exceptions import StageError
from syzygy.executor import StagedExecutor
from syzygy.schema import name_database
from syzygy.schema.obstacles import find_obstacles

# MySQL's codes for what is there already, and for what is gone already. Only code leaves that.
_DONE = {1050, 1051, 1060, 1061, 1091}
# Packages that import a project's files and call its code, or are called by it.
_FRAMEWORK = {"__main__", "django", "syzygy", "psycopg", "MySQLdb", *sys.stdlib_module_names}


@contextmanager
def explained() -> Iterator[None]:
    """Raise ``CommandError`` for an error in a migration's file, or of the database.

    Other errors of the code that a migration runs stay as they are: they need their traceback.
    """
    try:
        yield
    except CommandError as error:
        if notes := vars(error).pop("__notes__", None):  # Django prints only the message.
            error.args = ("\n".join([str(error), *notes]),)
        raise
    except Exception as error:
        if text := _explain(error):
            raise CommandError("\n".join([text, *getattr(error, "__notes__", [])])) from error
        raise


def _explain(error: Exception) -> str:
    what = f"{type(error).__name__}: {error}"
    if isinstance(error, SyntaxError):
        return f"{error.filename}:{error.lineno}: {type(error).__name__}: {error.msg}"
    if isinstance(error, exceptions.CircularDependencyError):
        return f"These migrations depend on each other: {error}"
    # Their messages say what is wrong, and what to do.
    is_clear = type(error).__module__ == exceptions.__name__
    if is_clear or isinstance(error, (ImproperlyConfigured, StageError)):
        return str(error)
    found, step, place = find_origin(error)
    if isinstance(error, DatabaseError):
        return _explain_refusal(error, found, f"{step} ({place})" if place else step)
    is_known = isinstance(error, (LookupError, FieldDoesNotExist, FieldError, ValueError))
    if step and not place and is_known:
        hint = "" if isinstance(error, ValueError) else "No such model or field: "
        return f"{step}: {hint}{what}"
    return f"{place}: {what}" if place and MigrationLoader in found else ""


def find_origin(error: Exception) -> tuple[dict[type, Any], str, str]:
    """Return the objects at work, the step of the migration, and the line of the project."""
    found: dict[type, Any] = {}
    place = ""
    for frame, line in walk_tb(error.__traceback__):
        for name in ("self", "migration", "operation"):
            value = frame.f_locals.get(name)
            for kind in (Migration, Operation, StagedExecutor, MigrationLoader):
                if isinstance(value, kind):
                    found[kind] = value
                    place = "" if kind in {Migration, MigrationLoader} else place
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _FRAMEWORK:
            place = f"{frame.f_code.co_filename}:{line}"
    step = str(found.get(Migration, ""))
    if Operation in found:
        step += f": {found[Operation].describe()}"
    return found, step, place


def _explain_refusal(error: DatabaseError, found: dict[type, Any], step: str) -> str:
    """Return what the server said, about which operation, and what to do."""
    migration, executor = found.get(Migration), found.get(StagedExecutor)
    reason = str(error.args[-1] if error.args else error).strip()
    if migration is None or executor is None:
        return f"The database refused: {reason}"
    lines = [step, reason]
    is_own = (migration.app_label, migration.name) in executor.loader.graph.nodes
    if is_own and executor.connection.vendor == "mysql" and error.args[0] in _DONE:
        command = f"migrate {migration.app_label} {migration.name} --fake"
        advice = "If an interrupted run has done this already, do the rest of the migration by hand"
        lines.append(f'{advice}, and run "{command}{name_database(executor.connection.alias)}".')
    if isinstance(error, IntegrityError):
        try:
            state, connection = executor.get_state(), executor.connection
            lines += find_obstacles(migration.app_label, migration.operations, state, connection)
        except Exception as failure:  # noqa: BLE001 - the first error matters more
            lines.append(f"Syzygy can't name the rows: {type(failure).__name__}: {failure}")
    return "\n".join([*lines, "Correct the cause, and run the command again."])
