"""What the planner yields, and the database that it plans for."""

from collections.abc import Callable, Collection, Generator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import TypeAlias

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy import conf
from syzygy.backends import get_backend, timeouts
from syzygy.backends.base import NO_LOCK, ROW_LOCKS
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Access, Statement, TableSize, Work
from syzygy.journal import Journal, MigrationKey
from syzygy.transitional.schema import TransitionalSchema


class StepKind(Enum):
    """What a step does to the database."""

    MIGRATION = "migration"  # It applies or reverts a migration.
    SCHEMA = "schema"  # It makes or ends a temporary change, or builds an object ahead.
    BACKFILL = "backfill"  # It updates rows, in batches that each have a transaction.
    HOLD = "hold"  # It records that the delay of a drop begins.
    CHECK = "check"  # It only reads.
    # It creates or drops the tables in which migrations are recorded.
    JOURNAL = "journal"


@dataclass(frozen=True)
class MigrationRun:
    """The migration that a step applies or reverts, for Django's progress messages."""

    migration: Migration
    is_backward: bool
    is_fake: bool = False
    allows_long_locks: bool = False


@dataclass(frozen=True)
class Source:
    """Django's own statements for a step, and the state after them. ``backfill`` reads it."""

    statements: Sequence[Statement]
    state: ProjectState


@dataclass(frozen=True)
class Step:
    """One unit of work. The executor calls ``run``.

    ``owner`` is the migration that the step is for. ``statements`` is its SQL, and
    ``accesses`` has what it does to tables by other means. With ``is_atomic`` it holds
    each lock until its end. ``caveats`` says why the SQL may differ when it runs, and
    ``obstacle`` why it can't run online. An ``is_optional`` step doesn't count for
    ``migrate --check``. With ``runs_python`` it calls code of the project, which may
    take any time. ``allows_long_locks`` comes from its migration.
    """

    kind: StepKind
    description: str
    run: Callable[[], object]
    owner: MigrationKey | None = None
    table: str = ""
    statements: Sequence[Statement] = ()
    accesses: Sequence[Access] = ()
    is_atomic: bool = False
    is_destructive: bool = False
    is_optional: bool = False
    runs_python: bool = False
    allows_long_locks: bool = False
    caveats: Sequence[str] = ()
    obstacle: str = ""
    migration_run: MigrationRun | None = None
    source: Source | None = None  # Only in a preview.

    @property
    def migration(self) -> str | None:
        """The name of the owner, such as "shop.0002_order"."""
        return ".".join(self.owner) if self.owner and all(self.owner) else None

    @property
    def is_pending_change(self) -> bool:
        """Whether the command has work to do as long as this step is in its plan."""
        return (
            self.kind not in {StepKind.CHECK, StepKind.JOURNAL} and not self.is_optional
        )


@dataclass(frozen=True)
class Record:
    """An update of the journal between two steps. A preview makes it in a ``DraftJournal``."""

    write: Callable[[], object]


class Begin:
    """Tells the executor that all checks have passed, so that it records the rollout."""


# If a step fails, the executor raises its error at the yield, where the planner can
# handle it.
Steps: TypeAlias = Generator[Step | Record | Begin, None, None]


@dataclass
class Database:
    """The database that a plan is for.

    In a preview no step runs, and ``forecast`` has what the earlier steps would have
    changed. ``is_in_use`` is false for a new database, which no release uses yet, and
    ``is_test`` true for that of a test run. ``accepts_long_locks`` is the option
    ``--allow-long-locks``, and ``accepting_migrations`` are those with
    ``allow_long_locks = True``.
    """

    journal: Journal
    is_preview: bool = False
    is_in_use: bool = True
    is_test: bool = False
    accepts_long_locks: bool = False
    accepting_migrations: Collection[MigrationKey] = ()
    forecast: Forecast = field(default_factory=Forecast)

    def __post_init__(self) -> None:
        """Add the connection and its backend."""
        self.connection = self.journal.connection
        self.backend = get_backend(self.connection)

    def read_schema(self, models: ProjectState) -> TransitionalSchema:
        """Return the schema of the database, whose applied migrations declare these models."""
        return TransitionalSchema(
            self.journal, models, self.forecast.defaults
        ).read_journal()

    def is_large(self, table: str) -> bool:
        """Return whether a table is too large to lock while the server reads all of it."""
        return self.backend.is_large(self.forecast.get_current_name(table))

    def exceeds_lock_limit(self, table: str) -> bool:
        """Return whether a table is larger than ``MIGRATION_LONG_LOCK_LIMIT``."""
        name = self.forecast.get_current_name(table)
        return self.is_large(table) and is_above_lock_limit(
            self.backend.read_size(name)
        )

    def is_guarded(self, table: str, *, allows_long_locks: bool) -> bool:
        """Return whether the server is told to refuse a statement that takes a long lock.

        ``allows_long_locks`` is that of the statement's step.
        """
        if allows_long_locks or self.accepts_long_locks or not self.is_in_use:
            return False
        is_enabled = self.backend.enforces_online_ddl and conf.get(
            "MIGRATION_ONLINE_DDL"
        )
        return is_enabled and self.exceeds_lock_limit(table)

    def make_sql_step(
        self,
        description: str,
        statements: Sequence[str],
        owner: MigrationKey | None,
        table: str,
    ) -> Step:
        """Return a step that runs DDL in one transaction, and retries after a lock timeout."""
        run = partial(self.backend.execute_all, statements)
        if len(statements) == 1:  # It may be one that can't run in a transaction.
            run = partial(self.backend.execute_ddl, statements[0])
        return Step(
            StepKind.SCHEMA,
            description,
            partial(timeouts.retry, self.connection, run),
            owner,
            table,
            statements=[Statement(sql, parts={"table": table}) for sql in statements],
            is_atomic=self.connection.features.can_rollback_ddl,
        )


def is_above_lock_limit(size: TableSize | None) -> bool:
    """Return whether the size of a table is above ``MIGRATION_LONG_LOCK_LIMIT``."""
    limit: int | None = conf.get("MIGRATION_LONG_LOCK_LIMIT")
    return limit is not None and size is not None and size.data_bytes > limit


def make_backfill_step(
    description: str,
    run: Callable[[], object],
    owner: MigrationKey | None,
    table: str,
    sql: str,
) -> Step:
    """Return a step that updates rows in batches. ``sql`` omits the range of keys of a batch."""
    statement = Statement(sql, parts={"table": table})
    accesses = [Access(table, ROW_LOCKS, Work.SCAN)]
    return Step(
        StepKind.BACKFILL, description, run, owner, table, [statement], accesses
    )


def make_check_step(
    description: str, run: Callable[[], object], owner: MigrationKey | None, table: str
) -> Step:
    """Return a step that reads all rows of a table, and changes nothing."""
    accesses = [Access(table, NO_LOCK, Work.SCAN)]
    return Step(StepKind.CHECK, description, run, owner, table, accesses=accesses)
