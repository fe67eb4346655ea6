"""Sync triggers, which keep old and new columns in step while both are in use.

A trigger named "~name" calls a function named "name", which lives in the same schema as
``django_migrations``. Statements always qualify the function with its schema. With
django-tenants, a tenant's search path also includes the public schema, which has its
own functions with the same names.
"""

import re
from collections.abc import Iterator

from syzygy.database.backends.base import (
    CHANGES_NEW_ROW,
    Backend,
    Remedy,
    SyncedSide,
    Triggers,
)
from syzygy.database.backends.postgresql import privileges
from syzygy.database.backends.postgresql.tenant_schemas import find_history_schema

_SCHEMA = (
    "coalesce("
    "(SELECT relnamespace FROM pg_class WHERE oid = to_regclass('django_migrations')), "
    "to_regnamespace(quote_ident(current_schema()))::oid)"
)
_FIND_NAMES = (
    "SELECT ltrim(tgname, '~') FROM pg_trigger WHERE tgrelid = to_regclass(%s)"
)
_FIND_ANYWHERE = f"""
    SELECT 1 FROM pg_proc p
    JOIN pg_depend ON (refclassid, refobjid) = ('pg_proc'::regclass, p.oid)
    JOIN pg_trigger tg ON (classid, objid) = ('pg_trigger'::regclass, tg.oid)
    WHERE proname = %s AND pronamespace = {_SCHEMA}
"""
# Make a no-op change to each of Syzygy's trigger functions. After a column's type
# changes, open connections keep expecting the old type in a function until that
# function is altered.
_REFRESH = (
    "DO $$ DECLARE name regproc; BEGIN FOR name IN "
    "SELECT oid FROM pg_proc "
    f"WHERE proname ~ '^syzygy_' AND pronamespace = {_SCHEMA} "
    "LOOP EXECUTE 'ALTER FUNCTION ' || name || ' COST 100'; END LOOP; END $$"
)
# The body of a sync trigger. ``old`` and ``new`` are SyncedSide objects, which hold the
# SQL fragments for the old and the new release's columns.
#
# Neither release writes both sets of columns, but an UPDATE can still change both: the
# new release writes the new columns, and then one of the project's own triggers changes
# the old ones. So if both sets changed, the values in the new columns take precedence.
_SYNC_TRIGGER_CODE = (
    "IF {old.is_erased} OR {new.is_erased} THEN RAISE not_null_violation "
    "USING MESSAGE = 'A required column cannot be set to NULL.'; END IF; "
    "IF (CASE TG_OP WHEN 'INSERT' THEN {new.is_missing} "
    "ELSE {old.was_written} AND NOT {new.was_written} END) "
    "THEN {new.assignments}; "
    "ELSIF (CASE TG_OP WHEN 'INSERT' THEN {old.is_missing} ELSE {new.was_written} END) "
    "THEN {old.assignments}; "
    "END IF"
)
# Settings that affect casts and name resolution. Each trigger function keeps the values
# that these had when it was created. A trigger runs in the client's session, but must
# get the same results as Syzygy does when it backfills and verifies the rows.
_PINNED_SETTINGS = (
    "search_path",
    "TimeZone",
    "DateStyle",
    "IntervalStyle",
    "extra_float_digits",
    "bytea_output",
)
# Find the name and source of each enabled trigger that runs before a table's rows are
# updated. In tgtype, 19 is the bitmask for FOR EACH ROW (1), BEFORE (2), and
# UPDATE (16).
_FIND_CODE = """
    SELECT tgname, prosrc FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
    WHERE tgrelid = to_regclass(%s) AND tgtype & 19 = 19 AND tgenabled <> 'D'
"""
# Find the triggers that fire for any UPDATE (16) of a table or its partitions, and not
# just for certain columns. The source is NULL for a BEFORE (2) trigger in a language
# other than PL/pgSQL. Built-in functions are left out, since they enforce foreign keys,
# skip redundant updates, or recompute a search vector.
_FIND_UPDATE_TRIGGERS = """
    SELECT tgname, CASE WHEN lanname = 'plpgsql' OR tgtype & 2 = 0 THEN prosrc END
    FROM pg_trigger
    JOIN pg_proc ON pg_proc.oid = tgfoid
    JOIN pg_language ON pg_language.oid = prolang
    WHERE tgrelid = ANY(
        ARRAY(SELECT relid FROM pg_partition_tree(to_regclass(%s))) || to_regclass(%s)
    )
    AND tgtype & 16 = 16 AND tgattr = '' AND tgenabled IN ('O', 'A')
    AND lanname <> 'internal'
    ORDER BY tgname
"""
# Check the privileges needed to create a trigger and its function. The table and schema
# checks return NULL if the table or schema doesn't exist.
_FIND_TRIGGER_PRIVILEGES = """
    SELECT
        has_table_privilege(to_regclass(%s), 'TRIGGER'),
        has_schema_privilege(to_regnamespace(quote_ident(nullif(%s, ''))), 'CREATE'),
        has_language_privilege('plpgsql', 'USAGE')
"""


