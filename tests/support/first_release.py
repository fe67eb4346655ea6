"""Apply the first migration of each app in a package, and all those of other apps.

    python -m tests.support.first_release PACKAGE

No signal is sent, because its receivers may need the package's current tables.
"""

import sys

import django
from django.apps import apps
from django.db import connection
from django.db.migrations.executor import MigrationExecutor


def main(package: str) -> None:
    django.setup()
    executor = MigrationExecutor(connection)
    graph = executor.loader.graph
    targets = []
    for config in apps.get_app_configs():
        if config.name.partition(".")[0] == package:
            targets += graph.root_nodes(config.label)
        else:
            targets += graph.leaf_nodes(config.label)
    # Django would migrate back to a target that an earlier one depends on.
    keys = dict.fromkeys(key for each in targets for key in graph.forwards_plan(each))
    executor.migrate(list(keys))


if __name__ == "__main__":
    main(*sys.argv[1:])
