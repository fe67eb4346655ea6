"""Read and change the test databases directly, without a command."""

from typing import Any

from django.db import connection, connections
from django.db.migrations.recorder import MigrationRecorder

from tests.settings import VENDOR
from tests.support.diagnostics import find_statements

# A rule and a trigger that silently keep UPDATEs of the table from taking effect.
FREEZING_RULE = "CREATE RULE frozen AS ON UPDATE TO shop_book DO INSTEAD NOTHING"
FREEZING_TRIGGER = {
    "postgresql": """
        CREATE FUNCTION frozen() RETURNS trigger LANGUAGE plpgsql
        AS $$BEGIN RETURN NULL; END$$;
        CREATE TRIGGER frozen BEFORE UPDATE ON shop_book
        FOR EACH ROW EXECUTE FUNCTION frozen()
    """,
    "mysql": (
        "CREATE TRIGGER frozen BEFORE UPDATE ON shop_book "
        "FOR EACH ROW SET NEW.n = OLD.n"
    ),
    "sqlite": (
        "CREATE TRIGGER frozen BEFORE UPDATE ON shop_book "
        "BEGIN SELECT RAISE(IGNORE); END"
    ),
}[VENDOR]
HIDING_POLICY = """
    ALTER TABLE shop_book ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE POLICY tenant ON shop_book
    USING (title = current_setting('app.tenant', true))
"""


def execute(sql: str, alias: str = "default") -> None:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)


def query(sql: str, alias: str = "default") -> list[tuple[Any, ...]]:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def column(name: str, alias: str = "default") -> list[Any]:
    """Return the values in a column of ``shop_book``, ordered by primary key."""
    return [
        value for (value,) in query(f"SELECT {name} FROM shop_book ORDER BY id", alias)
    ]


def find_sync_triggers() -> list[str]:
    """Return the names of the sync triggers (on PostgreSQL, of their functions)."""
    find = {
        "postgresql": "SELECT proname FROM pg_proc WHERE proname ~ '^syzygy_'",
        "mysql": "SELECT trigger_name FROM information_schema.triggers "
        "WHERE trigger_schema = database()",
        "sqlite": "SELECT name FROM sqlite_master WHERE type = 'trigger'",
    }
    return [name for (name,) in query(find[VENDOR])]


def drop_sync_triggers() -> None:
    """Drop the sync triggers, as an administrator might in the middle of a rollout."""
    for name in find_sync_triggers():
        execute(
            f"DROP FUNCTION {name} CASCADE"
            if VENDOR == "postgresql"
            else f"DROP TRIGGER {name}"
        )


def applied() -> list[str]:
    """Return the numbers of the applied migrations."""
    records = MigrationRecorder(connection).applied_migrations()
    return sorted(name[:4] for _, name in records)


def run_advised_sql(message: str) -> None:
    """Run the SQL statements that a message tells the user to run."""
    statements = find_statements(message)
    assert statements, message
    for statement in statements:
        execute(statement)
