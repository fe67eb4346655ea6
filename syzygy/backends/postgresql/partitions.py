"""The SQL that builds indexes and constraints of a partitioned table, one partition at a time.

PostgreSQL can't build an index of a partitioned table concurrently, and before version
18 it can't add a foreign key to one as NOT VALID. But if each partition has a matching
object already, Django's statement only attaches these, and reads no rows. See
"Partition Maintenance" in its manual.

The names of tables in this module are quoted.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from typing import Any

from syzygy.backends.base import PREBUILT_PREFIX, Backend
from syzygy.backends.postgresql import online
from syzygy.backends.postgresql.online import Recipe
from syzygy.backends.statements import Statement, unquote

MAX_NAME_BYTES = 63

_IS_PARTITIONED = "SELECT relkind = 'p' FROM pg_class WHERE oid = to_regclass(%s)"
# A partition that is a foreign table has no indexes, and its constraints aren't
# validated.
_FIND_PARTITIONS = """
    SELECT CASE WHEN pg_table_is_visible(relid) THEN '' ELSE '"' || nspname || '".' END
        || '"' || relname || '"'
    FROM pg_partition_tree(to_regclass(%s))
    JOIN pg_class c ON c.oid = relid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'r' ORDER BY 1
"""
# The prebuilt indexes of a table's partitions that are attached to an index of the
# table.
_FIND_ATTACHED_INDEXES = """
    SELECT indexrelid::regclass::text, partition.relname, partition.relnamespace,
        (SELECT string_agg(attname, '_' ORDER BY attnum) FROM pg_attribute
            WHERE attrelid = indexrelid),
        EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid AND contype = 'u')
    FROM pg_partition_tree(to_regclass(%s))
    JOIN pg_class partition ON partition.oid = relid
    JOIN pg_index ON indrelid = relid JOIN pg_class index ON index.oid = indexrelid
    WHERE index.relispartition AND starts_with(index.relname, %s) ORDER BY indexrelid
"""
_IS_NAME_TAKEN = "SELECT 1 FROM pg_class WHERE relnamespace = %s::oid AND relname = %s"
# A foreign key has a constraint for each partition that it refers to. Since PostgreSQL
# 18, their names are that of the foreign key and a number.
_FIND_DERIVED_CONSTRAINTS = """
    SELECT conname FROM pg_constraint WHERE conrelid = to_regclass(%s) AND starts_with(conname, %s)
"""


def is_partitioned(backend: Backend, table: str) -> bool:
    """Return whether a table is partitioned, even if it has no partitions yet."""
    return bool(backend.query_value(_IS_PARTITIONED, table))


def find_partitions(backend: Backend, table: str) -> list[str]:
    """Return the partitions that hold the rows of a table, at any depth."""
    return [name for (name,) in backend.query_rows(_FIND_PARTITIONS, table)]


def validate_one_by_one(recipe: Recipe, partitions: Sequence[str]) -> Recipe:
    """Return the recipe of a check or of NOT NULL, which the partitions inherit from the table."""
    builds = [replace(build, partitions=partitions) for build in recipe.builds]
    return Recipe(builds, recipe.finish)


def is_inherited(editor: Any, statement: Statement) -> bool:
    """Return whether a statement adds a check or NOT NULL, and not an index or a foreign key."""
    return statement.template in {editor.sql_create_check, editor.sql_alter_column}


def get_recipe(editor: Any, statement: Statement, partition: str) -> Recipe:
    """Return what to build on a partition, and what makes it ready for Django's statement."""
    recipe = online.get_recipe(
        editor, statement.template, {**statement.parts, "table": partition}, {}
    )
    if recipe is None:
        raise ValueError(f"Nothing can be built for {statement.sql}")
    [build] = recipe.builds
    # The foreign key of a partition has the name of the table's.
    if not build.is_index:
        return recipe
    if statement.template != editor.sql_create_unique:
        return Recipe([build], [])
    # A unique constraint adopts only an index that belongs to a constraint.
    name = build.temporary_name
    constraint = f"{name} UNIQUE USING INDEX {name}{statement.get('deferrable')}"
    return Recipe([build], [f"ALTER TABLE {partition} ADD CONSTRAINT {constraint}"])


def get_rename_indexes_sql(backend: Backend, table: str) -> Iterator[str]:
    """Yield what gives each attached index the name that PostgreSQL would have chosen for it.

    Run each statement before you ask for the next one, as the names must differ.
    """
    indexes = backend.query_rows(_FIND_ATTACHED_INDEXES, table, PREBUILT_PREFIX)
    for index, partition, schema, columns, is_constraint in indexes:
        for attempt in count():
            suffix = f"{'key' if is_constraint else 'idx'}{attempt or ''}"
            name = _make_name(partition, columns, suffix)
            if not backend.query_rows(_IS_NAME_TAKEN, schema, name):
                yield f'ALTER INDEX {index} RENAME TO "{name}"'
                break


def get_rename_derived_sql(backend: Backend, build: online.Build) -> Iterator[str]:
    """Yield what renames the constraints that a foreign key to a partitioned table has created."""
    prefix = f"{build.temporary_name}_"
    for (derived,) in backend.query_rows(
        _FIND_DERIVED_CONSTRAINTS, build.table, prefix
    ):
        name = _make_name(unquote(build.name), "", derived.removeprefix(prefix))
        yield f'ALTER TABLE {build.table} RENAME CONSTRAINT {derived} TO "{name}"'


def _make_name(first: str, second: str, suffix: str) -> str:
    """Join the parts of a name as PostgreSQL does: the longer one is shortened until it fits."""
    while True:
        name = "_".join(filter(None, [first, second, suffix]))
        if len(name.encode()) <= MAX_NAME_BYTES:
            return name
        if len(first.encode()) > len(second.encode()):
            first = first[:-1]
        else:
            second = second[:-1]
