"""Install the first release of a package, with rows in its tables.

    python -m tests.support.first_release PACKAGE [APP.MIGRATION...]

This applies the first migration of each app in the package, all migrations of other
apps, and those that the arguments name. No signal is sent, because its receivers may
need the package's current tables.
"""

import sys

import django
from django.apps import apps
from django.db import DatabaseError, connection, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import StateApps
from django.db.models import Field

from syzygy.rehearsal.factory import RowFactory
from syzygy.rehearsal.values import CannotMakeRow, register_values
from tests.support.old_release import FILLED_BY_MIGRATE


@register_values("viewflow.Task.token")
def make_token(field: Field, number: int) -> object:
    """Return a value for a text field that saves only objects of its own class."""
    return field.to_python(f"start/{number}")


def install(package: str, *migrations: str) -> StateApps:
    """Apply the migrations of the release, and return its models."""
    executor = MigrationExecutor(connection)
    graph = executor.loader.graph
    targets = []
    for config in apps.get_app_configs():
        if config.name.partition(".")[0] == package:
            targets += graph.root_nodes(config.label)
        else:
            targets += graph.leaf_nodes(config.label)
    for migration in migrations:
        app_label, _, name = migration.partition(".")
        targets.append((app_label, name))
    # Django would migrate back to a target that an earlier one depends on.
    keys = dict.fromkeys(key for each in targets for key in graph.forwards_plan(each))
    state = executor.migrate(list(keys))
    state.clear_delayed_apps_cache()
    return state.apps


def create_permissions(release: StateApps) -> None:
    """Create the release's permissions and content types, as ``migrate`` does."""
    from django.contrib.auth import management  # It needs Django to be set up.

    for config in apps.get_app_configs():
        management.create_permissions(config, verbosity=0, apps=release)


def insert_rows(release: StateApps) -> None:
    """Give each table two rows with all values, and two with only the required ones."""
    factory = RowFactory(connection.alias)
    for model in release.get_models(include_auto_created=True):
        if model._meta.label in FILLED_BY_MIGRATE:
            continue
        if model._meta.proxy or not model._meta.managed:
            continue
        for full in (False, False, True, True):
            try:
                with transaction.atomic():
                    factory.create(model, next(factory.numbers), full=full)
            except (CannotMakeRow, DatabaseError) as error:
                # "pytest -s" shows this.
                sys.stdout.write(f"No row for {model._meta.label}: {error}\n")


def main(package: str, *migrations: str) -> None:
    django.setup()
    release = install(package, *migrations)
    create_permissions(release)
    insert_rows(release)


if __name__ == "__main__":
    main(*sys.argv[1:])
