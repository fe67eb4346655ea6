"""What one migration, or one operation of a temporary change, is to do."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy.analysis import states
from syzygy.analysis.graph import MigrationKey
from syzygy.database.journal.records import EntryKey
from syzygy.migrate.steps.step import MigrationRun
from syzygy.migrate.transitional.translation import TemporaryChanges


@dataclass(frozen=True)
class Alteration:
    """A migration whose operations are already adapted to the database.

    ``migrate/planning/alteration.py`` plans its steps, and ``running.py`` runs it.
    """

    # What it does, such as the description of each operation.
    clauses: Sequence[str]
    migration: Migration
    # The state of the database without the migration.
    state: ProjectState
    # The migration that the alteration is for. It owns any new temporary change, unless
    # ``only_ends_changes`` is set.
    owner: MigrationKey | None
    # The temporary changes that exist before and after the alteration.
    before: TemporaryChanges = field(default_factory=dict)
    after: TemporaryChanges = field(default_factory=dict)
    only_ends_changes: bool = False
    destructive_operations: Sequence[str] = ()
    # Whether SQLite's copy of a table needs the columns that no model declares.
    keeps_unknown_columns: bool = False
    # How many operations of ``migration`` stand for each of the file's. See Adapter.
    piece_counts: list[int] | None = None
    # The next three are set only for a migration of the project.
    migration_run: MigrationRun | None = None
    # Makes sure that no other process has run the migration.
    claim: Callable[[], None] | None = None
    # The method of Django's executor that applies or reverts the migration.
    run_and_record: Callable[[ProjectState, Migration], ProjectState] | None = None
    # The state of the database with the migration, if the caller has computed it.
    known_result: ProjectState | None = None

    @property
    def is_backward(self) -> bool:
        """Whether the migration is reverted."""
        return self.migration_run is not None and self.migration_run.is_backward

    @cached_property
    def resulting_state(self) -> ProjectState:
        """The state of the database afterwards."""
        if self.is_backward:
            return self.state
        return self.known_result or states.advance(self.state, self.migration)

    @property
    def written_migration(self) -> Migration:
        """The migration with the operations of its file, if it has one."""
        if self.migration_run:
            return self.migration_run.migration
        return self.migration

    @property
    def owner_of_changes(self) -> MigrationKey | None:
        """The migration that owns the new temporary changes, if any does."""
        if self.only_ends_changes:
            return None
        return self.owner

    @property
    def new_changes(self) -> set[EntryKey]:
        """The temporary changes that the alteration makes."""
        return self.after.keys() - self.before.keys()
