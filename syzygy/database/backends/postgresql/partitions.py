"""Build indexes and constraints on a partitioned table, one partition at a time.

PostgreSQL can't build an index concurrently on a partitioned table, and before version
18 it can't add a NOT VALID foreign key to one. However, if every partition already has
a matching index or constraint, Django's statement just attaches them without reading
any rows. See "Partition Maintenance" in the PostgreSQL manual.

Table names in this module are quoted.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from syzygy.analysis.sql.text import unquote
from syzygy.database.backends.base import PREBUILT_PREFIX, Backend
from syzygy.database.backends.postgresql import online
from syzygy.database.backends.postgresql.online import BuildPlan
from syzygy.database.backends.statements import Statement

MAX_NAME_BYTES = 63

_IS_PARTITIONED = "SELECT relkind = 'p' FROM pg_class WHERE oid = to_regclass(%s)"
# Find a table's leaf partitions. Skip those that are foreign tables, since they have no
# indexes and PostgreSQL doesn't validate their constraints.
_FIND_PARTITIONS = """
    SELECT
        CASE WHEN pg_table_is_visible(relid) THEN '' ELSE '"' || nspname || '".' END
        || '"' || relname || '"'
    FROM pg_partition_tree(to_regclass(%s))
    JOIN pg_class c ON c.oid = relid
    JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'r' ORDER BY 1
"""
# Find the indexes that were prebuilt on a table's partitions and have since been
# attached to an index on the table. The columns match the fields of _AttachedIndex.
_FIND_ATTACHED_INDEXES = """
    SELECT
        indexrelid::regclass::text,
        partition.relname,
        partition.relnamespace,
        (SELECT string_agg(attname, '_' ORDER BY attnum) FROM pg_attribute
            WHERE attrelid = indexrelid),
        EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid AND contype = 'u')
    FROM pg_partition_tree(to_regclass(%s))
    JOIN pg_class partition ON partition.oid = relid
    JOIN pg_index ON indrelid = relid
    JOIN pg_class index ON index.oid = indexrelid
    WHERE index.relispartition AND starts_with(index.relname, %s)
    ORDER BY indexrelid
"""
_IS_NAME_TAKEN = "SELECT 1 FROM pg_class WHERE relnamespace = %s::oid AND relname = %s"
# Find the constraints that PostgreSQL derives from a foreign key to a partitioned
# table, one per partition. Since PostgreSQL 18, they're named after the foreign key,
# with a number appended.
_FIND_DERIVED_CONSTRAINTS = """
    SELECT conname FROM pg_constraint
    WHERE conrelid = to_regclass(%s) AND starts_with(conname, %s)
"""


class _AttachedIndex(NamedTuple):
    """A partition's index, built in advance and now attached to the parent's index."""

    name: str
    partition: str  # Unquoted.
    schema_oid: int
    columns: str  # Joined by underscores.
    is_constraint: bool


def is_partitioned(backend: Backend, table: str) -> bool:
    """Return whether a table is partitioned, even if it has no partitions yet."""
    return bool(backend.query_value(_IS_PARTITIONED, table))


def find_partitions(backend: Backend, table: str) -> list[str]:
    """Return a table's leaf partitions (those that store rows), at any depth."""
    return backend.query_values(_FIND_PARTITIONS, table)


def validate_one_by_one(build_plan: BuildPlan, partitions: Sequence[str]) -> BuildPlan:
    """Return a copy of a build plan that validates each partition separately first.

    ``build_plan`` must add a check constraint or NOT NULL to the partitioned table.
    """
    return BuildPlan(
        replace(build_plan.build, partitions=partitions), build_plan.finish
    )


def is_inherited(editor: BaseDatabaseSchemaEditor, statement: Statement) -> bool:
    """Return whether a statement adds a check or NOT NULL, which partitions inherit.

    Indexes and foreign keys have to be built on each partition instead.
    """
    return statement.template in {editor.sql_create_check, editor.sql_alter_column}


