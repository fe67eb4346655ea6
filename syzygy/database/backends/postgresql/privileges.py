"""Check a role's privileges, and set the owner and grants of Syzygy's own objects.

Trigger functions get the same owner as their table, and journal tables get the owner
and grants of ``django_migrations``. Otherwise, they'd belong to whichever database user
created them, and if users are rotated, the next one couldn't use or drop them.
"""

from syzygy.database.backends.base import Backend, Remedy

# Find a table's owner, so that one of Syzygy's objects in the same schema can be
# transferred to that role. Return nothing unless this session can make the transfer and
# still use the object afterward. See "ALTER TABLE" in the PostgreSQL manual for the
# conditions.
_FIND_NEW_OWNER = """
    SELECT relowner::regrole::text FROM pg_class
    WHERE oid = to_regclass(%s)
        AND pg_get_userbyid(relowner) <> current_user
        AND pg_has_role(relowner, 'USAGE')
        AND pg_has_role(relowner, CASE
            WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET'
            ELSE 'MEMBER'
        END)
        AND (
            has_schema_privilege(relowner, relnamespace, 'CREATE')
            OR current_setting('is_superuser')::boolean
        )
"""
# Find the privileges on a table and its sequence, except those granted to PUBLIC
# (grantee 0). If nothing has ever been granted, relacl is NULL, so fall back on the
# privileges that the owner has by default.
_FIND_GRANTS = """
    SELECT kind, string_agg(privilege_type, ', '), grantee::regrole::text
    FROM (VALUES
        ('TABLE', 'r'::"char", %s),
        ('SEQUENCE', 's', pg_get_serial_sequence(to_regclass(%s)::text, 'id'))
    ) AS sources (kind, type, name)
    JOIN pg_class ON oid = to_regclass(name),
        aclexplode(coalesce(relacl, acldefault(type, relowner)))
    WHERE grantee <> 0
    GROUP BY kind, grantee
    ORDER BY kind DESC, grantee
"""


def make_grant(backend: Backend, privilege: str) -> Remedy:
    """Return the statement that grants a privilege or a role to the current role."""
    role = backend.query_value("SELECT quote_ident(current_user)")
    return Remedy(f"GRANT {privilege} TO {role}")


def may_probe(backend: Backend) -> bool:
    """Return whether the role may create a temporary table."""
    sql = "SELECT has_database_privilege(current_database(), 'TEMPORARY')"
    return bool(backend.query_value(sql))


def get_function_sql(backend: Backend, function: str, table: str) -> list[str]:
    """Return the SQL that transfers a new trigger function to a quoted table's owner.

    Return an empty list if the current role is already that owner or isn't allowed to
    transfer the function.
    """
    owner = backend.query_value(_FIND_NEW_OWNER, table)
    if owner is None:
        return []
    return [f"ALTER FUNCTION {function}() OWNER TO {owner}"]


def get_table_sql(backend: Backend, target: str) -> list[str]:
    """Return SQL that copies the owner and grants of ``django_migrations`` to a table.

    Both tables must have a sequence for their ``id`` column. Grants to PUBLIC aren't
    copied.
    """
    source = "django_migrations"
    statements = []
    owner = backend.query_value(_FIND_NEW_OWNER, source)
    if owner:
        statements.append(f"ALTER TABLE {target} OWNER TO {owner}")
    else:
        owner = backend.query_value("SELECT quote_ident(current_user)")
    names = {"TABLE": target, "SEQUENCE": f"{target}_id_seq"}
    for kind, privileges, role in backend.query_rows(_FIND_GRANTS, source, source):
        if role != owner:
            name = names[kind]
            statements.append(f"GRANT {privileges} ON {kind} {name} TO {role}")
    return statements
