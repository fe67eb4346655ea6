"""A description of a migration that's ready to run.

This is either one of the project's migrations, or a single operation that adds or
removes a temporary change, wrapped in a migration of its own.
"""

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
class AdaptedMigration:
    """A migration whose operations have been adapted to the database's actual schema.

    ``MigrationPlanner`` plans its steps, and ``Runner`` runs it.
    """

    description: str
    migration: Migration
    # The state of the database when the migration isn't applied.
    state: ProjectState
    # The project's migration that this belongs to. Any new temporary changes are
    # attributed to it, unless ``only_ends_changes`` is set.
    owner: MigrationKey | None
    # The temporary changes that exist before and after it runs.
    before: TemporaryChanges = field(default_factory=dict)
    after: TemporaryChanges = field(default_factory=dict)
    only_ends_changes: bool = False
    destructive_operations: Sequence[str] = ()
    # Whether SQLite must keep columns that no model declares when it rebuilds a table.
    keeps_unknown_columns: bool = False
    # Adapting a migration may replace one of its operations with several. For each
    # operation in the file, this gives the number of operations that take its place in
    # ``migration``. See Adapter.
    piece_counts: list[int] | None = None
    # The next three are only set for real migrations, not for temporary changes.
    migration_run: MigrationRun | None = None
    # Checks that another process hasn't already run the migration.
    claim: Callable[[], None] | None = None
    # The method of Django's executor that applies or unapplies the migration.
    run_and_record: Callable[[ProjectState, Migration], ProjectState] | None = None
    # The state once the migration is applied, if the caller has already computed it.
    known_result: ProjectState | None = None

    @property
    def is_backward(self) -> bool:
        """Whether the migration is being unapplied."""
        return self.migration_run is not None and self.migration_run.is_backward

    @cached_property
    def resulting_state(self) -> ProjectState:
        """The state of the database once the migration is applied or unapplied."""
        if self.is_backward:
            return self.state
        return self.known_result or states.advance(self.state, self.migration)

    @property
    def written_migration(self) -> Migration:
        """The migration as written in its file, or ``migration`` if there's no file."""
        if self.migration_run:
            return self.migration_run.migration
        return self.migration

    @property
    def owner_of_changes(self) -> MigrationKey | None:
        """The migration that new temporary changes are attributed to, if any."""
        if self.only_ends_changes:
            return None
        return self.owner

    @property
    def new_changes(self) -> set[EntryKey]:
        """The temporary changes that running the migration makes."""
        return self.after.keys() - self.before.keys()
