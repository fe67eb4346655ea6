"""The SQL that builds indexes and constraints one partition at a time.

PostgreSQL can't build an index of a partitioned table concurrently, and before version
18 it can't add a foreign key to one as NOT VALID. But if each partition has a matching
object already, Django's statement only attaches these, and reads no rows. See
"Partition Maintenance" in its manual.

The names of tables in this module are quoted.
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
# A partition that is a foreign table has no indexes, and its constraints aren't
# validated.
_FIND_PARTITIONS = """
    SELECT
        CASE WHEN pg_table_is_visible(relid) THEN '' ELSE '"' || nspname || '".' END
        || '"' || relname || '"'
    FROM pg_partition_tree(to_regclass(%s))
    JOIN pg_class c ON c.oid = relid
    JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'r' ORDER BY 1
"""
# The prebuilt indexes of a table's partitions that are attached to an index of the
# table. The columns are the fields of _AttachedIndex.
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
# A foreign key has a constraint for each partition that it refers to. Since PostgreSQL
# 18, their names are that of the foreign key and a number.
_FIND_DERIVED_CONSTRAINTS = """
    SELECT conname FROM pg_constraint
    WHERE conrelid = to_regclass(%s) AND starts_with(conname, %s)
"""


class _AttachedIndex(NamedTuple):
    """A prebuilt index of a partition."""

    name: str
    partition: str  # Unquoted.
    schema_oid: int
    columns: str  # Joined by underscores.
    is_constraint: bool


def is_partitioned(backend: Backend, table: str) -> bool:
    """Return whether a table is partitioned, even if it has no partitions yet."""
    return bool(backend.query_value(_IS_PARTITIONED, table))


def find_partitions(backend: Backend, table: str) -> list[str]:
    """Return the partitions that store the rows of a table, at any depth."""
    return backend.query_values(_FIND_PARTITIONS, table)


def validate_one_by_one(build_plan: BuildPlan, partitions: Sequence[str]) -> BuildPlan:
    """Return a build plan that first validates a constraint on each partition.

    ``build_plan`` is that of a check or of NOT NULL on the partitioned table.
    """
    return BuildPlan(
        replace(build_plan.build, partitions=partitions), build_plan.finish
    )


def is_inherited(editor: BaseDatabaseSchemaEditor, statement: Statement) -> bool:
    """Return whether a statement adds a check or NOT NULL, which partitions inherit.

    An index or a foreign key has to be built on each partition instead.
    """
    return statement.template in {editor.sql_create_check, editor.sql_alter_column}


def get_build_plan(
    editor: BaseDatabaseSchemaEditor, statement: Statement, partition: str
) -> BuildPlan:
    """Return what to build on a partition, so that Django's statement can attach it.

    Raises ``ValueError`` if the statement has nothing to build.
    """
    placeholders = {**statement.placeholders, "table": partition}
    on_partition = Statement.from_template(statement.template, placeholders)
    build_plan = online.get_build_plan(editor, on_partition, shadow_columns={})
    if build_plan is None:
        raise ValueError(f"Nothing can be built for {statement.sql}")
    build = build_plan.build
    if not build.is_index:
        # The foreign key of a partition has the same name as that of the table.
        return build_plan
    if statement.template != editor.sql_create_unique:
        return BuildPlan(build, finish=[])
    # A unique constraint takes over only an index that belongs to a constraint.
    name = build.temporary_name
    deferrable = statement.get_placeholder("deferrable")
    add_constraint = (
        f"ALTER TABLE {partition} ADD CONSTRAINT {name} "
        f"UNIQUE USING INDEX {name}{deferrable}"
    )
    return BuildPlan(build, finish=[add_constraint])


def get_rename_indexes_sql(backend: Backend, table: str) -> Iterator[str]:
    """Yield the statements that give the attached indexes PostgreSQL's default names.

    Run each statement before you ask for the next one, because the names must differ.
    """
    for row in backend.query_rows(_FIND_ATTACHED_INDEXES, table, PREBUILT_PREFIX):
        index = _AttachedIndex(*row)
        new_name = _find_free_name(backend, index)
        yield f'ALTER INDEX {index.name} RENAME TO "{new_name}"'


def _find_free_name(backend: Backend, index: _AttachedIndex) -> str:
    """Return the default name of an index, with a number if that name is taken."""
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
    """Yield the statements that rename the derived constraints of a foreign key.

    Only a foreign key to a partitioned table has such constraints.
    """
    table = build.table
    foreign_key = unquote(build.name)
    prefix = f"{build.temporary_name}_"
    for old_name in backend.query_values(_FIND_DERIVED_CONSTRAINTS, table, prefix):
        number = old_name.removeprefix(prefix)
        new_name = make_name(foreign_key, "", suffix=number)
        yield f'ALTER TABLE {table} RENAME CONSTRAINT {old_name} TO "{new_name}"'


def make_name(first: str, second: str, suffix: str) -> str:
    """Join the words of a name as PostgreSQL does.

    The longer of ``first`` and ``second`` is shortened until the name fits.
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
