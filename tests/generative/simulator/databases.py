"""Manage the simulator's databases and read their catalogs."""

import re
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import load_backend

# One line for each column, index, constraint, trigger and function.
Schema = Counter[str]

# Each query returns the name of a table, and a description of one of its parts. Indexes
# and constraints are described without their names, which depend on the earlier names
# of columns.
SCHEMA_QUERIES = {
    "sqlite": [
        # When a key becomes wider, Django rebuilds few of the tables that refer to it.
        # The type of a foreign key depends on whether its table was rebuilt since.
        """
        SELECT t.name, 'column', c.name,
            CASE WHEN c.name NOT GLOB '*_id' THEN lower(c.type) END,
            'not null', c."notnull",
            'default', nullif(c.dflt_value, 'NULL'), 'key', c.pk, 'generated', c.hidden
        FROM sqlite_master t, pragma_table_xinfo(t.name) c WHERE t.type = 'table'
        """,
        """
        SELECT t.name, 'index',
            (SELECT group_concat(name) FROM pragma_index_info(i.name)),
            'unique', i."unique",
            (SELECT substr(sql, instr(sql, 'WHERE')) FROM sqlite_master
                WHERE name = i.name AND i.partial)
        FROM sqlite_master t, pragma_index_list(t.name) i
        WHERE t.type = 'table' AND i.origin <> 'pk'
        """,
        """
        SELECT t.name, 'foreign key', k."from", k."table", k."to"
        FROM sqlite_master t, pragma_foreign_key_list(t.name) k WHERE t.type = 'table'
        """,
        "SELECT tbl_name, 'trigger', name FROM sqlite_master WHERE type = 'trigger'",
    ],
    "postgresql": [
        """
        SELECT relname, 'column', attname, format_type(atttypid, atttypmod),
            'not null', attnotnull,
            'default', pg_get_expr(adbin, adrelid), attidentity, attgenerated,
            col_description(attrelid, attnum)
        FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
        LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
        WHERE relnamespace = current_schema()::regnamespace AND relkind IN ('r', 'p')
            AND attnum > 0 AND NOT attisdropped
        """,
        """
        SELECT relname, 'index', substring(pg_get_indexdef(indexrelid) FROM 'USING .*'),
            'unique', indisunique, 'valid', indisvalid
        FROM pg_class JOIN pg_index ON indrelid = pg_class.oid
        WHERE relnamespace = current_schema()::regnamespace
        """,
        """
        SELECT conrelid::regclass::text, 'constraint', pg_get_constraintdef(oid),
            substring(conname FROM '^syzygy.*')
        FROM pg_constraint
        WHERE connamespace = current_schema()::regnamespace AND conparentid = 0
        """,
        # Plain Django's tables have no partitions, and a partition has nothing of
        # its own.
        """
        SELECT relname, 'is left over' FROM pg_class
        WHERE relnamespace = to_regnamespace('partitions')
            AND relkind = 'i' AND NOT relispartition
        UNION ALL
        SELECT 'partitions', conname FROM pg_constraint
        WHERE connamespace = to_regnamespace('partitions') AND contype <> 'n'
            AND (conislocal AND conparentid = 0 OR NOT convalidated)
        UNION ALL
        SELECT 'partitions', conname FROM pg_constraint
        WHERE conparentid <> 0 AND conname LIKE 'syzygy%'
        UNION ALL
        SELECT 'partitions', relname FROM pg_class
        WHERE relispartition AND relname LIKE 'syzygy%'
        """,
        "SELECT tgrelid::regclass::text, 'trigger', tgname FROM pg_trigger "
        "WHERE NOT tgisinternal",
        "SELECT '', 'function', proname FROM pg_proc "
        "WHERE pronamespace = current_schema()::regnamespace",
    ],
    "mysql": [
        # Django leaves the defaults of text and JSON columns behind, depending on the
        # way there.
        """
        SELECT table_name, 'column', column_name, column_type, 'null', is_nullable,
            'default',
            CASE WHEN data_type IN ('longtext', 'json')
                AND column_default NOT LIKE '%coalesce%'
                THEN NULL ELSE nullif(column_default, 'NULL') END,
            generation_expression, column_comment
        FROM information_schema.columns WHERE table_schema = database()
        """,
        # The server creates and drops indexes for foreign keys by itself.
        """
        SELECT table_name, 'index', group_concat(column_name ORDER BY seq_in_index),
            'not unique', non_unique
        FROM information_schema.statistics WHERE table_schema = database()
            AND (non_unique = 0 OR index_name LIKE '%\\_index\\_%')
        GROUP BY table_name, index_name, non_unique
        """,
        """
        SELECT table_name, 'foreign key', column_name, referenced_table_name
        FROM information_schema.key_column_usage
        WHERE table_schema = database() AND referenced_table_name IS NOT NULL
        """,
        """
        SELECT '', 'check', check_clause FROM information_schema.check_constraints
        WHERE constraint_schema = database() AND check_clause NOT LIKE 'json_valid%'
        """,
        """
        SELECT event_object_table, 'trigger', trigger_name
        FROM information_schema.triggers WHERE trigger_schema = database()
        """,
    ],
}

