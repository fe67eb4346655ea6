"""Check the current account's privileges by parsing SHOW GRANTS.

Unlike information_schema, SHOW GRANTS includes privileges that come from active roles.
"""

import re
from collections.abc import Sequence

from syzygy.database.backends.base import Backend, Remedy

_NAME = r"""\*|`(?:[^`]|``)+`|"(?:[^"]|"")+"|\w+"""
_GRANT = re.compile(
    rf"(?P<verb>GRANT|REVOKE) (?P<privileges>.+?) "
    rf"ON (?P<database>{_NAME})\.(?P<table>{_NAME}) (?:TO|FROM) "
)
_ALL = "ALL PRIVILEGES"
_WILDCARDS = {"%": ".*", "_": "."}
# Any of these lets an account create triggers while binary logging is on. The last two
# are MySQL's: SET_ANY_DEFINER replaced SET_USER_ID in version 8.2.
_TRUSTED = (_ALL, "SUPER", "SET_USER_ID", "SET_ANY_DEFINER")
_DISTRUSTS_TRIGGERS = "SELECT @@log_bin AND NOT @@log_bin_trust_function_creators"
TRUST = Remedy(
    "SET GLOBAL log_bin_trust_function_creators = 1",
    instruction=(
        "Binary logging is enabled, so add log_bin_trust_function_creators = 1 to the "
        "server's configuration."
    ),
)


def find_missing(backend: Backend, table: str, needed: Sequence[str]) -> list[str]:
    """Return the ``needed`` privileges that the account doesn't have on a table."""
    database = backend.query_value("SELECT database()")
    grants = _read_grants(backend)
    if not grants:
        # The grants can't be read, so assume that nothing is missing. If a privilege is
        # missing after all, the statement that needs it will fail.
        return []
    granted: set[str] = set()
    for grant in grants:
        if not _covers(grant, database, table):
            continue
        privileges = _get_privileges(grant)
        if _ALL in privileges:
            privileges = set(needed)
        if grant["verb"] == "GRANT":
            granted |= privileges
        else:  # A partial revoke is listed after the global grant that it restricts.
            granted -= privileges
    return [privilege for privilege in needed if privilege not in granted]


def is_distrusted(backend: Backend) -> bool:
    """Return whether binary logging prevents the account from creating triggers.

    See "Stored Program Binary Logging" in the MySQL manual.
    """
    if not backend.query_value(_DISTRUSTS_TRIGGERS):
        return False
    grants = _read_grants(backend)
    for grant in grants:
        if grant["database"] == "*" and _get_privileges(grant).intersection(_TRUSTED):
            return False
    return bool(grants)


def make_grant(backend: Backend, privileges: Sequence[str], table: str = "") -> Remedy:
    """Return the statement that grants privileges on a table, or on all tables."""
    database = backend.query_value("SELECT database()")
    if table:
        target = f"{backend.quote(database)}.{backend.quote(table)}"
    else:
        target = f"{_get_database_pattern(backend, database)}.*"
    names = ", ".join(privileges)
    return Remedy(f"GRANT {names} ON {target} TO {read_account(backend)}")


def read_account(backend: Backend) -> str:
    """Return the current account, formatted for a GRANT statement."""
    user, _, host = backend.query_value("SELECT current_user()").rpartition("@")
    return f"{backend.quote(user)}@{backend.quote(host)}"


def _get_database_pattern(backend: Backend, database: str) -> str:
    """Return the quoted database name or pattern that the account's grants use.

    A new grant has to use the same one, because if several patterns match a database,
    the server only applies one of them.
    """
    for grant in _read_grants(backend):
        is_on_database = grant["database"] != "*" and grant["table"] == "*"
        if is_on_database and _covers(grant, database, table=""):
            return grant["database"]
    return backend.quote(database)


def _read_grants(backend: Backend) -> list[re.Match[str]]:
    """Return the grants on databases and tables, or [] if they can't be read."""
    # This fails if the server runs with --skip-grant-tables.
    rows = backend.query_if_permitted("SHOW GRANTS")
    matches = [_GRANT.match(line) for (line,) in rows]
    return [match for match in matches if match]


def _get_privileges(grant: re.Match[str]) -> set[str]:
    return {privilege.strip() for privilege in grant["privileges"].split(",")}


def _covers(grant: re.Match[str], database: str, table: str) -> bool:
    """Return whether a grant applies to a table."""
    if grant["database"] == "*":
        return True
    if grant["table"] != "*" and _unquote(grant["table"]).lower() != table.lower():
        return False
    # The database name in a grant is a LIKE-style pattern.
    pattern = ""
    for piece in re.findall(r"\\?.", _unquote(grant["database"])):
        pattern += _WILDCARDS.get(piece) or re.escape(piece[-1])
    return re.fullmatch(pattern, database, re.IGNORECASE) is not None


def _unquote(name: str) -> str:
    quote = name[0]
    if quote not in '`"':
        return name
    return name[1:-1].replace(quote * 2, quote)
