"""The steps and other instructions that the planner yields to the executor."""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from enum import Enum

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.sql.locks import NO_LOCK, ROW_LOCKS, Work
from syzygy.database.backends.statements import Access, LongLockCause, Statement
from syzygy.utils.output import format_migration


class StepKind(Enum):
    """What a step does to the database."""

    MIGRATION = "migration"  # Applies or unapplies a migration.
    SCHEMA = "schema"  # Adds or removes a temporary change, or prebuilds an object.
    BACKFILL = "backfill"  # Updates rows, with a transaction for each batch.
    CHECK = "check"  # Only reads.
    JOURNAL = "journal"  # Creates or drops the tables that record migrations.


@dataclass(frozen=True)
class MigrationRun:
    """The migration a step applies or unapplies, for Django's progress messages."""

    migration: Migration
    is_backward: bool
    is_fake: bool = False


@dataclass(frozen=True)
class Step:
    """A unit of work in a plan, which the executor performs by calling ``run``."""

    kind: StepKind
    # Starts with a verb such as "Add", which format_running() turns into "Adding".
    description: str
    run: Callable[[], object]
    # The migration that this step belongs to.
    owner: MigrationKey | None = None
    table: str = ""
    statements: Sequence[Statement] = ()
    # Any table locks and scans that can't be derived from ``statements``.
    accesses: Sequence[Access] = ()
    # Whether the step holds all of its locks until it finishes.
    is_atomic: bool = False
    # Descriptions of the step's operations that destroy data.
    destructive_operations: Sequence[str] = ()
    # If true, "migrate --check" doesn't count the step as pending once its stage has
    # succeeded. For example, a pre-deploy backfill may never run out of rows, because
    # the old release keeps inserting more. Unless it's optional, --check never passes.
    is_optional: bool = False
    # Whether the step calls the project's own code, which could take arbitrarily long.
    runs_python: bool = False
    # Whether the step's migration has "allow_long_locks = True".
    allow_long_locks: bool = False
    # Whether the step's migration touches, or might touch, a large table.
    may_touch_large_table: bool = False
    # Reasons why the SQL that actually runs may differ from ``statements``.
    caveats: Sequence[str] = ()
    # Whether a preview stopped before this step, so its SQL and locks aren't known.
    is_unplanned: bool = False
    # Warnings to show in the plan, even if the table is small.
    warnings: Sequence[str] = ()
    # The reason why the step can't avoid taking a long lock on a table, if any.
    lock_cause: LongLockCause | None = None
    migration_run: MigrationRun | None = None
    # Called instead of ``run`` in a preview such as --plan. It updates a draft of the
    # journal as if the step had run.
    draft: Callable[[], None] | None = None

    @property
    def migration(self) -> str | None:
        """The name of the step's migration, such as "shop.0002_order"."""
        # For a step without a migration, the journal stores the key ("", "").
        if self.owner and all(self.owner):
            return format_migration(self.owner)
        return None

    @property
    def is_destructive(self) -> bool:
        """Whether the step destroys data. Python code isn't examined."""
        return bool(self.destructive_operations)

    @property
    def is_pending_work(self) -> bool:
        """Whether having this step in the plan means there's still work to do."""
        if self.is_optional:
            return False
        return self.kind not in {StepKind.CHECK, StepKind.JOURNAL}


@dataclass(frozen=True)
class JournalUpdate:
    """A journal write between two steps. In a preview, it goes to ``DraftJournal``."""

    write: Callable[[], object]


class Begin:
    """A marker in a plan that says all of the up-front checks have passed.

    When the executor reaches it, it can record the deployment in the journal.
    """


# If a step fails, the executor throws the exception into the generator so that the
# planner can handle it.
type Steps = Generator[Step | JournalUpdate | Begin]


# Like Steps, but the generator also returns the database's state after the steps.
type StepsToState = Generator[Step | JournalUpdate | Begin, None, ProjectState]


def make_backfill_step(
    description: str,
    run: Callable[[], object],
    owner: MigrationKey | None,
    table: str,
    sql: str,
) -> Step:
    """Return a step that updates rows in batches.

    ``sql`` is the statement to show in the plan. It omits each batch's key range.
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
    """Return a read-only step that scans a whole table."""
    return Step(
        kind=StepKind.CHECK,
        description=description,
        run=run,
        owner=owner,
        table=table,
        accesses=[Access(table, NO_LOCK, Work.SCAN)],
    )
