"""Keep stored values and other clients' values out of messages and logs.

A deployment's output usually has more readers than the database does, and any value
may be a secret. Messages give enough to find the query or the row instead.
"""

import re
from datetime import date
from numbers import Number

from django.db import DataError, Error

# Shorter text keys are usually codes, such as "en-gb", and a part of one wouldn't
# identify its row.
_LONG_KEY_LENGTH = 12
# The most characters to show from each end of a key. Both ends are needed, because keys
# often share a prefix, such as "cus_" or the time in a version 7 UUID.
_KEY_END_LENGTH = 6
_QUERY_START_LENGTH = 60

# The lexer in analysis/sql/text.py needs complete SQL, but servers cut off the queries
# that they report. So where the end of a string or comment is missing or uncertain,
# these patterns take the rest of the query. It's uncertain after a nested "/*", and
# after a backslash and a quote, whose meaning depends on the other session's settings.
_STRING = r"{0}(?:[^{0}\\]|\\[^{0}]|{0}{0})*(?:{0}|.*)"
_LITERAL = _STRING.format("'") + r"|\d[\w.]*"
_BLOCK_COMMENT = r"/\*(?:(?!/\*|\*/).)*(?:\*/|.*)"
_WORD = r"[^\W\d][\w$]*"
_POSTGRESQL_TOKEN = (
    rf'(?P<name>{_WORD}|"[^"]*"|\$\d+)|(?P<comment>{_BLOCK_COMMENT}|--[^\n]*)'
    rf"|{_LITERAL}|(?P<tag>\$\w*\$).*?(?:(?P=tag)|\Z)"
)
_MYSQL_TOKEN = (
    rf"(?P<name>{_WORD}|`[^`]*`)|(?P<comment>{_BLOCK_COMMENT}|(?:#|--(?=\s))[^\n]*)"
    rf"|{_LITERAL}|" + _STRING.format('"')
)

# In an error, quoted text counts as a value unless the word before it marks it as a
# name. Servers don't escape the quotes in a value, so it ends at the last possible one.
_NOUNS_OF_MYSQL = (
    "column|field|table|table/alias:|view|key|index|constraint|name|partition|trigger"
    "|function|database|engine|collation:?|variable|user|drop|for(?= '[^']*'$)|range in"
)
_VALUE_IN_MYSQL_ERROR = re.compile(
    rf"(?P<name>\b(?i:{_NOUNS_OF_MYSQL}) '[^']*'(([.@]| in )'[^']*')*)"
    r"|\B'.*'(?= for (key|column) '[^']*'( at row -?\d+)?\Z)|\B'.*'"
    r"|(?<=partition for value ).*|-?\d+\.\d{6}\b",  # Coordinates have six decimals.
    re.DOTALL,
)
# These errors don't quote any rows.
_WHOLE_ERRORS_OF_MYSQL = {
    1064,  # A syntax error.
    1235,  # A feature that the server doesn't support.
    1426,  # A precision that's too large for a column.
    1644,  # A trigger's message.
    *range(2000, 3000),  # The client's own errors.
}
# PostgreSQL's quotes vary with lc_messages. A value after a colon may have none.
_VALUE_IN_POSTGRESQL_ERROR = re.compile(
    r'(?P<name>\b(column|table|relation|role|parameter|extension) "[^"]*")'
    r'|(?<=: ).*|["«»„“].*["«»“”]',
    re.DOTALL,
)
# Outside of data errors, PostgreSQL only quotes a value after a colon.
_QUOTES_VALUE = re.compile(r': ["«»„“]')
# The values in a detail such as "Key (phone)=(100) already exists."
_VALUES_OF_KEY = re.compile(r"(?<=\)=\().*(?=\))", re.DOTALL)
# The SQLSTATEs of NOT NULL and check violations, whose detail lists the whole row.
_FAILING_ROW = {"23502", "23514"}
# The SQLSTATE of a message that a trigger or a function raises.
_RAISED = "P0001"
# Django's own error for an orphaned row, which it raises after a migration on SQLite.
_ORPHAN = re.compile(
    r"(?P<start>The row in table '.*?' with primary key ')(?P<key>.*?)"
    r"(?P<middle>' has an invalid foreign key: .*? contains a value )'.*'",
    re.DOTALL,
)


