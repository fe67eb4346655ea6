"""Read the database's schema and rows as text."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from django.db import DEFAULT_DB_ALIAS, connections

from tests.generative.simulator import databases
from tests.generative.simulator.databases import Schema
from tests.support.schema import JOURNAL

# The simulator's histories are too long to compare names. These cases aren't, except
# for the names of foreign keys, which the guarantees leave open.
POSTGRESQL_SCHEMA = """
    WITH tables AS (
        SELECT oid, relname FROM pg_class
        WHERE relnamespace = 'public'::regnamespace AND relkind = 'r'
    )
    SELECT relname, concat_ws(
        ' ', 'column', attname, format_type(atttypid, atttypmod),
        nullif(attcollation, 0)::regcollation, CASE WHEN attnotnull THEN 'NOT NULL' END,
        'DEFAULT ' || pg_get_expr(adbin, adrelid),
        'IDENTITY ' || nullif(attidentity::text, ''),
        'GENERATED ' || nullif(attgenerated::text, ''),
        'STORAGE ' || attstorage::text, 'COMMENT ' || col_description(attrelid, attnum)
    )
    FROM tables JOIN pg_attribute ON attrelid = tables.oid
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attnum > 0 AND NOT attisdropped
    UNION ALL
    SELECT relname, concat_ws(' ', 'table', obj_description(oid, 'pg_class'))
    FROM tables
    UNION ALL
    SELECT relname, concat_ws(
        ' ', 'index', pg_get_indexdef(indexrelid),
        CASE WHEN NOT indisvalid THEN 'INVALID' END
    )
    FROM tables JOIN pg_index ON indrelid = tables.oid
    UNION ALL
    SELECT relname, concat_ws(
        ' ', 'constraint',
        CASE WHEN contype <> 'f' OR conname LIKE 'syzygy%' THEN conname END,
        pg_get_constraintdef(pg_constraint.oid)
    )
    FROM tables JOIN pg_constraint ON conrelid = tables.oid
    UNION ALL
    SELECT relname, 'trigger ' || tgname
    FROM tables JOIN pg_trigger ON tgrelid = tables.oid WHERE NOT tgisinternal
    UNION ALL
    SELECT regexp_replace(sequencename, '_id_seq$', ''),
        concat_ws(' ', 'sequence', sequencename, data_type, max_value)
    FROM pg_sequences
    UNION ALL
    SELECT 'public', 'function ' || proname
    FROM pg_proc WHERE pronamespace = 'public'::regnamespace
    UNION ALL
    SELECT 'database', 'extension ' || extname FROM pg_extension
    UNION ALL
    SELECT 'database', 'collation ' || collname
    FROM pg_collation WHERE collnamespace = 'public'::regnamespace
"""
POSTGRESQL_SEQUENCES = """
    SELECT sequencename, last_value FROM pg_sequences WHERE sequencename LIKE 'shop%'
"""
SQLITE_SCHEMA = "SELECT tbl_name, type, sql FROM sqlite_master WHERE sql IS NOT NULL"
# What precedes the definition of a column or a constraint in SQLite's CREATE TABLE.
SQLITE_SEPARATOR = re.compile(r', (?="\w+" [a-zA-Z]|CONSTRAINT|PRIMARY KEY)')
# What only depends on the way to a schema. The collation implies the character set.
MYSQL_NOISE = re.compile(
    r"CONSTRAINT `(?!syzygy)\w+` (?=FOREIGN)| DEFAULT NULL| AUTO_INCREMENT=\d+"
    r"| CHARACTER SET \w+(?= COLLATE )"
)
AS_TEXT = {
    "sqlite": "nullif(quote({}), 'NULL')",
    "postgresql": "{}::text",
    "mysql": "CAST({} AS char)",
}


class Cell(NamedTuple):
    """The place of a value. ``row`` is the row's ``n``, because its key can change."""

    table: str
    row: str
    column: str

    def __str__(self) -> str:
        return f"{self.table}.{self.column} of row {self.row}"


