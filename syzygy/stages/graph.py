"""Look up migrations in a migration graph."""

from collections.abc import Iterable
from typing import TypeAlias, cast

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph

from syzygy import conf

# The app label and the name of a migration.
MigrationKey: TypeAlias = tuple[str, str]


def get_migration(graph: MigrationGraph, key: MigrationKey) -> Migration:
    """Return a migration of a graph."""
    # A node is None only while the loader builds the graph.
    return cast("Migration", graph.nodes[key])


def get_ancestry(
    graph: MigrationGraph, targets: Iterable[MigrationKey]
) -> list[MigrationKey]:
    """Return the targets and all their dependencies, in Django's order."""
    keys = []
    for target in targets:
        keys += graph.forwards_plan(target)
    return list(dict.fromkeys(keys))  # Without duplicates.


def find_exempt_migrations(graph: MigrationGraph) -> set[MigrationKey]:
    """Return the migrations that need no stage.

    These are the migrations up to ``MIGRATION_STAGES_BASELINE``, and squashed
    migrations: a database that is in use applies the migrations that they replace
    instead.
    """
    names_by_app = conf.get("MIGRATION_STAGES_BASELINE")
    baseline = set(names_by_app.items())
    squashed = set()
    baseline_nodes = []
    for key in graph.nodes:
        replaced = get_migration(graph, key).replaces
        if replaced:
            squashed.add(key)
        if key in baseline or baseline.intersection(replaced):
            baseline_nodes.append(key)
    up_to_baseline = get_ancestry(graph, baseline_nodes)
    return squashed.union(up_to_baseline)
