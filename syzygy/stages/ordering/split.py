"""Run a migration in two parts, one before the rollout and one after.

Only third-party migrations and those that contain ``ConvertFields`` are split. The
first part appears in the graph as a separate migration, but doesn't get a row in
``django_migrations``. Its operations are recorded in Syzygy's own tables (the journal)
instead.
"""

from collections.abc import Collection, Container
from copy import copy

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph

from syzygy.analysis.graph import MigrationKey, copy_graph, get_migration

# The first part of a split migration is named "first part of 0003_name". Django finds
# migrations by how their names start, so with a suffix, "migrate APP 0003" would match
# the first part as well as the original migration.
_PREFIX = "first part of "


class FirstPart(Migration):
    """The pre-deploy part of the migration ``whole``."""

    # A migration that declares its stage is never split. Declare one here so that this
    # part isn't split again when it's unapplied.
    stage = "pre_deploy"

    def __init__(self, whole: Migration, positions: Collection[int]) -> None:
        super().__init__(f"{_PREFIX}{whole.name}", whole.app_label)
        # The stubs declare "atomic" as a ClassVar.
        self.atomic = whole.atomic  # type: ignore[misc]
        # The positions of this part's operations in the whole migration.
        self.positions = sorted(positions)
        self.operations = [whole.operations[position] for position in self.positions]

    def __str__(self) -> str:
        """Return the name of the whole migration, followed by "(first part)"."""
        whole_name = self.name.removeprefix(_PREFIX)
        return f"{self.app_label}.{whole_name} (first part)"


def split(
    graph: MigrationGraph, key: MigrationKey, positions: Collection[int]
) -> MigrationGraph:
    """Return a copy of the graph with one migration split in two.

    The first part gets the operations at ``positions``. The original is replaced by a
    copy that has the remaining operations and depends on the first part.
    """
    graph = copy_graph(graph)
    migration = get_migration(graph, key)
    first_part = FirstPart(migration, positions)
    first_key = get_first_part_key(key)
    second_part = copy(migration)
    second_part.operations = [
        operation
        for position, operation in enumerate(migration.operations)
        if position not in positions
    ]
    graph.nodes[key] = second_part
    graph.add_node(first_key, first_part)
    parents = list(graph.node_map[key].parents)
    for parent in parents:
        graph.add_dependency(first_part, first_key, parent.key)
    graph.add_dependency(second_part, key, first_key)
    return graph


def get_first_part_key(key: MigrationKey) -> MigrationKey:
    """Return the graph key for the pre-deploy part of a migration that's split."""
    app_label, name = key
    return app_label, f"{_PREFIX}{name}"


def get_whole_key(key: MigrationKey) -> MigrationKey:
    """Return the original migration's key, given the key of its pre-deploy part.

    Any other key is returned unchanged.
    """
    app_label, name = key
    return app_label, name.removeprefix(_PREFIX)


def get_key(migration: Migration) -> MigrationKey:
    """Return the key that a migration is recorded under in the journal.

    If a migration is split in two, both parts use the original migration's key.
    """
    return get_whole_key((migration.app_label, migration.name))


def is_applied(key: MigrationKey, applied: Container[MigrationKey]) -> bool:
    """Return whether a migration is applied.

    The pre-deploy part of a split migration also counts as applied if the whole
    migration is.
    """
    return key in applied or get_whole_key(key) in applied


def get_graph_key(migration: Migration) -> MigrationKey:
    """Return the key of a migration's node in the graph.

    If a migration is split in two, each part has its own node and key. Compare
    ``get_key()``, which returns the key that both parts share in the journal.
    """
    return migration.app_label, migration.name
