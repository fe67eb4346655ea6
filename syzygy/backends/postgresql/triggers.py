"""PostgreSQL's sync triggers.

The trigger "~name" calls the function "name".
"""

FIND_NAMES = "SELECT ltrim(tgname, '~') FROM pg_trigger WHERE tgrelid = to_regclass(%s)"
FIND_ANYWHERE = """
    SELECT 1 FROM pg_proc p JOIN pg_trigger ON tgfoid = p.oid
    WHERE proname = %s AND pg_function_is_visible(p.oid)
"""
# Alters each trigger function without changing it. Until a function is altered, an open
# connection expects the old types of the columns that the function uses.
REFRESH = (
    "DO $$ DECLARE name regproc; BEGIN FOR name IN "
    "SELECT oid FROM pg_proc "
    "WHERE proname ~ '^syzygy_' AND pg_function_is_visible(oid) "
    "LOOP EXECUTE 'ALTER FUNCTION ' || name || ' COST 100'; END LOOP; END $$"
)


def get_create_sql(table: str, name: str, code: str) -> list[str]:
    """Return the statements that create a trigger on a quoted table.

    The trigger runs the PL/pgSQL ``code`` before each row is inserted or updated, even
    by logical replication. Triggers fire in the order of their names, so the tilde puts
    this trigger after those of the project.
    """
    # The function may exist, because it outlives a table that is restored.
    return [
        f"CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS "
        f"$syzygy$BEGIN {code}; RETURN NEW; END$syzygy$",
        f'CREATE TRIGGER "~{name}" BEFORE INSERT OR UPDATE ON {table} '
        f"FOR EACH ROW EXECUTE FUNCTION {name}()",
        f'ALTER TABLE {table} ENABLE ALWAYS TRIGGER "~{name}"',
    ]
