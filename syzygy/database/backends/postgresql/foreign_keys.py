"""Find the tables that get locked when a statement drops a foreign key.

Dropping a foreign key also locks the table it points to, even though the SQL doesn't
mention that table. For example, dropping shop_order.customer_id locks shop_customer.
"""

from collections.abc import Iterator

from syzygy.analysis.sql.actions import DROP_TABLES
from syzygy.analysis.sql.text import NAME, QUALIFIED_NAME, SQL, parse, unquote
from syzygy.database.backends.base import Backend
from syzygy.database.backends.forecast import Forecast

_DROP_ACTION = (
    rf"^DROP (?:(?P<kind>CONSTRAINT|COLUMN) )?(?:IF EXISTS )?(?P<name>{NAME})"
)
# Find the foreign keys that a DROP would remove, and the tables they point to. The
# parameters are the table, what's being dropped ("TABLE", "COLUMN", or "CONSTRAINT"),
# and the name of the column or constraint ("" for a table).
_FIND_KEYS = """
    SELECT conname,
        CASE WHEN pg_table_is_visible(c.oid) THEN '' ELSE nspname || '"."' END
        || relname
    FROM pg_constraint
    JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY(conkey)
    JOIN pg_class c ON c.oid = confrelid
    JOIN pg_namespace n ON n.oid = relnamespace
    WHERE conrelid = to_regclass(%s) AND conparentid = 0
        AND has_schema_privilege(n.oid, 'USAGE')
        AND (%s::text, %s::name)
            IN (('TABLE', ''), ('COLUMN', attname), ('CONSTRAINT', conname))
"""


def find_targets_of_dropped_keys(
    backend: Backend, sql: SQL, forecast: Forecast | None = None
) -> list[str]:
    """Return the tables referenced by the foreign keys that ``sql`` drops.

    Table names are in the same format as ``Meta.db_table``. The foreign keys are looked
    up in the catalog. ``forecast`` holds the statements planned to run before ``sql``.
    A foreign key is ignored if those statements already drop it.
    """
    forecast = forecast or Forecast()
    targets = set()
    for table, key, target in _find_dropped_keys(backend, sql, forecast):
        exists = True
        for earlier in forecast.get_statements(table):
            dropped = _find_dropped_keys(backend, earlier.sql, forecast)
            if (table, key, target) in dropped:
                exists = False
            elif key in earlier.sql:
                # An earlier statement names the foreign key without dropping it, so
                # assume that it adds the key back. Django drops and re-adds a foreign
                # key when altering its field.
                exists = True
        if exists:
            targets.add(target)
    return sorted(targets)


def _find_dropped_keys(
    backend: Backend, sql: SQL, forecast: Forecast
) -> Iterator[tuple[str, str, str]]:
    """Yield (table, name, target table) for each foreign key that ``sql`` drops."""
    for written_name, kind, name in _read_drops(sql):
        if "`" in written_name:
            continue  # Backticks mean MySQL syntax, which may make to_regclass() fail.
        table = unquote(written_name)
        current_name = written_name
        if table in forecast.renamed_tables:
            current_name = backend.quote(forecast.get_current_name(table))
        for key, target in backend.query_rows(_FIND_KEYS, current_name, kind, name):
            yield table, key, target


def _read_drops(sql: SQL) -> Iterator[tuple[str, str, str]]:
    """Yield ``_FIND_KEYS`` parameters for each table, column, or constraint dropped."""
    for statement in parse(sql, "postgresql"):
        drop = statement.search(DROP_TABLES)
        if drop:
            for table in statement.split_list(drop["tables"]):
                if table.search(f"^{QUALIFIED_NAME}$"):
                    yield table.sql, "TABLE", ""
        for action in statement.get_actions():
            drop = action.search(_DROP_ACTION)
            if drop:
                kind = drop["kind"] or "COLUMN"
                # Lowercase unquoted names, as PostgreSQL does. lower() doesn't affect
                # quoted names: the parser has replaced them with placeholders, and
                # unmask() only puts them back afterward.
                name = action.unmask(drop["name"].lower())
                yield statement.table, kind.upper(), unquote(name)
