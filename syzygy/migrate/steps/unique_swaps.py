"""Plan which of Django's statements to combine, so that no duplicate gets into MySQL.

Either the old unique index stays until the statement that adds the new one, or the new
one is added by the statement that drops the old one. That way, the table always has one
of them, even if the statement fails. ``stages/ordering/unique_swaps.py`` decides which
is possible.

None of this is stored in the journal. When a migration is resumed, the catalog shows
which indexes are still to be dropped, and which have been added already.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property

from django.db.migrations import Migration

from syzygy.analysis.constraints import Constraint, find_constraints
from syzygy.database.backends.index_swaps import IndexChange, IndexSwaps, read_change
from syzygy.database.backends.statements import Statement
from syzygy.migrate.steps.adapted_migration import AdaptedMigration
from syzygy.migrate.steps.collecting import CollectedSQL
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.step import Steps
from syzygy.stages.ordering.replaced_constraints import Replacement, find_changes
from syzygy.stages.ordering.unique_swaps import (
    CONSTRAINT_OPERATIONS,
    UniqueSwap,
    find_swaps,
)


class SwapPlanner:
    """Plans the swaps in one migration.

    ``remaining`` is the migration, with any operations that ran before an interruption
    replaced. ``collect`` returns a migration's SQL as Django writes it.
    """

    def __init__(
        self,
        database: Database,
        adapted: AdaptedMigration,
        remaining: Migration,
        collect: Callable[[Migration], CollectedSQL],
    ) -> None:
        self.database = database
        self.adapted = adapted
        self.remaining = remaining
        self.collect = collect
        self.quote = database.backend.quote
        self.swaps = IndexSwaps()
        # The gaps that the swaps have closed.
        self.closed: list[Replacement] = []
        self._overdue: list[IndexChange] = []

    def steps(self, gaps: Sequence[Replacement]) -> Steps:
        """Fill in ``swaps``, and yield steps for the removals that no swap will make.

        There only are such removals if the addition of an interrupted migration has
        since been deleted from its file.
        """
        self._overdue = list(self._find_overdue_removals())
        for swap in find_swaps(gaps):
            if swap.is_possible:
                self._plan(swap)
        for change in self._overdue:
            if change not in self.swaps.carriers:
                table, name = map(self.database.backend.unquote, change[:2])
                sql = f"ALTER TABLE {change.table} {change.action}"
                description = f"Drop {name} from {table}"
                yield self.database.make_sql_step(
                    description, [sql], self.adapted.owner, table
                )

    def _plan(self, swap: UniqueSwap) -> None:
        # Put off the removals if possible, since the additions may rely on the
        # operations in between.
        dropped, added, waits = swap.old, swap.new, swap.can_keep_old
        if self.adapted.is_backward:
            dropped, added, waits = swap.new, swap.old, swap.can_have_new_early
        droppable = {change for item in dropped for change in self._get_removals(item)}
        additions = [
            change
            for change in self._changes
            if any(self._adds(change, constraint) for constraint in added)
        ]
        if not waits:
            pending = droppable.intersection(self._changes)
            additions = list(self._skip_early_additions(additions, pending))
        changes = [*self._overdue, *self._changes]
        removals = [change for change in changes if change in droppable]
        if not (removals and additions):
            return
        if waits:
            self._carry(removals, additions, order=changes)
            self.swaps.displaced.update(set(removals).intersection(self._overdue))
        elif any(map(self._needs_rename, additions)):
            return  # This only happens when a migration is unapplied.
        else:
            self._carry(additions, removals, order=changes[::-1])
        self.closed += swap.replacements

    def _carry(
        self,
        changes: list[IndexChange],
        carriers: list[IndexChange],
        order: list[IndexChange],
    ) -> None:
        """Join each change to a carrier that follows it in ``order``.

        Take the one with the same name, since two indexes can't share it, or the last.
        """
        for change in changes:
            later = [item for item in order[order.index(change) :] if item in carriers]
            namesakes = [item for item in later if item.name == change.name]
            if later:
                self.swaps.carriers[change] = (namesakes or later)[-1]

    def _skip_early_additions(
        self, additions: list[IndexChange], pending: set[IndexChange]
    ) -> Iterator[IndexChange]:
        """Yield the additions, except those that an interrupted command has made.

        ``pending`` holds the swap's removals that have yet to be made.
        """
        is_resumed = self.remaining is not self.adapted.migration
        for change in additions:
            namesake = IndexChange(change.table, change.name)
            if is_resumed and namesake not in pending and self._exists(change):
                self.swaps.displaced.add(change)
                # If the old index had the same name, this isn't that index any more.
                self._overdue = [item for item in self._overdue if item != namesake]
            else:
                yield change

    def _find_overdue_removals(self) -> Iterator[IndexChange]:
        """Yield the removals that an interrupted command passed but put off."""
        migration = self.adapted.migration
        if self.remaining is migration:
            return
        finished = {
            position
            for position, operation in enumerate(migration.operations)
            if type(operation) in CONSTRAINT_OPERATIONS
            and self.remaining.operations[position] is not operation
        }
        dropped, added = (
            [change.constraint for change in changes if change.position in finished]
            for changes in find_changes(migration, self.adapted.state)
        )
        if self.adapted.is_backward:
            dropped, added = added, dropped
        readded = {change for item in added for change in self._get_removals(item)}
        for constraint in dropped:
            for change in self._get_removals(constraint):
                is_due = change not in readded and change not in self._changes
                if is_due and self._exists(change):
                    yield change

    @cached_property
    def _statements(self) -> list[Statement]:
        return self.collect(self.remaining).statements

    @cached_property
    def _changes(self) -> list[IndexChange]:
        """The index changes that Django has yet to make, in order."""
        changes = (
            read_change(
                self.database.editor, statement.template, statement.placeholders
            )
            for statement in self._statements
        )
        return [change for change in changes if change]

    def _needs_rename(self, addition: IndexChange) -> bool:
        """Return whether an addition names a column that has yet to be renamed."""
        return any(
            statement.template == self.database.editor.sql_rename_column
            and statement.get_placeholder("new_column") in addition.columns
            for statement in self._statements
        )

    def _adds(self, change: IndexChange, constraint: Constraint) -> bool:
        if not change.is_addition or change.table != self.quote(constraint.table):
            return False
        if constraint.name:
            return change.name == self.quote(constraint.name)
        return change.columns == ", ".join(map(self.quote, constraint.columns.values()))

    def _get_removals(self, constraint: Constraint) -> list[IndexChange]:
        """Return the changes that would drop a unique constraint's index."""
        names = [constraint.name]
        if not constraint.name:
            # Like Django, find an index that has a generated name by its columns.
            columns = list(constraint.columns.values())
            names = [
                name
                for name, found in self._read_unique_indexes(constraint.table).items()
                if found == columns and name not in self._get_declared_names(constraint)
            ]
        table = self.quote(constraint.table)
        return [IndexChange(table, self.quote(name)) for name in names]

    def _get_declared_names(self, constraint: Constraint) -> set[str]:
        """Return the names in ``Meta.constraints``, before and after the migration."""
        before = self.adapted.state
        _, additions = find_changes(self.adapted.migration, before)
        names = {addition.constraint.name for addition in additions}
        if constraint.model in before.models:
            names |= {item.name for item in find_constraints(constraint.model, before)}
        return names

    def _exists(self, change: IndexChange) -> bool:
        name = self.database.backend.unquote(change.name)
        return name in self._read_unique_indexes(change.table)

    def _read_unique_indexes(self, table: str) -> dict[str, list[str]]:
        constraints = self.database.backend.catalog.read_table(table).constraints
        return {
            name: list(constraint["columns"])
            for name, constraint in constraints.items()
            if constraint["unique"] and not constraint["primary_key"]
        }
