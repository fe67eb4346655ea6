"""Tracks the effects of statements that are planned but haven't run.

The database catalog doesn't show these effects yet, so later steps of the plan look
them up here.
"""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from syzygy.backends.statements import Statement, unquote

# Matches statements that may add, drop or rename a table's constraints and indexes, or
# rename the columns that they cover.
_CHANGES_CONSTRAINTS = (
    r"\b(?:CONSTRAINT|INDEX|KEY|UNIQUE|CHECK|REFERENCES|RENAME|CHANGE|IDENTITY)\b"
    r"|^(?:CREATE|DROP) TABLE\b"
)
_SYNC_TRIGGER = re.compile(
    r"(CREATE|DROP) (?:TRIGGER|FUNCTION) (?:IF EXISTS )?(syzygy_\w+)"
)


@dataclass
class Forecast:
    """The statements that have been planned so far, by table, and their effects.

    ``caveats`` lists the reasons why the SQL of the current step may differ when it
    runs. ``defaults`` holds the temporary defaults that earlier steps set, and
    ``dropped_columns`` holds the columns that earlier steps drop. Both are keyed by
    ``(table, column)``. ``triggers`` maps the name of a sync trigger to ``True`` if the
    plan creates the trigger, or to ``False`` if the plan drops it.
    """

    statements: dict[str, list[Statement]] = field(
        default_factory=lambda: defaultdict(list)
    )
    caveats: list[str] = field(default_factory=list)
    defaults: dict[tuple[str, str], Any] = field(default_factory=dict)
    dropped_columns: set[tuple[str, str]] = field(default_factory=set)
    triggers: dict[str, bool] = field(default_factory=dict)
    # Maps new names to old names.
    renamed_tables: dict[str, str] = field(default_factory=dict)
    is_resumed: bool = False  # Whether the plan resumes an interrupted migration.

    def add(self, statement: Statement) -> None:
        """Record a planned statement."""
        table = statement.table
        self.statements[table].append(statement)
        new_table = unquote(statement.get("new_table"))
        # SQLite rewrites a table by copying it to "new__<table>" and renaming the copy.
        # That doesn't count as renaming the table.
        if new_table and table != f"new__{new_table}":
            self.statements[new_table].append(statement)
            self.renamed_tables[new_table] = self.get_current_name(table)
        if match := _SYNC_TRIGGER.match(statement.sql):
            self.triggers[match[2]] = match[1] == "CREATE"

    def copy(self) -> "Forecast":
        """Return a forecast to which statements can be added without changing this one."""
        statements = {
            table: list(planned) for table, planned in self.statements.items()
        }
        return Forecast(
            statements=defaultdict(list, statements),
            defaults=self.defaults,
            dropped_columns=self.dropped_columns,
            triggers=dict(self.triggers),
            renamed_tables=dict(self.renamed_tables),
        )

    def get_current_name(self, table: str) -> str:
        """Return the name that the catalog has for a table which the plan may have renamed."""
        return self.renamed_tables.get(table, table)

    def changes(self, table: str) -> bool:
        """Return whether any planned statement affects a table."""
        return bool(self.statements.get(table))

    def changes_constraints(self, table: str) -> bool:
        """Return whether a planned statement may change the constraints or indexes of a table."""
        planned = self.statements.get(table, ())
        return any(statement.matches(_CHANGES_CONSTRAINTS) for statement in planned)

    def mentions(self, table: str, name: str) -> bool:
        """Return whether a planned statement about a table contains a name."""
        return any(
            name in statement.sql for statement in self.statements.get(table, ())
        )

    def creates(self, table: str) -> bool:
        """Return whether a planned statement creates a table."""
        planned = self.statements.get(table, ())
        return any(statement.sql.startswith("CREATE TABLE") for statement in planned)

    def add_caveat(self, caveat: str) -> None:
        """Record a reason why the SQL of the current step may differ when it runs."""
        if caveat not in self.caveats:
            self.caveats.append(caveat)
