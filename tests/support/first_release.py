"""Set up a database for a package's first release and put rows in its tables.

    python -m tests.support.first_release PACKAGE [APP.MIGRATION...]

This applies the first migration of each app in the package, all migrations of other
apps, and any migrations given as arguments. It doesn't send the migration signals,
because their receivers may need tables from the package's current version.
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
    """Return a value for viewflow's token field, which can't save a plain string."""
    return field.to_python(f"start/{number}")


def install(package: str, *migrations: str) -> StateApps:
    """Apply the first release's migrations and return its historical models."""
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
    # List the targets in dependency order. If a target came after one that depends on
    # it, Django would migrate backwards to it.
    keys = dict.fromkeys(key for each in targets for key in graph.forwards_plan(each))
    state = executor.migrate(list(keys))
    state.clear_delayed_apps_cache()
    return state.apps


def create_permissions(release: StateApps) -> None:
    """Create the release's permissions and content types, as ``migrate`` does."""
    from django.contrib.auth import management  # Requires django.setup().

    for config in apps.get_app_configs():
        management.create_permissions(config, verbosity=0, apps=release)


def insert_rows(release: StateApps) -> None:
    """Insert two rows per table with only required values, and two with all values."""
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
                # Run "pytest -s" to see this.
                sys.stdout.write(f"No row for {model._meta.label}: {error}\n")


def main(package: str, *migrations: str) -> None:
    django.setup()
    release = install(package, *migrations)
    create_permissions(release)
    insert_rows(release)


if __name__ == "__main__":
    main(*sys.argv[1:])
