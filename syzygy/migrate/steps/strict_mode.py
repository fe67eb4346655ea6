"""Run Django's and Syzygy's operations in a strict ``sql_mode`` on MySQL and MariaDB.

Otherwise, the server would change a value that doesn't fit its column, for example by
truncating it. The project's own code keeps the connection's mode, since it may rely on
it, and any trigger that it creates would keep the other mode for good.
"""

from collections.abc import Callable
from copy import copy
from functools import partial

from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.resume.outline import Outline, Recovery, get_recovery
from syzygy.migrate.steps.resume.progress import Place


def make_strict(
    database: Database, outline: Outline, migration: Migration
) -> Migration:
    """Return a migration whose operations reject values that don't fit."""
    if database.connection.vendor != "mysql":
        return migration

    def run(method: Callable[..., None], *args: object) -> None:
        with database.storing_strictly():
            method(*args)

    def wrap(place: Place, operation: Operation) -> Operation:
        if get_recovery(operation, is_backward=outline.is_backward) is Recovery.ASK:
            return operation  # It's the project's own code.
        strict = copy(operation)
        for name in ("database_forwards", "database_backwards"):
            setattr(strict, name, partial(run, getattr(strict, name)))
        return strict

    return outline.replace_pieces(migration, wrap)