def format_key(key: object) -> str:
    """Format a primary key for display. Pass a composite key as a tuple.

    Only the ends of a UUID, an email address or other long text are shown, since the
    key may be a session's key or a token. Binary keys are shown in hexadecimal.
    """
    if isinstance(key, tuple):
        values = ", ".join(map(format_key, key))
        return f"({values})" if len(key) > 1 else values
    if isinstance(key, Number | date):
        return str(key)
    text = key.hex() if isinstance(key, bytes | memoryview) else str(key)
    if len(text) < _LONG_KEY_LENGTH and "@" not in text:
        return text
    length = min(len(text) // 4, _KEY_END_LENGTH)
    return f"{text[:length]}...{text[len(text) - length :]}"


def hide_literals(query: str, vendor: str) -> str:
    """Return a query on one line, without comments and with "?" for each literal.

    The query may be cut off at any point.
    """

    def replace(token: re.Match[str]) -> str:
        if token["comment"]:
            return " "
        return token["name"] or "?"

    pattern = _MYSQL_TOKEN if vendor == "mysql" else _POSTGRESQL_TOKEN
    return " ".join(re.sub(pattern, replace, query, flags=re.DOTALL).split())


def describe_query(query: str, vendor: str) -> str:
    """Return the start of another session's query, without its literals."""
    return hide_literals(query, vendor)[:_QUERY_START_LENGTH]


def get_message(error: BaseException) -> str:
    """Return an error's message, with "?" for any values that the database quoted.

    Use this instead of ``str()`` for anything that may be a database error. It also
    leaves out MySQL's error number. Names are kept, as are the messages that a
    project's own code or triggers raise.
    """
    if not isinstance(error, Error) or not error.args:
        return str(error)
    # MySQL's drivers pass an error number before the message, and ProtectedError passes
    # the protected rows after it.
    first = error.args[0]
    if isinstance(first, str):
        message = _ORPHAN.sub(_describe_orphan, first.strip())
        return _hide_values_of_postgresql(error, message)
    message = str(error.args[-1]).strip()
    if isinstance(first, int) and first not in _WHOLE_ERRORS_OF_MYSQL:
        return _VALUE_IN_MYSQL_ERROR.sub(_hide_unless_name, message)
    return message


def _hide_unless_name(match: re.Match[str]) -> str:
    return match["name"] or "?"


def _describe_orphan(match: re.Match[str]) -> str:
    key = match["key"]
    if not re.fullmatch(r"-?\d{1,19}", key):  # Integer keys are shown whole.
        key = format_key(key)
    return f"{match['start']}{key}{match['middle']}?"


def _hide_values_of_postgresql(error: Error, message: str) -> str:
    # Both versions of psycopg provide the parts of the message in "diag". Rebuild it
    # from those, because its other lines may quote the statement or the input.
    parts = getattr(error.__cause__, "diag", None)
    if parts is None or parts.sqlstate == _RAISED:
        return message
    primary = parts.message_primary or ""
    if isinstance(error, DataError) or _QUOTES_VALUE.search(primary):
        return _VALUE_IN_POSTGRESQL_ERROR.sub(_hide_unless_name, primary or message)
    if not str(parts.sqlstate).startswith("23"):  # Not a constraint violation.
        return message
    headline, _, _ = message.partition("\n")
    detail, count = _VALUES_OF_KEY.subn("?", parts.message_detail or "")
    if parts.sqlstate in _FAILING_ROW or not count:
        return headline
    return f"{headline}\nDETAIL:  {detail}"
