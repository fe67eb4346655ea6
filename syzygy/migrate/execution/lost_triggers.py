"""Warn about the triggers that SQLite loses when Django copies their table.

Django drops the original table, which takes its triggers along. That's only worth a
warning if nothing has created them again by the end of the command.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from django.db import Error

from syzygy.analysis.sql.text import NAME, ParsedStatement, parse, unquote
from syzygy.database.backends.base import Backend
from syzygy.diagnostics import Paragraph
from syzygy.utils import output

# A quick test that saves parsing all the other statements.
_MAY_MATTER = re.compile(r"DROP\s+(TABLE|TRIGGER)|RENAME\s+TO", re.IGNORECASE)
_DROP_TABLE = rf"^DROP TABLE (?P<table>{NAME})$"
_DROP_TRIGGER = rf"^DROP TRIGGER (?:IF EXISTS )?(?P<trigger>{NAME})$"
_RENAME_TABLE = rf"^ALTER TABLE (?P<old>{NAME}) RENAME TO (?P<new>{NAME})$"


@contextmanager
def naming_lost_triggers(backend: Backend) -> Iterator[None]:
    """Print a warning after the block if it has lost any triggers, even if it fails.

    A rerun couldn't report them, since they'd be gone before it starts.
    """
    if not backend.features.copies_tables:
        yield
        return
    watcher = _TriggerWatcher(backend)
    try:
        with backend.connection.execute_wrapper(watcher.inspect):
            yield
    finally:
        # A failed command may have left the connection unusable. Don't hide its error.
        with suppress(Error):
            watcher.warn()


class _TriggerWatcher:
    """Follows a command's SQL to see which triggers are dropped with their tables."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        # Maps the name of each such trigger to its table's current name.
        self._tables: dict[str, str] = {}

    def inspect(
        self, execute: Callable[..., object], sql: str, *args: object
    ) -> object:
        if _MAY_MATTER.search(str(sql)):
            for statement in parse(str(sql), self.backend.connection.vendor):
                self._note(statement)
        return execute(sql, *args)

    def _note(self, statement: ParsedStatement) -> None:
        def get_name(match: re.Match[str], group: str) -> str:
            return unquote(statement.unmask(match[group]))

        if match := statement.search(_DROP_TABLE):
            table = get_name(match, "table")
            for trigger in self.backend.triggers.find_on(table):
                self._tables[trigger] = table
        elif match := statement.search(_DROP_TRIGGER):
            # The project no longer wants this trigger.
            self._tables.pop(get_name(match, "trigger"), None)
        elif match := statement.search(_RENAME_TABLE):
            for trigger, table in self._tables.items():
                if table == get_name(match, "old"):
                    self._tables[trigger] = get_name(match, "new")

    def warn(self) -> None:
        if not self._tables:
            return
        existing_tables = self.backend.connection.introspection.table_names()
        lost = [
            f"{trigger} on {table}"
            for trigger, table in self._tables.items()
            if table in existing_tables
            and trigger not in self.backend.triggers.find_on(table)
        ]
        if not lost:
            return
        explanation = (
            "On SQLite, Django makes most schema changes by copying the table, which "
            "drops its triggers. Nothing has created these again:"
        )
        output.warn(
            "A table has lost a trigger.",
            reason=Paragraph(explanation, items=tuple(lost)),
            advice=(
                "Add a migration that creates each trigger again, unless a pending one "
                "already does.",
                "If you no longer need a trigger, drop it with DROP TRIGGER IF EXISTS "
                "in a migration, so that new databases don't get this warning.",
            ),
        )
