"""The DEFAULTs that a column has only while two releases use it.

Each begins with a mark that tells why it is there, so that nobody's own is ever dropped, and no
table of Syzygy's has to remember it.
"""

import datetime as dt
import re
import uuid
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import NOT_PROVIDED, Field, Func, Value
from django.db.models.functions import Cast, Now
from django.db.models.sql import Query
from django.utils import timezone

from syzygy.schema import fetch, insert_params
from syzygy.stages.fields import change

# How a DEFAULT begins that was kept for a new column: the next ``migrate`` drops it.
NEW = "COALESCE(NULL"
# That of a column that is about to go: only the release that removes it knows who needs it.
LEAVING = "COALESCE(COALESCE(NULL"
# That of a column that is a copy of a renamed one.
COPIED = "COALESCE(COALESCE(COALESCE(NULL"
# The DEFAULT of a column that a trigger fills: it has to see who has written nothing.
NULL = Func(template="NULL")

# What makes a value for each row.
_UUID = {
    ("uuid", "postgresql"): "gen_random_uuid()",
    ("uuid", "mysql"): "uuid()",
    ("char(32)", "mysql"): "replace(uuid(), '-', '')",
    ("char(32)", "sqlite"): "lower(hex(randomblob(16)))",
}
# What a column holds in rows of a release that doesn't know it any more, by its kind of values.
EMPTY = {
    "integer": 0,
    "text": "",
    "decimal": 0,
    "ArrayField": [],
    "BooleanField": False,
    "BinaryField": b"",
    "DateField": dt.date(1970, 1, 1),
    "DateTimeField": dt.datetime(1970, 1, 1, tzinfo=dt.UTC),
    "DurationField": dt.timedelta(0),
    "FloatField": 0.0,
    "GenericIPAddressField": "::",
    "JSONField": "{}",
    "TimeField": dt.time(0),
    "UUIDField": uuid.UUID(int=0),
}
_FIND_MARKED = {
    "postgresql": """
        SELECT relname, attname, pg_get_expr(adbin, adrelid), NOT attnotnull FROM pg_attrdef
        JOIN pg_class c ON c.oid = adrelid JOIN pg_attribute ON (attrelid, attnum) = (c.oid, adnum)
        WHERE pg_table_is_visible(c.oid) AND pg_get_expr(adbin, adrelid) LIKE 'COALESCE(%'
    """,
    "mysql": """
        SELECT table_name, column_name, column_default, is_nullable = 'YES'
        FROM information_schema.columns
        WHERE table_schema = database() AND lower(column_default) LIKE 'coalesce(%'
    """,
    "sqlite": """
        SELECT t.name, c.name, c.dflt_value, NOT c."notnull"
        FROM sqlite_master t, pragma_table_info(t.name) c
        WHERE c.dflt_value LIKE 'COALESCE(%'
    """,
}


def find_marked(connection: BaseDatabaseWrapper) -> dict[tuple[str, str], dict[str, Any]]:
    """Return the columns with marked DEFAULTs, by table and name, as options for their fields."""
    found, find = {}, _FIND_MARKED.get(connection.vendor)
    is_escaped = not getattr(connection, "mysql_is_mariadb", True)
    for table, column, text, null in fetch(connection, find) if find else ():
        default = re.sub(r"\\(.)", r"\1", text) if is_escaped else text
        if find_mark(default):
            # RawSQL would add parentheses, again each time that SQLite copies the table.
            as_it_is = Func(template=default.replace("%", "%%%%"))
            found[table, column] = {"null": bool(null), "db_default": as_it_is}
    return found


def find_mark(default: str) -> str:
    """Return the mark with which the text of a DEFAULT begins, or ""."""
    text = default.upper().replace("(CONVERT(", "(", 1)  # MariaDB adds it for texts.
    return next((mark for mark in (NEW, LEAVING, COPIED) if text.startswith(mark)), "")


def get_mark(field: Any) -> str:
    """Return the mark of a field's DEFAULT, or ""."""
    return find_mark(getattr(field.db_default, "extra", {}).get("template", ""))


def is_null_default(connection: BaseDatabaseWrapper, default: Any) -> bool:
    """Return whether a ``db_default`` is a marked DEFAULT whose value is NULL."""
    if not find_mark(getattr(default, "extra", {}).get("template", "")):
        return False
    query = Query(None)
    compiled = query.get_compiler(connection=connection).compile(default.resolve_expression(query))
    return bool(fetch(connection, f"SELECT ({insert_params(connection, *compiled)}) IS NULL")[0][0])


def has_own_values(field: Any) -> bool:
    """Return whether each row needs another value of a new field."""
    has_function = field.has_default() and callable(field.default)
    return has_function and field.unique and not field.null and not field.has_db_default()


def with_default(
    field: Any, connection: BaseDatabaseWrapper, mark: str = NEW, empty: Any = None, kind: str = ""
) -> Any:
    """Return the field with its default, or else the empty value, as a marked DEFAULT."""
    if field.many_to_many or field.generated or field.has_db_default():
        return field
    options, is_now = {}, getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)
    if empty is NULL or has_own_values(field):
        options = {"null": True, "default": NOT_PROVIDED}
        # By the database, where it can make them, or later by ``fill``.
        make = "" if empty is NULL else _UUID.get((field.db_type(connection), connection.vendor))
        expression: Any = Func(template=make or "NULL")
    elif field.unique:
        return field
    elif is_now or field.default is timezone.now:
        expression = Cast(Now(), change(field, name=None))  # Else Django asks for its model.
    else:
        find = BaseDatabaseSchemaEditor._effective_default
        value = (Field.get_default if field.remote_field else find)(field)
        if value is None:  # The class of the field may not take this one.
            value = empty
        elif not field.remote_field:
            value = field.get_db_prep_save(value, connection)
        if value is None:
            return field
        # MariaDB can't read the "_binary" again that Django writes before bytes.
        expression = Value(value, Field() if isinstance(value, bytes) else None)
    null, value = "NULL", "%(expressions)s"
    if connection.vendor == "postgresql" and (kind or not field.remote_field):
        # Else it adds casts, and the mark isn't at the start.
        kind = kind or field.db_type(connection)
        null, value = f"NULL::{kind}", f"({value})::{kind}"
    start = null
    for _ in range(mark.count("(") - 1):
        start = f"COALESCE({start}, {null})"
    # Of a decimal field, SQLite would cast the whole expression.
    default = Func(expression, template=f"COALESCE({start}, {value})", output_field=Field())
    return change(field, db_default=default, **options)
