"""Track the effects of statements that have been planned but haven't run yet.

Introspection can't see these effects, so later steps of the plan look them up here. For
example, if one step renames a table, the next step has to look up the table's size
under the old name.
"""

import re
from collections import defaultdict
from dataclasses import dataclass, field

from syzygy.analysis.sql.text import unquote
from syzygy.database.backends.statements import Statement

# A warning shown in the plan for a statement whose parameters couldn't be filled in.
# Such a statement can't be run as shown.
UNKNOWN_VALUE = "the database driver doesn't know the type of a value yet"
# Matches statements that may add, drop or rename a table's constraints and indexes, or
# rename the columns that they cover.
_CHANGES_CONSTRAINTS = (
    r"\b(?:CONSTRAINT|INDEX|KEY|UNIQUE|CHECK|REFERENCES|RENAME|CHANGE|IDENTITY)\b"
    r"|^(?:CREATE|DROP) TABLE\b"
)
_SYNC_TRIGGER = re.compile(
    r"(?P<action>CREATE|DROP) (?:OR REPLACE )?(?:TRIGGER|FUNCTION) (?:IF EXISTS )?"
    r'(?:(?:"[^"]+"|\w+)\.)?(?P<name>syzygy_\w+)'
)


@dataclass
class Forecast:
    """The statements that have been planned so far, and their effects."""

    # The planned statements, by table.
    statements: dict[str, list[Statement]] = field(
        default_factory=lambda: defaultdict(list)
    )
    # The reasons why the SQL of the current step may differ when it runs.
    caveats: list[str] = field(default_factory=list)
    # Maps the name of a sync trigger to True if the plan creates the trigger, or to
    # False if the plan drops it.
    triggers: dict[str, bool] = field(default_factory=dict)
    # Maps a renamed table's new name to the name it still has in the database.
    renamed_tables: dict[str, str] = field(default_factory=dict)
    # Whether the plan resumes an interrupted migration.
    is_resumed: bool = False
    # Whether the plan is for people to read, which makes it worth trying out statements
    # even on small tables.
    is_printed: bool = False
    # Maps each table that the current step's SQL names to its name in the catalog.
    resolved_tables: dict[str, str] = field(default_factory=dict)
    # The SQL literals that callable defaults have returned, which may be secrets.
    computed_defaults: set[str] = field(default_factory=set)

    def add(self, statement: Statement) -> None:
        """Record a planned statement, and its effect on table names and triggers."""
        table = statement.table
        self.statements[table].append(statement)

        new_table = unquote(statement.get_placeholder("new_table"))
        # SQLite rewrites a table by copying it to "new__<table>" and renaming the copy.
        # That doesn't count as renaming the table.
        if new_table and table != f"new__{new_table}":
            self.statements[new_table].append(statement)
            self.renamed_tables[new_table] = self.get_current_name(table)

        trigger = _SYNC_TRIGGER.match(statement.sql)
        if trigger:
            is_created = trigger["action"] == "CREATE"
            self.triggers[trigger["name"]] = is_created

    def copy(self) -> Forecast:
        """Return an independent copy to plan another step with.

        ``caveats`` and ``resolved_tables`` start empty, since they're for one step.
        ``computed_defaults`` is shared, since they're hidden in every step.
        """
        statements = defaultdict(list)
        for table, planned in self.statements.items():
            statements[table] = list(planned)
        return Forecast(
            statements=statements,
            triggers=dict(self.triggers),
            renamed_tables=dict(self.renamed_tables),
            is_resumed=self.is_resumed,
            is_printed=self.is_printed,
            computed_defaults=self.computed_defaults,
        )

    def hide_computed_defaults(self, sql: str) -> str:
        """Return SQL with "?" in place of the values of callable defaults."""
        for literal in self.computed_defaults:
            if literal in sql:
                # Don't match part of a name or another value, or a type's size.
                pattern = rf"(?<![^ (])(?<!\w\(){re.escape(literal)}(?![^ ,):])"
                sql = re.sub(pattern, "?", sql)
        return sql

    def get_current_name(self, table: str) -> str:
        """Return the name a table has now, before any planned renames."""
        return self.renamed_tables.get(table, table)

    def get_statements(self, table: str) -> list[Statement]:
        """Return the planned statements that affect a table, in order."""
        return self.statements.get(table, [])

    def changes(self, table: str) -> bool:
        """Return whether any planned statement affects a table."""
        return bool(self.get_statements(table))

    def changes_constraints(self, table: str) -> bool:
        """Return whether the plan may change the constraints or indexes of a table."""
        planned = self.get_statements(table)
        return any(statement.matches(_CHANGES_CONSTRAINTS) for statement in planned)

    def mentions(self, table: str, name: str) -> bool:
        """Return whether ``name`` appears in any statement planned for a table."""
        planned = self.get_statements(table)
        return any(name in statement.sql for statement in planned)

    def drops_default(self, table: str, quoted_column: str) -> bool:
        """Return whether a column loses its current default to a planned statement."""
        column = re.escape(quoted_column)
        # SQLite alters a table by copying it to a new one.
        for statement in self.get_statements(f"new__{table}"):
            has_default = re.search(rf"{column} [^,]*\bDEFAULT\b", statement.sql)
            if statement.sql.startswith("CREATE TABLE") and not has_default:
                return True
        clauses = ["{} DROP DEFAULT", "MODIFY {}", "DROP COLUMN {}", "RENAME COLUMN {}"]
        return any(
            self.mentions(table, clause.format(quoted_column)) for clause in clauses
        )

    def creates(self, table: str) -> bool:
        """Return whether a planned statement creates a table."""
        planned = self.get_statements(table)
        return any(statement.sql.startswith("CREATE TABLE") for statement in planned)

    def add_caveat(self, caveat: str) -> None:
        """Record a reason why the SQL of the current step may differ when it runs."""
        if caveat not in self.caveats:
            self.caveats.append(caveat)
