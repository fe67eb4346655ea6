"""What the catalog doesn't show yet, because statements are planned and haven't run."""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from syzygy.backends.statements import Statement, unquote

# After such a statement, a table has other constraints or indexes, or they have other columns.
_CHANGES_CONSTRAINTS = (
    r"\b(?:CONSTRAINT|INDEX|KEY|UNIQUE|CHECK|REFERENCES|RENAME|CHANGE|IDENTITY)\b"
    r"|^(?:CREATE|DROP) TABLE\b"
)
_SYNC_TRIGGER = re.compile(r"(CREATE|DROP) (?:TRIGGER|FUNCTION) (?:IF EXISTS )?(syzygy_\w+)")


@dataclass
class Forecast:
    """The statements that a plan has so far, by table.

    ``caveats`` says why the SQL of the current step may differ when it runs. ``defaults`` has the
    temporary defaults that earlier steps set, and ``dropped_columns`` the columns that they drop,
    both by table and column. ``triggers`` tells for each sync trigger that they create or drop
    whether it exists afterwards.
    """

    statements: dict[str, list[Statement]] = field(default_factory=lambda: defaultdict(list))
    caveats: list[str] = field(default_factory=list)
    defaults: dict[tuple[str, str], Any] = field(default_factory=dict)
    dropped_columns: set[tuple[str, str]] = field(default_factory=set)
    triggers: dict[str, bool] = field(default_factory=dict)
    renamed_tables: dict[str, str] = field(default_factory=dict)  # The old name, by the new one.
    is_resumed: bool = False  # Whether an interrupted migration has done a part of its work.

    def add(self, statement: Statement) -> None:
        """Take note of a statement that is going to run."""
        table = statement.table
        self.statements[table].append(statement)
        new_table = unquote(statement.get("new_table"))
        if new_table and table != f"new__{new_table}":  # That is how SQLite ends a copy.
            self.statements[new_table].append(statement)
            self.renamed_tables[new_table] = self.get_current_name(table)
        if match := _SYNC_TRIGGER.match(statement.sql):
            self.triggers[match[2]] = match[1] == "CREATE"

    def copy(self) -> "Forecast":
        """Return a forecast to which statements can be added without changing this one."""
        statements = {table: list(planned) for table, planned in self.statements.items()}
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
        """Return whether any planned statement is about a table."""
        return bool(self.statements.get(table))

    def changes_constraints(self, table: str) -> bool:
        """Return whether the catalog may have other constraints for a table by then."""
        planned = self.statements.get(table, ())
        return any(statement.matches(_CHANGES_CONSTRAINTS) for statement in planned)

    def mentions(self, table: str, name: str) -> bool:
        """Return whether a planned statement about a table contains a name."""
        return any(name in statement.sql for statement in self.statements.get(table, ()))

    def creates(self, table: str) -> bool:
        """Return whether a planned statement creates a table."""
        planned = self.statements.get(table, ())
        return any(statement.sql.startswith("CREATE TABLE") for statement in planned)

    def add_caveat(self, caveat: str) -> None:
        """Say why the SQL of the current step may differ when it runs."""
        if caveat not in self.caveats:
            self.caveats.append(caveat)
