"""Notices that the code was rolled back without ``migrate --undo``.

The database then has migrations of a newer release, which may have made a table
unusable for this release.
"""

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from django.db.models import Model

from syzygy.backends import get_backend
from syzygy.journal.loader import Loader


def describe_unusable_table(loader: Loader, models: ProjectState) -> str | None:
    """Return the message about a table to which this release can't write, if any.

    ``models`` is the state of the applied migrations that this release has.
    """
    connection = loader.journal.connection
    newer_migrations = _find_newer_migrations(loader)
    if not newer_migrations:
        return None
    for model in models.apps.get_models():
        app_label = model._meta.app_label
        table = model._meta.db_table
        if app_label not in newer_migrations:
            continue
        if not Operation().allow_migrate_model(connection.alias, model):
            continue
        problem = _find_column_problem(connection, model)
        if problem:
            newer_migration = newer_migrations[app_label]
            return (
                f"This release can't write to {table}, because {problem}. The database "
                f"has applied {newer_migration}, which this release doesn't have.\n"
                "To roll back, first run this with the newer release: "
                "migrate --pre-deploy --undo\n"
                "To revert a rename, then also run: migrate --undo\n"
                "If other migrations have replaced that migration: "
                f"migrate {app_label} --prune"
            )
    return None


def _find_newer_migrations(loader: Loader) -> dict[str, str]:
    """Return the last applied migration of each app, if its file is missing."""
    known = loader.graph.nodes.keys() | loader.disk_migrations.keys()
    if known.issuperset(loader.applied_migrations):
        return {}
    records = MigrationRecorder(loader.journal.connection).applied_migrations()
    in_applied_order = sorted(records.values(), key=lambda record: record.pk)
    # The last name of each app wins.
    last_names = {record.app: record.name for record in in_applied_order}
    return {
        app_label: f"{app_label}.{name}"
        for app_label, name in last_names.items()
        if (app_label, name) not in known
    }


def _find_column_problem(
    connection: BaseDatabaseWrapper, model: type[Model]
) -> str | None:
    """Return why an INSERT with the columns of a model would fail, or ``None``."""
    backend = get_backend(connection)
    columns = backend.read_table(model._meta.db_table).columns
    if not columns:  # The table doesn't exist.
        return None
    declared = {str(field.column) for field in model._meta.local_concrete_fields}
    dropped = declared - columns.keys()
    if dropped:
        return f"the column {min(dropped)} was dropped or renamed"
    required = {
        name
        for name, column in columns.items()
        if not column.null_ok and column.default is None
    }
    omitted = required - declared
    if omitted:
        return f"the column {min(omitted)} is required"
    return None