def get_build_plan(
    editor: BaseDatabaseSchemaEditor,
    statement: Statement,
    partition: str,
    shadow_columns: online.ShadowColumns,
) -> BuildPlan:
    """Return a plan to build a statement's index or foreign key on one partition.

    When Django's statement later runs on the parent table, it attaches the partition's
    index or foreign key instead of building a new one. Raise ``ValueError`` if the
    statement doesn't create anything that can be built in advance.

    A partition has no shadow columns, but a foreign key may have to reference one.
    """
    placeholders = {**statement.placeholders, "table": partition}
    on_partition = Statement.from_template(statement.template, placeholders)
    build_plan = online.get_build_plan(editor, on_partition, shadow_columns)
    if build_plan is None:
        raise ValueError(f"Nothing can be built for {statement.sql}")
    build = build_plan.build
    if not build.is_index:
        # A foreign key is built under a temporary name. Keep the plan's ``finish`` SQL,
        # which renames it to match the parent table's foreign key.
        return build_plan
    if statement.template != editor.sql_create_unique:
        return BuildPlan(build, finish=[])
    # The parent's unique constraint will only attach an index that already backs a
    # constraint, so add a unique constraint to the partition.
    name = build.temporary_name
    deferrable = statement.get_placeholder("deferrable")
    add_constraint = (
        f"ALTER TABLE {partition} ADD CONSTRAINT {name} "
        f"UNIQUE USING INDEX {name}{deferrable}"
    )
    return BuildPlan(build, finish=[add_constraint])


def get_rename_indexes_sql(backend: Backend, table: str) -> Iterator[str]:
    """Yield statements that give the partitions' indexes PostgreSQL's default names.

    This covers indexes that were built under a temporary name and have since been
    attached to an index on ``table``. Run each statement before fetching the next, or
    two indexes may get the same name.
    """
    for row in backend.query_rows(_FIND_ATTACHED_INDEXES, table, PREBUILT_PREFIX):
        index = _AttachedIndex(*row)
        new_name = _find_free_name(backend, index)
        yield f'ALTER INDEX {index.name} RENAME TO "{new_name}"'


def _find_free_name(backend: Backend, index: _AttachedIndex) -> str:
    """Return an index's default name, adding a number if it's already taken."""
    kind = "key" if index.is_constraint else "idx"
    suffix = kind
    number = 0
    while True:
        name = make_name(index.partition, index.columns, suffix)
        is_taken = backend.query_rows(_IS_NAME_TAKEN, index.schema_oid, name)
        if not is_taken:
            return name
        number += 1
        suffix = f"{kind}{number}"


def get_rename_derived_sql(backend: Backend, build: online.Build) -> Iterator[str]:
    """Yield SQL to rename the per-partition constraints of a foreign key.

    If a foreign key points to a partitioned table, PostgreSQL derives a constraint from
    it for each partition. The derived constraints may still be named after the foreign
    key's temporary name, so rename them to match its final name.
    """
    table = build.table
    foreign_key = unquote(build.name)
    prefix = f"{build.temporary_name}_"
    for old_name in backend.query_values(_FIND_DERIVED_CONSTRAINTS, table, prefix):
        number = old_name.removeprefix(prefix)
        new_name = make_name(foreign_key, "", suffix=number)
        yield f'ALTER TABLE {table} RENAME CONSTRAINT {old_name} TO "{new_name}"'


def make_name(first: str, second: str, suffix: str) -> str:
    """Build an object name the way PostgreSQL does, such as "shop_product_sku_key".

    The parts are joined with underscores. The longer of ``first`` and ``second`` is
    truncated until the name fits in ``MAX_NAME_BYTES``.
    """
    while True:
        words = [word for word in (first, second, suffix) if word]
        name = "_".join(words)
        if len(name.encode()) <= MAX_NAME_BYTES:
            return name
        if len(first.encode()) > len(second.encode()):
            first = first[:-1]
        else:
            second = second[:-1]