@dataclass(frozen=True)
class Snapshot:
    """All that the project has in the database."""

    schema: Schema
    values: dict[Cell, str | None]
    # The last number that each sequence of PostgreSQL has given out.
    sequences: dict[str, int | None]

    @cached_property
    def columns(self) -> set[tuple[str, str]]:
        """The table and the name of each column that has rows."""
        return {(cell.table, cell.column) for cell in self.values}


def _is_compared(table: str) -> bool:
    return table not in JOURNAL and not table.startswith(("django_", "sqlite_"))


class Database(databases.Database):
    """The default database, which Django and Syzygy migrate in turn."""

    def __init__(self, name: str, folder: Path) -> None:
        super().__init__(name, folder)
        self.reconnect()
        connections.settings[DEFAULT_DB_ALIAS] = self.settings

    def reconnect(self) -> None:
        """Replace the connection, as the end of a process would."""
        self.connection.close()
        self.connection = self.connect(DEFAULT_DB_ALIAS)

    def save(self) -> bytes | None:
        """Return a backup, or ``None`` on a server, where that would save no time."""
        if self.vendor != "sqlite":
            return None
        return Path(self.settings["NAME"]).read_bytes()

    def restore(self, backup: bytes) -> None:
        """Replace the database by a backup."""
        self.connection.close()
        Path(self.settings["NAME"]).write_bytes(backup)

    def read_snapshot(self) -> Snapshot:
        """Return the schema and the rows, without the journal."""
        tables = list(filter(_is_compared, self.connection.introspection.table_names()))
        schema = Counter(
            f"{table}: {line}"
            for table, line in self._describe(tables)
            if _is_compared(table)
        )
        values = {}
        for table in tables:
            values.update(self._read_values(table))
        return Snapshot(schema, values, self._read_sequences())

    @contextmanager
    def keeping_sequences(self) -> Iterator[None]:
        """Give back the numbers that the block takes, which a rollback doesn't do."""
        before = self._read_sequences()
        yield
        for name, number in self._read_sequences().items():
            if before[name] not in {None, number}:
                self.execute(f"SELECT setval('{name}', {before[name]})")

    def _read_sequences(self) -> dict[str, Any]:
        if self.vendor != "postgresql":
            return {}
        return dict(self.query_rows(POSTGRESQL_SEQUENCES))

    def _describe(self, tables: list[str]) -> Iterator[tuple[str, ...]]:
        """Yield a table's name and a line for each column, index and so on."""
        if self.vendor == "postgresql":
            yield from self.query_rows(POSTGRESQL_SCHEMA)
        elif self.vendor == "mysql":
            yield from self._describe_on_mysql(tables)
        else:
            yield from self._describe_on_sqlite()

    def _describe_on_mysql(self, tables: list[str]) -> Iterator[tuple[str, str]]:
        for trigger, _event, table, *_ in self.query_rows("SHOW TRIGGERS"):
            yield table, f"trigger {trigger}"
        for table in tables:
            [(_, sql)] = self.query_rows(f"SHOW CREATE TABLE {table}")
            for line in MYSQL_NOISE.sub("", sql).splitlines():
                yield table, line.strip(" ,")

    def _describe_on_sqlite(self) -> Iterator[tuple[str, str]]:
        for table, kind, sql in self.query_rows(SQLITE_SCHEMA):
            if kind == "table":
                _, _, definitions = sql.removesuffix(")").partition("(")
                for line in SQLITE_SEPARATOR.split(definitions):
                    yield table, line
            else:
                yield table, sql

    def _read_values(self, table: str) -> dict[Cell, str | None]:
        with self.connection.cursor() as cursor:
            cursor.execute(f"SELECT * FROM {table} LIMIT 0")
            columns = [column[0] for column in cursor.description]
        quoted_columns = map(self.connection.ops.quote_name, columns)
        texts = ", ".join(map(AS_TEXT[self.vendor].format, quoted_columns))
        values = {}
        for row in self.query_rows(f"SELECT {texts} FROM {table}"):
            by_column = dict(zip(columns, row, strict=True))
            # A join table and the table of a child model have no n.
            identity = by_column.get("n") or by_column.get("size") or by_column["id"]
            for column, value in by_column.items():
                values[Cell(table, identity, column)] = value
        return values
