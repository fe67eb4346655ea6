"""Triggers that keep columns in step while two releases write to them.

:mod:`~syzygy.schema.conversions` makes those with two sides: whichever a release writes, the other
one follows. :mod:`~syzygy.schema.twins` makes those that copy one column to another.
"""

from collections.abc import Mapping
from typing import Any

from django.core.management import CommandError
from django.db import DatabaseError
from django.db.backends.base.base import BaseDatabaseWrapper

from syzygy.schema import fetch

# How the names of indexes begin that a table has as long as it has triggers.
INDEX = "syzygy_copy_"

# The names of a table's triggers. On PostgreSQL, those of Syzygy begin with a tilde.
_FIND_NAMES = {
    "postgresql": "SELECT ltrim(tgname, '~') FROM pg_trigger WHERE tgrelid = to_regclass(%s)",
    "mysql": """
        SELECT trigger_name FROM information_schema.triggers
        WHERE trigger_schema = database() AND concat('`', event_object_table, '`') = %s
    """,
    "sqlite": """
        SELECT name FROM sqlite_master WHERE type = 'trigger' AND '"' || tbl_name || '"' = %s
    """,
}
_FIND_ANYWHERE = {
    "postgresql": """
        SELECT 1 FROM pg_proc p JOIN pg_trigger ON tgfoid = p.oid
        WHERE proname = %s AND pg_function_is_visible(p.oid)
    """,
    "mysql": """
        SELECT 1 FROM information_schema.triggers
        WHERE trigger_schema = database() AND trigger_name LIKE concat(%s, '%%')
    """,
    "sqlite": "SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND name LIKE %s || '%%'",
}
# Open connections expect the old types of columns in a function until it is altered, too.
RENEW = """DO $$ DECLARE name regproc; BEGIN FOR name IN
    SELECT oid FROM pg_proc WHERE proname ~ '^syzygy_' AND pg_function_is_visible(oid)
    LOOP EXECUTE 'ALTER FUNCTION ' || name || ' COST 100'; END LOOP; END $$"""
# {old} and {new} tell which release has updated a row, {no_old} and {no_new} what one that was
# inserted lacks. The last statement makes the trigger that `exists` looks for.
_SYNC = {
    "postgresql": [
        "IF (CASE TG_OP WHEN 'INSERT' THEN {no_new} ELSE {old} END) THEN {set_new}; "
        "ELSIF (CASE TG_OP WHEN 'INSERT' THEN {no_old} ELSE {new} END) THEN {set_old}; END IF"
    ],
    "mysql": [
        "CREATE TRIGGER {name}_0 BEFORE INSERT ON {table} FOR EACH ROW "
        "IF {no_new} THEN SET {set_new}; ELSEIF {no_old} THEN SET {set_old}; END IF",
        "CREATE TRIGGER {name} BEFORE UPDATE ON {table} FOR EACH ROW "
        "IF {old} THEN SET {set_new}; ELSEIF {new} THEN SET {set_old}; END IF",
    ],
    # Here a trigger can't change the row that is written, only write it again.
    "sqlite": [
        "CREATE TRIGGER {name}_0 AFTER INSERT ON {table} BEGIN "
        "UPDATE {table} SET {set_new} WHERE rowid = NEW.rowid AND {no_new}; UPDATE {table} "
        "SET {set_old} WHERE rowid = NEW.rowid AND NOT ({no_new}) AND {no_old}; END",
        "CREATE TRIGGER {name} AFTER UPDATE ON {table} BEGIN "
        "UPDATE {table} SET {set_new} WHERE rowid = NEW.rowid AND {old}; UPDATE {table} "
        "SET {set_old} WHERE rowid = NEW.rowid AND NOT {old} AND {new}; END",
    ],
}


def find_names(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the names of all triggers on a table, given its quoted name."""
    return [name for (name,) in fetch(connection, _FIND_NAMES[connection.vendor], table)]


def exist(connection: BaseDatabaseWrapper, model: Any, name: str) -> bool:
    """Return whether the table of a model has triggers of this name."""
    return name in find_names(connection, connection.ops.quote_name(model._meta.db_table))


def exist_anywhere(connection: BaseDatabaseWrapper, name: str) -> bool:
    """Return whether any table has one of the triggers of this name."""
    return bool(fetch(connection, _FIND_ANYWHERE[connection.vendor], name))


def make(connection: BaseDatabaseWrapper, parts: Mapping[str, str]) -> None:
    """Make the triggers that keep two sides in step, anew if some of them are there.

    Raises ``CommandError`` if the server needs an administrator for that.
    """
    statements = [each.format(**parts) for each in _SYNC[connection.vendor]]
    if connection.vendor == "postgresql":
        statements = follow(parts["table"], parts["name"], *statements)
    try:
        drop(connection, parts["name"])
        for statement in statements:
            fetch(connection, statement)
    except DatabaseError as error:
        if error.args[0] != 1419:
            raise
        raise CommandError(
            "This user may not make triggers while the server writes a binary log. Let an "
            "administrator run this, and run the command again:\n"
            "SET GLOBAL log_bin_trust_function_creators = 1;"
        ) from error


def follow(table: str, name: str, code: str) -> list[str]:
    """Return PostgreSQL's statements that run code for each row that is written.

    The project's own triggers come before it, by their names. Replicas run it, too.
    """
    return [
        f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS "
        f"$syzygy$BEGIN {code}; RETURN NEW; END$syzygy$",
        f'CREATE TRIGGER "~{name}" BEFORE INSERT OR UPDATE ON {table} '
        f"FOR EACH ROW EXECUTE FUNCTION {name}()",
        f'ALTER TABLE {table} ENABLE ALWAYS TRIGGER "~{name}"',
    ]


def drop(connection: BaseDatabaseWrapper, name: str) -> None:
    """Drop the triggers of this name, if there are any."""
    for statement in get_drop_sql(connection, name):
        fetch(connection, statement)


def get_drop_sql(connection: BaseDatabaseWrapper, name: str) -> list[str]:
    """Return the statements that drop the triggers of this name, if there are any."""
    if connection.vendor == "postgresql":
        return [f"DROP FUNCTION IF EXISTS {name} CASCADE"]
    return [f"DROP TRIGGER IF EXISTS {name}_0", f"DROP TRIGGER IF EXISTS {name}"]
