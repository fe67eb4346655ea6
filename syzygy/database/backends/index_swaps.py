"""Combine Django's statements so that one ``ALTER TABLE`` replaces a unique index.

This is only used on MySQL and MariaDB. See ``migrate/steps/unique_swaps.py``.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from syzygy.utils.internals import Constraints


class IndexChange(NamedTuple):
    """The addition of a unique index, or the removal of any index. Names are quoted."""

    table: str
    name: str
    # The SQL for the columns of an index that's added, or "" if it's dropped.
    columns: str = ""

    @property
    def is_addition(self) -> bool:
        """Whether the index is added rather than dropped."""
        return bool(self.columns)

    @property
    def action(self) -> str:
        """The part of an ``ALTER TABLE`` that makes the change."""
        if self.is_addition:
            return f"ADD CONSTRAINT {self.name} UNIQUE ({self.columns})"
        return f"DROP INDEX {self.name}"


def read_change(
    editor: BaseDatabaseSchemaEditor, template: str, parts: Mapping[str, object]
) -> IndexChange | None:
    """Return the change that one of Django's statements makes, if it's of that kind."""
    if template in {editor.sql_delete_unique, editor.sql_delete_index}:
        return IndexChange(str(parts["table"]), str(parts["name"]))
    if template in {editor.sql_create_unique, editor.sql_create_unique_index}:
        return IndexChange(
            str(parts["table"]), str(parts["name"]), str(parts["columns"])
        )
    return None


@dataclass
class IndexSwaps:
    """The index changes that a migration makes earlier or later than Django would."""

    # Maps each of them to the change whose statement it becomes part of.
    carriers: dict[IndexChange, IndexChange] = field(default_factory=dict)
    # The removals that are overdue right now, and the additions that were made early.
    displaced: set[IndexChange] = field(default_factory=set)

    def copy(self) -> IndexSwaps:
        """Return a copy for a run through the migration that only collects its SQL."""
        return IndexSwaps(self.carriers, set(self.displaced))

    def advance(self, change: IndexChange) -> list[IndexChange]:
        """Note that Django has reached a change, and return those to make instead."""
        if change in self.carriers or change in self.displaced:
            self.displaced ^= {change}
            return []
        carried = [item for item, carrier in self.carriers.items() if carrier == change]
        self.displaced ^= set(carried)
        return sorted([*carried, change], key=lambda item: item.is_addition)

    def hide(self, read: Callable[[], Constraints], table: str) -> Constraints:
        """Return a table's constraints, without those that Django doesn't expect.

        Django looks at them, for example to see whether a foreign key needs an index.
        """
        hidden = {item.name for item in self.displaced if item.table == f"`{table}`"}
        return {
            name: constraint
            for name, constraint in read().items()
            if f"`{name}`" not in hidden
        }
