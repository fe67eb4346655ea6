"""What keeps a role from seeing all queries in pg_stat_statements."""

from collections.abc import Iterator

from syzygy.backends.base import Backend, Gap, Remedy
from syzygy.backends.postgresql.privileges import make_grant

# The library defines its settings when it is preloaded. Only some roles may read
# shared_preload_libraries.
_IS_LOADED = "SELECT current_setting('pg_stat_statements.max', true) IS NOT NULL"
_FIND_SCHEMA = """
    SELECT extnamespace::regnamespace::text FROM pg_extension
    WHERE extname = 'pg_stat_statements'
"""
# NULL if the search path doesn't lead to the view.
_MAY_READ = "SELECT has_table_privilege(to_regclass('pg_stat_statements'), 'SELECT')"
_SEES_OTHER_ROLES = "SELECT pg_has_role('pg_read_all_stats', 'USAGE')"
# The view shows the ID and the text of a query only to some roles.
_FIND_HIDDEN_ROLES = """
    SELECT DISTINCT pg_get_userbyid(userid) FROM pg_stat_statements
    JOIN pg_database d ON d.oid = dbid
    WHERE datname = current_database() AND queryid IS NULL
    ORDER BY 1
"""


def advise_on_missing(backend: Backend) -> Iterator[Remedy]:
    """See :meth:`Backend.advise_on_missing_statistics`."""
    if not backend.query_value(_IS_LOADED):
        yield Remedy(
            instruction=(
                "Add pg_stat_statements to shared_preload_libraries, and restart the "
                "server."
            )
        )
    schema = backend.query_value(_FIND_SCHEMA)
    may_read = backend.query_value(_MAY_READ)
    if schema is None:
        yield Remedy("CREATE EXTENSION pg_stat_statements")
        if not backend.query_value(_SEES_OTHER_ROLES):
            yield Remedy(
                make_grant(backend, "pg_read_all_stats").sql,
                instruction="pg_read_all_stats is for the queries of other logins.",
            )
    elif may_read is None:
        yield Remedy(
            make_grant(backend, f"USAGE ON SCHEMA {schema}").sql,
            instruction=f"Add the schema {schema} to the search_path of this login.",
        )
    elif not may_read:
        yield make_grant(backend, f"SELECT ON {schema}.pg_stat_statements")


def find_gaps(backend: Backend) -> Iterator[Gap]:
    """See :meth:`Backend.find_gaps_in_statistics`."""
    if any(advise_on_missing(backend)):
        return
    roles = backend.query_values(_FIND_HIDDEN_ROLES)
    if roles:
        names = ", ".join(roles)
        yield Gap(
            f"pg_stat_statements doesn't show this login the queries of {names}.",
            [make_grant(backend, "pg_read_all_stats")],
        )
