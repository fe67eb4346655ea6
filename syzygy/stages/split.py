"""A migration that runs in two parts: one before the rollout, the rest after it.

It is a third party's, or it converts fields. In the graph, the first part is a migration of its
own. Django's table has no row for it: the journal records which operations have run.
"""

from collections.abc import Collection, Container
from copy import copy
from typing import Any

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph

from syzygy.stages.ordering import Key

# It begins the name, so that "migrate APP 0003" matches only the whole migration.
_PREFIX = "first part of "


class FirstPart(Migration):
    """The part that runs before the rollout: the operations at ``positions`` in the whole."""

    stage = "pre_deploy"  # Undone, it isn't split again.

    def __init__(self, whole: Migration, positions: Collection[int]) -> None:
        super().__init__(f"{_PREFIX}{whole.name}", whole.app_label)
        self.atomic = whole.atomic
        self.positions = sorted(positions)
        self.operations = [whole.operations[position] for position in self.positions]

    def __str__(self) -> str:
        """Return the name of the whole migration, and that this is a part of it."""
        return f"{self.app_label}.{self.name.removeprefix(_PREFIX)} (first part)"


def split(graph: MigrationGraph, key: Key, positions: Collection[int]) -> Key:
    """Move the operations at these positions into a migration that runs first. Return its key."""
    whole: Any = graph.nodes[key]
    first, first_key = FirstPart(whole, positions), get_first_part_key(key)
    rest = copy(whole)
    rest.operations = [
        operation
        for position, operation in enumerate(whole.operations)
        if position not in positions
    ]
    graph.nodes[key] = rest
    graph.add_node(first_key, first)
    for parent in list(graph.node_map[key].parents):
        graph.add_dependency(first, first_key, parent.key)
    graph.add_dependency(rest, key, first_key)
    return first_key


def get_first_part_key(key: Key) -> Key:
    """Return the key that the first part of a migration has in the graph."""
    return key[0], f"{_PREFIX}{key[1]}"


def get_whole_key(key: Key) -> Key:
    """Return the key of the migration that a first part belongs to, and any other key as it is."""
    return key[0], key[1].removeprefix(_PREFIX)


def get_key(migration: Migration) -> Key:
    """Return the key under which the journal has a migration. Both parts have that of the whole."""
    return get_whole_key((migration.app_label, migration.name))


def is_applied(key: Key, applied: Container[Key]) -> bool:
    """Return whether a migration is applied, or all of the one that it is the first part of."""
    return key in applied or get_whole_key(key) in applied
