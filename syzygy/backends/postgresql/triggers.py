"""PostgreSQL's sync triggers. Each has a function of its name, without the tilde."""

FIND_NAMES = "SELECT ltrim(tgname, '~') FROM pg_trigger WHERE tgrelid = to_regclass(%s)"
FIND_ANYWHERE = """
    SELECT 1 FROM pg_proc p JOIN pg_trigger ON tgfoid = p.oid
    WHERE proname = %s AND pg_function_is_visible(p.oid)
"""
# An open connection expects the old types of columns in a function until the function
# is altered.
REFRESH = (
    "DO $$ DECLARE name regproc; BEGIN FOR name IN "
    "SELECT oid FROM pg_proc WHERE proname ~ '^syzygy_' AND pg_function_is_visible(oid) "
    "LOOP EXECUTE 'ALTER FUNCTION ' || name || ' COST 100'; END LOOP; END $$"
)


def get_create_sql(table: str, name: str, code: str) -> list[str]:
    """Return the statements that run PL/pgSQL code for each row that is written to a quoted table.

    Triggers fire in the order of their names, so the tilde puts it after the project's
    own. It also fires for the writes of logical replication.
    """
    return [
        f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS "
        f"$syzygy$BEGIN {code}; RETURN NEW; END$syzygy$",
        f'CREATE TRIGGER "~{name}" BEFORE INSERT OR UPDATE ON {table} '
        f"FOR EACH ROW EXECUTE FUNCTION {name}()",
        f'ALTER TABLE {table} ENABLE ALWAYS TRIGGER "~{name}"',
    ]
