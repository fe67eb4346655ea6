"""Read the Python code in users' migrations, without running it.

Import from this package rather than from its modules.

- ``code_text.py`` collects the names and strings in an operation's code, and
  ``dynamic_code.py`` detects code that may use fields without naming them.
- ``deferred_imports.py`` reads the helpers that code only imports when it runs, and
  ``random_defaults.py`` recognizes a default that's meant to be random.
- ``querysets.py`` follows rows through Python code, and ``executed_sql.py`` finds the
  SQL that it runs.
"""

from syzygy.analysis.code.code_text import (
    CodeReader,
    CodeText,
    get_names,
    is_library,
    is_own,
    may_change_schema,
    read_arguments,
    read_names,
    read_words,
)
from syzygy.analysis.code.dynamic_code import (
    Explanation,
    Reach,
    computes_model_names,
    explain_python,
)
lazy from syzygy.analysis.code.deferred_imports import ImportFollower
lazy from syzygy.analysis.code.executed_sql import find_statements, runs_sql_from_file
lazy from syzygy.analysis.code.querysets import (
    LOADED_ROWS,
    PLAIN,
    QUERYSETS,
    Code,
    Kind,
    Value,
)
lazy from syzygy.analysis.code.random_defaults import is_random

__all__ = [
    "LOADED_ROWS",
    "PLAIN",
    "QUERYSETS",
    "Code",
    "CodeReader",
    "CodeText",
    "Explanation",
    "ImportFollower",
    "Kind",
    "Reach",
    "Value",
    "computes_model_names",
    "explain_python",
    "find_statements",
    "get_names",
    "is_library",
    "is_own",
    "is_random",
    "may_change_schema",
    "read_arguments",
    "read_names",
    "read_words",
    "runs_sql_from_file",
]
