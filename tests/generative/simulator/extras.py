"""Add objects that Django doesn't know about to PostgreSQL tables.

Three of them silently keep an UPDATE from changing rows. They only exist while
``migrate`` runs, so they don't affect the live releases.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.generative.simulator.databases import Database
from tests.generative.simulator.history import Extra
from tests.generative.simulator.results import Outcome, Stop

# Row-level security doesn't apply to superusers. This predefined role has no special
# privileges.
OWNER_ROLE = "pg_database_owner"


@dataclass(frozen=True)
class Definition:
    """The SQL that creates and drops an extra for a table."""

    create: str
    drop: str
    # Has a row if the extra exists.
    find: str


DEFINITIONS = {
    # Without a policy, the owner sees no row.
    Extra.ROW_SECURITY: Definition(
        create=(
            "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
        ),
        drop=(
            "ALTER TABLE {table} DISABLE ROW LEVEL SECURITY, "
            "NO FORCE ROW LEVEL SECURITY"
        ),
        find=(
            "SELECT 1 FROM pg_class "
            "WHERE relname = '{table}' AND relrowsecurity AND relforcerowsecurity"
        ),
    ),
    Extra.RULE: Definition(
        create="CREATE RULE read_only AS ON UPDATE TO {table} DO INSTEAD NOTHING",
        drop="DROP RULE read_only ON {table}",
        find=(
            "SELECT 1 FROM pg_rewrite "
            "WHERE ev_class = '{table}'::regclass AND ev_enabled = 'O'"
        ),
    ),
    Extra.TRIGGER: Definition(
        create="""
            CREATE FUNCTION {table}_keep() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN RETURN OLD; END';
            CREATE TRIGGER {table}_keep BEFORE UPDATE ON {table}
                FOR EACH ROW EXECUTE FUNCTION {table}_keep()
        """,
        drop="DROP FUNCTION IF EXISTS {table}_keep CASCADE",
        find=(
            "SELECT 1 FROM pg_trigger WHERE tgname = '{table}_keep' AND tgenabled = 'O'"
        ),
    ),
    Extra.VIEW: Definition(
        create="CREATE VIEW {table}_report AS SELECT * FROM {table}",
        drop="DROP VIEW {table}_report",
        find="SELECT 1 FROM pg_views WHERE viewname = '{table}_report'",
    ),
}


@contextmanager
def installed(extra: Extra, database: Database, tables: list[str]) -> Iterator[None]:
    """Give tables an extra for a while. Raises ``Stop`` if a table loses it."""
    definition = DEFINITIONS[extra]
    for table in tables:
        database.execute(f"SET ROLE {OWNER_ROLE}")
        database.execute(definition.create.format(table=table))
        database.execute("RESET ROLE")
    yield
    remaining_tables = database.get_tables()
    for table in tables:
        is_dropped = table not in remaining_tables
        if is_dropped and extra is not Extra.VIEW:
            continue
        if not database.query_rows(definition.find.format(table=table)):
            raise Stop(
                Outcome.SCHEMA,
                f"migrate has dropped or disabled the {extra} of {table}",
            )
        database.execute(definition.drop.format(table=table))
