"""Says in a few lines what is wrong with a migration, or why the database refused it."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_tb
from typing import Any

from django.core.exceptions import FieldDoesNotExist, FieldError, ImproperlyConfigured
from django.core.management import CommandError
from django.db import DatabaseError
from django.db.migrations import Migration, exceptions
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation

from syzygy.exceptions import StageError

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
        return _explain_refusal(error, f"{step} ({place})" if step and place else step)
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
            for kind in (Migration, Operation, MigrationLoader):
                if isinstance(value, kind):
                    found[kind] = value
                    place = "" if kind in {Migration, MigrationLoader} else place
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _FRAMEWORK:
            place = f"{frame.f_code.co_filename}:{line}"
    step = str(found.get(Migration, ""))
    if Operation in found:
        step += f": {found[Operation].describe()}"
    return found, step, place


def _explain_refusal(error: DatabaseError, step: str) -> str:
    """Return what the server said, about which operation, and what to do."""
    reason = str(error.args[-1] if error.args else error).strip()
    if not step:
        return f"The database refused: {reason}"
    notes = vars(error).pop("__notes__", [])
    return "\n".join([step, reason, *notes, "Correct the cause, and run the command again."])
