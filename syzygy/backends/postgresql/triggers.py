"""PostgreSQL's sync triggers.

The trigger "~name" calls the function "name". The function is in the schema of
``django_migrations``. Statements name that schema, because a tenant's search path also
has the public schema, with functions of the same names.
"""

from syzygy.backends.base import Backend

_SCHEMA = (
    "coalesce("
    "(SELECT relnamespace FROM pg_class WHERE oid = to_regclass('django_migrations')), "
    "to_regnamespace(quote_ident(current_schema()))::oid)"
)
FIND_NAMES = "SELECT ltrim(tgname, '~') FROM pg_trigger WHERE tgrelid = to_regclass(%s)"
FIND_ANYWHERE = f"""
    SELECT 1 FROM pg_proc p JOIN pg_trigger ON tgfoid = p.oid
    WHERE proname = %s AND pronamespace = {_SCHEMA}
"""
# Alters each trigger function without changing it. Until a function is altered, an open
# connection expects the old types of the columns that the function uses.
REFRESH = (
    "DO $$ DECLARE name regproc; BEGIN FOR name IN "
    "SELECT oid FROM pg_proc "
    f"WHERE proname ~ '^syzygy_' AND pronamespace = {_SCHEMA} "
    "LOOP EXECUTE 'ALTER FUNCTION ' || name || ' COST 100'; END LOOP; END $$"
)


def get_function(backend: Backend, name: str) -> str:
    """Return the name of a trigger's function, with its schema."""
    schema = backend.query_value(f"SELECT {_SCHEMA}::regnamespace::text")
    return f"{schema}.{name}"


def get_create_sql(table: str, name: str, function: str, code: str) -> list[str]:
    """Return the statements that create a trigger on a quoted table, and its function.

    The trigger runs the PL/pgSQL ``code`` before each row is inserted or updated, even
    by logical replication. Triggers fire in the order of their names, so the tilde puts
    this trigger after those of the project.
    """
    # A string in the code may contain the delimiter.
    tag = "syzygy"
    while f"${tag}$" in code:
        tag += "_"
    # The function may exist, because it outlives a table that is restored.
    return [
        f"CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS "
        f"${tag}$BEGIN {code}; RETURN NEW; END${tag}$",
        f'CREATE TRIGGER "~{name}" BEFORE INSERT OR UPDATE ON {table} '
        f"FOR EACH ROW EXECUTE FUNCTION {function}()",
        f'ALTER TABLE {table} ENABLE ALWAYS TRIGGER "~{name}"',
    ]