class PostgreSQLTriggers(Triggers):
    """Triggers that keep a field's old and new columns in sync on PostgreSQL.

    Each field conversion needs only one trigger, which calls a PL/pgSQL function.
    """

    sql_assign = "NEW.{} := {}"
    sql_assignment_separator = "; "

    def find_on(self, table: str) -> list[str]:
        return self.backend.query_values(_FIND_NAMES, self.quote(table))

    def read_code(self, table: str) -> dict[str, str]:
        return dict(self.backend.query_rows(_FIND_CODE, self.quote(table)))

    def find_changing(self, table: str) -> list[str]:
        quoted = self.quote(table)
        triggers = dict(self.backend.query_rows(_FIND_UPDATE_TRIGGERS, quoted, quoted))
        readable = {name: code for name, code in triggers.items() if code is not None}
        unreadable = [name for name in triggers if name not in readable]
        name = re.escape(self.backend.unquote(table))
        updates_table = rf'\bUPDATE\s+(ONLY\s+)?(\S+\.)?"?{name}"?\s'
        returns_other_row = r"\bRETURN\s+(?!COALESCE\b)\w+\s*\("
        pattern = f"{CHANGES_NEW_ROW}|{updates_table}|{returns_other_row}"
        return [*unreadable, *self._find_matching(readable, pattern)]

    def find_missing_privilege(self, table: str) -> str | None:
        return " and ".join(self._find_missing_privileges(table)) or None

    def advise(self, table: str) -> Iterator[Remedy]:
        for privilege in self._find_missing_privileges(table).values():
            yield privileges.make_grant(self.backend, privilege)

    def _find_missing_privileges(self, table: str) -> dict[str, str]:
        """Map the description of each missing privilege to its SQL for GRANT."""
        table = self.quote(table)
        schema = find_history_schema(self.backend)
        [answers] = self.backend.query_rows(_FIND_TRIGGER_PRIVILEGES, table, schema)
        needed = [
            (f"the TRIGGER privilege on {table}", f"TRIGGER ON {table}"),
            (
                f"the CREATE privilege on the {schema} schema",
                f"CREATE ON SCHEMA {self.quote(schema)}",
            ),
            (
                "the USAGE privilege on the plpgsql language",
                "USAGE ON LANGUAGE plpgsql",
            ),
        ]
        pairs = zip(needed, answers, strict=True)
        return dict(privilege for privilege, is_granted in pairs if is_granted is False)

    def exist(self, name: str) -> bool:
        return bool(self.backend.query_rows(_FIND_ANYWHERE, name))

    def get_names(self, name: str) -> list[str]:
        return [name]  # A single trigger handles both INSERT and UPDATE.

    def get_create_sql(
        self, table: str, name: str, old: SyncedSide, new: SyncedSide
    ) -> list[str]:
        table = self.quote(table)
        code = _SYNC_TRIGGER_CODE.format(old=old, new=new)
        function = get_function(self.backend, name)
        create = get_trigger_sql(table, name, function, code)
        # Drop the function first in case it was left behind without its trigger.
        return [
            *self.get_drop_sql(name),
            *create,
            *privileges.get_function_sql(self.backend, function, table),
        ]

    def get_drop_sql(self, name: str) -> list[str]:
        function = get_function(self.backend, name)
        return [f"DROP FUNCTION IF EXISTS {function} CASCADE"]

    def get_refresh_sql(self) -> list[str]:
        return [_REFRESH]


def get_function(backend: Backend, name: str) -> str:
    """Return the schema-qualified name of a trigger's function."""
    schema = backend.query_value(f"SELECT {_SCHEMA}::regnamespace::text")
    return f"{schema}.{name}"


def get_trigger_sql(table: str, name: str, function: str, code: str) -> list[str]:
    """Return the statements that create a trigger and its function on a quoted table.

    The trigger runs the PL/pgSQL ``code`` before each row is inserted or updated,
    including by logical replication. Triggers fire in name order, so the name starts
    with a tilde to make this one fire after the project's own.
    """
    # Choose a dollar-quoting tag that doesn't appear in any of the code's strings.
    tag = "syzygy"
    while f"${tag}$" in code:
        tag += "_"
    settings = " ".join(f"SET {setting} FROM CURRENT" for setting in _PINNED_SETTINGS)
    # Use OR REPLACE because the function may already exist. For example, restoring a
    # table from a backup removes its trigger but leaves the function behind.
    return [
        f"CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql "
        f"{settings} AS ${tag}$BEGIN {code}; RETURN NEW; END${tag}$",
        f'CREATE TRIGGER "~{name}" BEFORE INSERT OR UPDATE ON {table} '
        f"FOR EACH ROW EXECUTE FUNCTION {function}()",
        f'ALTER TABLE {table} ENABLE ALWAYS TRIGGER "~{name}"',
    ]
