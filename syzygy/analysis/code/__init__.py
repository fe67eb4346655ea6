"""Read the code in users' migrations, without running it.

Import from this package rather than from its modules. Start with ``reading.py``, whose
``read_operation()`` gives one result for an operation and a direction.

These modules find the code:

- ``layers.py`` follows it into its helpers, and ``code_text.py`` collects their names
  and strings.
- ``deferred_imports.py`` finds the helpers that it only imports when it runs, and
  ``methods.py`` those that it calls on an object.
- ``dynamic_code.py`` detects code that may use fields without naming them.

These say what it does:

- ``querysets.py`` follows rows through Python code, and ``executed_sql.py`` finds the
  SQL that it runs.
- ``row_effects.py`` tells how it changes rows, ``saves.py`` whether it writes back rows
  that it has loaded, and ``field_uses.py`` which fields it assigns or tests.
- ``random_defaults.py`` recognizes a default that's meant to be random.
- ``upserts.py`` searches the rest of the project's code for upserts.
"""

from syzygy.analysis.code.code_text import CodeText
from syzygy.analysis.code.dynamic_code import Reach
from syzygy.analysis.code.layers import Layer
from syzygy.analysis.code.reading import read_operation, read_words
lazy from syzygy.analysis.code.executed_sql import runs_sql_from_file
lazy from syzygy.analysis.code.field_uses import (
    find_assigned,
    find_updated_fields,
    only_fills_nulls,
    tests_for_null,
)
lazy from syzygy.analysis.code.random_defaults import is_random
lazy from syzygy.analysis.code.row_effects import RowEffects
lazy from syzygy.analysis.code.saves import find_unlocked_saves
lazy from syzygy.analysis.code.upserts import find_upsert

__all__ = [
    "CodeText",
    "Layer",
    "Reach",
    "RowEffects",
    "find_assigned",
    "find_unlocked_saves",
    "find_updated_fields",
    "find_upsert",
    "is_random",
    "only_fills_nulls",
    "read_operation",
    "read_words",
    "runs_sql_from_file",
    "tests_for_null",
]
