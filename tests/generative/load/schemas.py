"""Read the database's schemas, and those plain Django gets from the same migrations."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration, RunPython
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.operations import Backfill, ConvertFields
from tests.generative.load.results import Fault
from tests.generative.load.scenarios import APP_LABEL, INITIAL_OPERATIONS, Scenario
from tests.generative.simulator.databases import Database, Schema
from tests.support.schema import schema as describe_tables

# On MySQL, this name stands for the whole database.
PUBLIC = "public"
TENANTS = ["acme", "globex"]
POSTGRESQL_REPEATABLE_READ = r"-c default_transaction_isolation=repeatable\ read"
FIND_UPDATE_TRIGGERS_ON_MYSQL = """
    SELECT trigger_name FROM information_schema.triggers
    WHERE trigger_schema = database() AND event_manipulation = 'UPDATE'
"""


def connect_to_schema(
    database: Database, schema: str, *, has_repeatable_read: bool = False
) -> BaseDatabaseWrapper:
    """Return a new connection, which becomes the default one of this thread."""
    options: dict[str, Any] = {}
    if database.vendor == "postgresql":
        # It is the search path that django-tenants sets.
        options["options"] = f"-c search_path={schema},{PUBLIC}"
        if has_repeatable_read:
            options["options"] += f" {POSTGRESQL_REPEATABLE_READ}"
    elif has_repeatable_read:
        options["isolation_level"] = "repeatable read"
    return database.connect(DEFAULT_DB_ALIAS, **options)


def use_schema(database: Database, schema: str) -> None:
    """Direct the main thread's connection to a schema."""
    if database.vendor == "postgresql":
        database.execute(f"SET search_path = {schema}, {PUBLIC}")


def reset(database: Database) -> None:
    """Drop all tables and tenants, and make the database that of the main thread."""
    if database.vendor == "postgresql":
        database.execute(f"DROP SCHEMA IF EXISTS {', '.join(TENANTS)} CASCADE")
    database.reset()
    connections[DEFAULT_DB_ALIAS] = database.connection


def describe_schema(database: Database, schema: str) -> Schema:
    """Return the tables with the names of all their parts, and leftover objects."""
    use_schema(database, schema)
    lines = [*database.read_schema().elements(), *describe_tables()]
    return Counter(
        line.replace(f" ON {schema}.", " ON ")
        for line in lines
        if not line.startswith(("django_", "tenants_"))
    )


def check_schema(database: Database, schema: str, expected: Schema) -> None:
    """Raise ``Fault`` unless a schema has the expected description."""
    found = describe_schema(database, schema)
    if found != expected:
        raise Fault(
            f"The schema {schema} differs from Django's. It lacks "
            f"{sorted(expected - found)}, and also has {sorted(found - expected)}."
        )


@dataclass(frozen=True)
class ReferenceSchemas:
    """The models of both releases, and the schemas that plain Django gives them."""

    old_state: ProjectState
    new_state: ProjectState
    deployed_schema: Schema
    reverted_schema: Schema


def run_plain_django(database: Database, scenario: Scenario) -> ReferenceSchemas:
    """Apply and revert the scenario's migrations in the emptied database."""
    reset(database)
    migrations = [make_plain_migration(INITIAL_OPERATIONS)]
    migrations += map(make_plain_migration, scenario.get_migrations())
    # The state before each migration, and the state after the last one.
    states = [ProjectState()]
    for migration in migrations:
        with database.connection.schema_editor() as editor:
            states.append(migration.apply(states[-1].clone(), editor))
    deployed_schema = describe_schema(database, PUBLIC)
    for number in reversed(range(1, len(migrations))):
        with database.connection.schema_editor() as editor:
            migrations[number].unapply(states[number].clone(), editor)
    return ReferenceSchemas(
        states[1], states[-1], deployed_schema, describe_schema(database, PUBLIC)
    )


def make_plain_migration(operations: list[Operation]) -> Migration:
    """Return a migration without the operations that only change rows."""
    migration = Migration("plain", APP_LABEL)
    migration.operations = [
        operation
        for operation in operations
        if not isinstance(operation, Backfill | ConvertFields | RunPython)
    ]
    return migration


def sabotage_triggers(database: Database) -> None:
    """Make the sync triggers miss each update. They still run for inserts."""
    if database.vendor == "mysql":
        for (name,) in database.query_rows(FIND_UPDATE_TRIGGERS_ON_MYSQL):
            database.execute(f"DROP TRIGGER `{name}`")
        return
    find_triggers = (
        "SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal"
    )
    for (definition,) in database.query_rows(find_triggers):
        replacement = definition.replace("CREATE", "CREATE OR REPLACE", 1)
        database.execute(replacement.replace(" OR UPDATE", "", 1))
