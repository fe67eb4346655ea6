"""The items that the planner yields."""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TypeAlias

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.sql.locks import NO_LOCK, ROW_LOCKS, Work
from syzygy.database.backends.statements import Access, Obstacle, Statement
from syzygy.utils.output import format_migration


class StepKind(Enum):
    """What a step does to the database."""

    MIGRATION = "migration"  # Applies or reverts a migration.
    SCHEMA = "schema"  # Creates or ends a temporary change, or prebuilds an object.
    BACKFILL = "backfill"  # Updates rows, with a transaction for each batch.
    CHECK = "check"  # Only reads.
    JOURNAL = "journal"  # Creates or drops the tables that record migrations.


@dataclass(frozen=True)
class MigrationRun:
    """The migration that a step applies or reverts, for Django's progress messages."""

    migration: Migration
    is_backward: bool
    is_fake: bool = False


@dataclass(frozen=True)
class Step:
    """One unit of work. The executor calls ``run``."""

    kind: StepKind
    description: str
    run: Callable[[], object]
    # The migration that the step is for.
    owner: MigrationKey | None = None
    table: str = ""
    statements: Sequence[Statement] = ()
    # What the step does to tables, apart from the effects of its statements.
    accesses: Sequence[Access] = ()
    # Whether the step holds each lock until its end.
    is_atomic: bool = False
    # The descriptions of the operations by which the step destroys data.
    destructive_operations: Sequence[str] = ()
    # An optional step counts for "migrate --check" only until its stage has succeeded.
    is_optional: bool = False
    # Whether the step calls code of the project, which may take any amount of time.
    runs_python: bool = False
    # Whether the step's migration has "allow_long_locks = True".
    allow_long_locks: bool = False
    # Whether the tables of the step's migration were found to be large, or may be.
    may_concern_large_table: bool = False
    # The parts of the description, if it lists operations. A plan may shorten the list.
    clauses: Sequence[str] = ()
    # Why the SQL may differ when the step runs.
    caveats: Sequence[str] = ()
    # What the plan has to say about the step, even on a small table.
    warnings: Sequence[str] = ()
    # Why the step can't run online.
    obstacle: Obstacle | None = None
    migration_run: MigrationRun | None = None
    # A preview calls this in place of ``run``, to update its draft of the journal.
    draft: Callable[[], None] | None = None

    @property
    def migration(self) -> str | None:
        """The name of the owner, such as "shop.0002_order"."""
        # The journal stores a missing owner as two empty strings.
        if self.owner and all(self.owner):
            return format_migration(self.owner)
        return None

    @property
    def is_destructive(self) -> bool:
        """Whether the step destroys data. Python code isn't examined."""
        return bool(self.destructive_operations)

    @property
    def is_pending_work(self) -> bool:
        """Whether the command has work to do as long as this step is in its plan."""
        if self.is_optional:
            return False
        return self.kind not in {StepKind.CHECK, StepKind.JOURNAL}


@dataclass(frozen=True)
class JournalUpdate:
    """An update of the journal between steps. A preview updates a ``DraftJournal``."""

    write: Callable[[], object]


class Begin:
    """Tells the executor to record the rollout, because all checks have passed."""


# If a step fails, the executor raises its error at the yield, where the planner can
# handle it.
Steps: TypeAlias = Generator[Step | JournalUpdate | Begin, None, None]


# Steps, and the state that the database has after them.
StepsToState: TypeAlias = Generator[Step | JournalUpdate | Begin, None, ProjectState]


def make_backfill_step(
    description: str,
    run: Callable[[], object],
    owner: MigrationKey | None,
    table: str,
    sql: str,
) -> Step:
    """Return a step that updates rows in batches.

    ``sql`` is the statement for the plan, without the range of keys of a batch.
    """
    return Step(
        kind=StepKind.BACKFILL,
        description=description,
        run=run,
        owner=owner,
        table=table,
        statements=[Statement(sql, placeholders={"table": table})],
        accesses=[Access(table, ROW_LOCKS, Work.SCAN)],
    )


def make_check_step(
    description: str, run: Callable[[], object], owner: MigrationKey | None, table: str
) -> Step:
    """Return a step that reads all rows of a table, and changes nothing."""
    return Step(
        kind=StepKind.CHECK,
        description=description,
        run=run,
        owner=owner,
        table=table,
        accesses=[Access(table, NO_LOCK, Work.SCAN)],
    )
