"""Describe an operation so that users can find it in its migration file."""

import re

from django.db.migrations import RunPython, RunSQL, SeparateDatabaseAndState
from django.db.migrations.operations.base import Operation

from syzygy.analysis.sql.text import get_scripts

_FIRST_WORDS = 4
_COMMENT = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)


def name_operation(operation: Operation) -> str:
    """Return an operation's description, replacing Django's if it's too generic.

    Django describes every ``RunPython`` or ``RunSQL`` the same way, so those become,
    for example, ``RunPython(fill_pages)`` or ``RunSQL("UPDATE shop_book SET a ...")``.
    """
    cls = type(operation)
    if isinstance(operation, RunPython) and cls.describe is RunPython.describe:
        function = getattr(operation.code, "func", operation.code)  # Unwrap a partial.
        argument = getattr(function, "__name__", type(function).__name__)
    elif isinstance(operation, RunSQL) and cls.describe is RunSQL.describe:
        argument = f'"{_get_first_words(operation)}"'
    elif type(operation) is SeparateDatabaseAndState:
        nested = [*operation.database_operations, *operation.state_operations]
        argument = name_operation(nested[0]) if nested else ""
    else:
        return operation.describe()
    return f"{cls.__name__}({argument})"


def _get_first_words(operation: RunSQL) -> str:
    sql = _COMMENT.sub(" ", "\n".join(get_scripts(operation.sql)))
    # Stop at the first string literal, which may be a secret that shouldn't be logged.
    before_literal, _, _ = sql.partition("'")
    words = before_literal.split()[:_FIRST_WORDS]
    if words != sql.split():
        words.append("...")
    return " ".join(words)