FIND_MISMATCHED_FOREIGN_KEYS = """
    SELECT conname FROM pg_constraint
    JOIN pg_attribute own ON (own.attrelid, own.attnum) = (conrelid, conkey[1])
    JOIN pg_attribute other ON (other.attrelid, other.attnum) = (confrelid, confkey[1])
    WHERE (own.atttypid, own.atttypmod) <> (other.atttypid, other.atttypmod)
"""
TABLE_SIZE = """
    SELECT pg_relation_size('{table}') + coalesce(sum(pg_relation_size(relid)), 0)
    FROM pg_partition_tree('{table}')
"""
# Syzygy uses online DDL and shadow columns for tables of more than a megabyte. Row
# versions that are rolled back take up that space, and no query has to read them.
ENLARGE_TABLE = """
    ALTER TABLE {table} ADD padding text, ALTER padding SET STORAGE PLAIN;
    DO $$ BEGIN
        WHILE ({size}) < 1100000 LOOP
            UPDATE {table} SET padding = repeat('x', 7000);
            EXIT WHEN NOT FOUND;
        END LOOP;
    END $$
"""


def is_project_table(table: str) -> bool:
    """Return whether a table is not the bookkeeping of Django, Syzygy or SQLite."""
    return not table.startswith(("django_", "syzygy_", "sqlite_"))


@dataclass(frozen=True)
class Snapshot:
    """All that a refusal or a faked migration has to leave unchanged."""

    schema: Schema
    rows: dict[str, Counter[str]]


class Database:
    """A database on the server under test, and a connection for inspecting it."""

    def __init__(self, name: str, folder: Path) -> None:
        """``folder`` is where SQLite keeps the file."""
        self.name = name
        self.settings: dict[str, Any] = {
            **connections.settings[DEFAULT_DB_ALIAS],
            "NAME": name,
        }
        self.vendor = connections[DEFAULT_DB_ALIAS].vendor
        if self.vendor == "sqlite":
            self.settings["NAME"] = str(folder / f"{name}.sqlite3")
        self.connection = self.connect(name)

    def connect(self, alias: str, **options: str) -> BaseDatabaseWrapper:
        """Return a new connection, which the ORM finds under the alias."""
        settings = {**self.settings, "OPTIONS": {**self.settings["OPTIONS"], **options}}
        backend = load_backend(settings["ENGINE"])
        connection: BaseDatabaseWrapper = backend.DatabaseWrapper(settings, alias)
        connections[alias] = connection
        return connection

    def create(self) -> None:
        """Create the database."""
        if self.vendor != "sqlite":
            self._execute_on_server(f"CREATE DATABASE {self.name}")

    def drop(self) -> None:
        """Drop the database."""
        self.connection.close()
        if self.vendor == "sqlite":
            Path(self.settings["NAME"]).unlink(missing_ok=True)
        elif self.vendor == "postgresql":
            self._execute_on_server(f"DROP DATABASE {self.name} WITH (FORCE)")
        else:
            self._execute_on_server(f"DROP DATABASE {self.name}")

    def reset(self) -> None:
        """Drop all tables."""
        if self.vendor == "postgresql":  # Faster than a new database.
            self.execute("DROP SCHEMA IF EXISTS public, partitions CASCADE")
            self.execute("CREATE SCHEMA public AUTHORIZATION pg_database_owner")
        else:
            self.drop()
            self.create()

    def _execute_on_server(self, sql: str) -> None:
        with (
            closing(self.connection.copy()) as connection,
            connection._nodb_cursor() as cursor,
        ):
            cursor.execute(sql)

    def execute(self, sql: str) -> None:
        """Run a statement."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql)

    def query_rows(self, sql: str) -> list[tuple[Any, ...]]:
        """Return the result of a query."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())

    def get_tables(self) -> list[str]:
        """Return the names of the project's tables."""
        return list(
            filter(is_project_table, self.connection.introspection.table_names())
        )

    def read_schema(self) -> Schema:
        """Return the schema of the project's tables."""
        parts = [
            row for sql in SCHEMA_QUERIES[self.vendor] for row in self.query_rows(sql)
        ]
        if self.vendor == "sqlite":  # Its catalog has check constraints only as text.
            tables = self.query_rows(
                "SELECT name, sql FROM sqlite_master WHERE type = 'table'"
            )
            for table, sql in tables:
                parts += [(table, check) for check in re.findall(r"CHECK \(.*?\)", sql)]
        return Counter(
            " ".join(map(str, part)) for part in parts if is_project_table(part[0])
        )

    def find_mismatched_foreign_keys(self) -> list[str]:
        """Return the foreign keys whose type isn't that of their target."""
        if self.vendor != "postgresql":  # MySQL rejects most, and SQLite ignores them.
            return []
        return [name for (name,) in self.query_rows(FIND_MISMATCHED_FOREIGN_KEYS)]

    def take_snapshot(self) -> Snapshot:
        """Return the schema and all rows of the project's tables."""
        rows = {}
        for table in self.get_tables():
            rows[table] = Counter(map(repr, self.query_rows(f"SELECT * FROM {table}")))
        return Snapshot(self.read_schema(), rows)

    def read_applied_migrations(self) -> set[tuple[str, str]]:
        """Return the app and the name of each migration that is recorded as applied."""
        return set(self.query_rows("SELECT app, name FROM django_migrations"))

    def enlarge_tables(self, tables: list[str]) -> None:
        """Make tables count as large, if they have rows. Only for PostgreSQL."""
        for table in tables:
            size_query = TABLE_SIZE.format(table=table)
            [(size,)] = self.query_rows(size_query)
            if size > 1_100_000:
                continue
            find_leaves = (
                f"SELECT relid::text FROM pg_partition_tree('{table}') WHERE isleaf"
            )
            for (leaf,) in self.query_rows(find_leaves) or [(table,)]:
                self.execute(f"ALTER TABLE {leaf} SET (autovacuum_enabled = false)")
            with transaction.atomic(self.connection.alias):
                self.execute(ENLARGE_TABLE.format(table=table, size=size_query))
                transaction.set_rollback(True, self.connection.alias)
