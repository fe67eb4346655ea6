"""Turn empty PostgreSQL tables into partitioned ones, as an administrator would."""

from django.db.backends.utils import CursorWrapper

from tests.generative.simulator.databases import Database

# The statements that create the indexes and constraints of a table, and the foreign
# keys to it.
FIND_DEFINITIONS = """
    SELECT format('ALTER TABLE %%s ADD CONSTRAINT %%I %%s',
        conrelid::regclass, conname, pg_get_constraintdef(oid)), contype = 'f'
    FROM pg_constraint
    WHERE %(table)s::regclass IN (conrelid, confrelid)
        AND contype <> 'n' AND conparentid = 0
    UNION ALL
    SELECT pg_get_indexdef(indexrelid), false FROM pg_index
    WHERE indrelid = %(table)s::regclass AND NOT indisprimary
    ORDER BY 2
"""
FIND_JOIN_TABLES = (
    "SELECT indrelid::regclass::text FROM pg_index "
    "WHERE indisunique AND NOT indisprimary"
)


def get_partition_sql(cursor: CursorWrapper, table: str, count: int) -> list[str]:
    """Return the SQL that replaces an empty table with one partitioned by its key."""
    cursor.execute(FIND_DEFINITIONS, {"table": table})
    definitions = [definition for definition, _ in cursor.fetchall()]
    key = cursor.db.introspection.get_primary_key_column(cursor, table)
    partitions = [
        f"CREATE TABLE partitions.{table}_{number} PARTITION OF {table} "
        f"FOR VALUES WITH (MODULUS {count}, REMAINDER {number})"
        for number in range(count)
    ]
    return [
        "CREATE SCHEMA IF NOT EXISTS partitions",
        # That frees the names of its objects.
        f"ALTER TABLE {table} SET SCHEMA partitions",
        f"CREATE TABLE {table} (LIKE partitions.{table} INCLUDING ALL "
        f"EXCLUDING INDEXES EXCLUDING CONSTRAINTS) PARTITION BY HASH ({key})",
        f"DROP TABLE partitions.{table} CASCADE",
        *partitions,
        *definitions,
    ]


def partition_tables(database: Database) -> None:
    """Partition all tables but join tables, whose unique constraints forbid it."""
    join_tables = {table for (table,) in database.query_rows(FIND_JOIN_TABLES)}
    with database.connection.cursor() as cursor:
        for table in sorted(set(database.get_tables()) - join_tables):
            for statement in get_partition_sql(cursor, table, count=2):
                cursor.execute(statement)
