"""Simulate an old release of a project using nothing but its migrations.

    python -m tests.support.old_release install APP.MIGRATION...
    python -m tests.support.old_release serve APP.MIGRATION...

The arguments are the release's last migrations. Apps that aren't listed use their
latest one. ``install`` applies the release's migrations, and ``serve`` reads, inserts,
updates and deletes rows through each of its historical models. Given two databases with
the same contents, ``serve`` writes the same rows to both, so they can still be compared
afterward.
"""

import itertools
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import django
from django.core.management.sql import emit_post_migrate_signal
from django.db import connection, models
from django.db.migrations.executor import MigrationExecutor

# Any run of "migrate" may add rows to these tables, so the next value of their
# sequences depends on when it ran.
FILLED_BY_MIGRATE = {"auth.Permission", "contenttypes.ContentType"}


def example_value(field: Any, number: int) -> object:
    """Return a value for ``field`` that's different for each number, if possible."""
    if isinstance(field, models.BooleanField):
        return False
    if isinstance(field, models.IntegerField | models.FloatField):
        return number
    if isinstance(field, models.DateField):
        return datetime(2000, 1, 1, tzinfo=UTC) + timedelta(days=number)
    if isinstance(field, models.UUIDField):
        return UUID(int=number)
    if isinstance(field, models.JSONField):
        return {"number": number}
    return str(number)


def create_row(model: Any, numbers: Iterator[int]) -> Any:
    """Insert a row with all required values, along with the rows it refers to."""
    values: dict[str, object] = {}
    if model._meta.label in FILLED_BY_MIGRATE:
        values["pk"] = -next(numbers)
    for field in model._meta.concrete_fields:
        if field.auto_created or field.null or isinstance(field, models.AutoField):
            continue
        if field.is_relation:
            values[field.name] = create_row(field.related_model, numbers)
        else:
            values[field.name] = example_value(field, next(numbers))
    return model._base_manager.create(**values)


def serve(release_models: list[Any]) -> None:
    """Read and write through each model, leaving a new row in its table."""
    # Start above the numbers that earlier runs used, because some columns are unique.
    row_count = sum(
        model._base_manager.count()
        for model in release_models
        if model._meta.label not in FILLED_BY_MIGRATE
    )
    numbers = itertools.count(100 * row_count)
    for model in release_models:
        create_row(model, numbers)
        for row in model._base_manager.all():
            row.save(force_update=True)
        create_row(model, numbers).delete()


def main(action: str, *last_migrations: str) -> None:
    django.setup()
    executor = MigrationExecutor(connection)
    names_by_app = dict(executor.loader.graph.leaf_nodes())
    for migration in last_migrations:
        app_label, name = migration.split(".")
        names_by_app[app_label] = name
    targets = list(names_by_app.items())

    if action == "install":
        state = executor.migrate(targets)
        state.clear_delayed_apps_cache()
        emit_post_migrate_signal(
            verbosity=0, interactive=False, db="default", apps=state.apps
        )
    else:
        apps = executor.loader.project_state(targets).apps
        serve(sorted(apps.get_models(), key=lambda model: model._meta.label))


if __name__ == "__main__":
    main(*sys.argv[1:])
