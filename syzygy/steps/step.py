"""The items that the planner yields, and the database that it plans for."""

from collections.abc import Callable, Collection, Generator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import TypeAlias

from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy import conf
from syzygy.backends import get_backend, timeouts
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Access, Obstacle, Statement, TableSize
from syzygy.changes.schema import TransitionalSchema
from syzygy.journal.tables import Journal, MigrationKey
from syzygy.utils.output import format_migration
from syzygy.utils.sql.locks import NO_LOCK, ROW_LOCKS, Work


class StepKind(Enum):
    """What a step does to the database."""

    MIGRATION = "migration"  # Applies or reverts a migration.
    SCHEMA = "schema"  # Creates or ends a temporary change, or builds an object ahead.
    BACKFILL = "backfill"  # Updates rows, with a transaction for each batch.
    HOLD = "hold"  # Records that the delay of a drop begins.
    CHECK = "check"  # Only reads.
    JOURNAL = "journal"  # Creates or drops the tables that record migrations.


@dataclass(frozen=True)
class MigrationRun:
    """The migration that a step applies or reverts, for Django's progress messages."""

    migration: Migration
    is_backward: bool
    is_fake: bool = False
    allows_long_locks: bool = False


@dataclass(frozen=True)
class Source:
    """Django's own statements for a step, and the project state after them.

    ``backfill`` selects its work from these statements.
    """

    statements: Sequence[Statement]
    state: ProjectState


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
    is_destructive: bool = False
    # An optional step doesn't count for "migrate --check".
    is_optional: bool = False
    # Whether the step calls code of the project, which may take any amount of time.
    runs_python: bool = False
    # Whether the step's migration has "allow_long_locks = True".
    allows_long_locks: bool = False
    # Why the SQL may differ when the step runs.
    caveats: Sequence[str] = ()
    # Why the step can't run online.
    obstacle: Obstacle | None = None
    migration_run: MigrationRun | None = None
    # Set only in a preview.
    source: Source | None = None

    @property
    def migration(self) -> str | None:
        """The name of the owner, such as "shop.0002_order"."""
        # The journal stores a missing owner as two empty strings.
        if self.owner and all(self.owner):
            return format_migration(self.owner)
        return None

    @property
    def is_pending_change(self) -> bool:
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


@dataclass
class Database:
    """The database that a plan is for."""

    journal: Journal
    # In a preview, no step runs.
    is_preview: bool = False
    # False for a new database, which no release uses yet.
    is_in_use: bool = True
    # True for the database of a test run.
    is_test: bool = False
    # The option --allow-long-locks.
    accepts_long_locks: bool = False
    # The migrations that have "allow_long_locks = True".
    accepting_migrations: Collection[MigrationKey] = ()
    # What the earlier steps of a preview would have changed.
    forecast: Forecast = field(default_factory=Forecast)

    def __post_init__(self) -> None:
        """Add the connection and its backend."""
        self.connection = self.journal.connection
        self.backend = get_backend(self.connection)
        self._has_large_table: bool | None = None

    @property
    def editor_class(self) -> type[BaseDatabaseSchemaEditor]:
        """The backend's own schema editor class, which has Django's SQL templates."""
        return type(self.connection).SchemaEditorClass

    @property
    def is_rollout(self) -> bool:
        """Whether the command is a deployment, which the journal records."""
        if self.is_test or self.connection.in_atomic_block:
            return False
        return self.is_in_use

    def read_schema(self, models: ProjectState) -> TransitionalSchema:
        """Return the database's schema, given the state of the applied migrations."""
        schema = TransitionalSchema(self.journal, models, self.forecast.defaults)
        return schema.read_journal()

    def has_large_table(self) -> bool:
        """Return whether any table is large. The answer is remembered."""
        if self._has_large_table is None:
            self._has_large_table = self.backend.has_large_table()
        return self._has_large_table

    def forget_sizes(self) -> None:
        """Make :meth:`has_large_table` ask again, because tables may have grown."""
        self._has_large_table = None

    def is_large(self, table: str) -> bool:
        """Return whether a table is too large to lock while the server scans it."""
        current_name = self.forecast.get_current_name(table)
        return self.backend.is_large(current_name)

    def exceeds_lock_limit(self, table: str) -> bool:
        """Return whether a table is larger than ``MIGRATION_LONG_LOCK_LIMIT``."""
        if not self.is_large(table):
            return False
        current_name = self.forecast.get_current_name(table)
        size = self.backend.read_size(current_name)
        return is_above_lock_limit(size)

    def is_guarded(self, table: str, *, allows_long_locks: bool) -> bool:
        """Return whether the server is told to refuse a long lock on a table.

        ``allows_long_locks`` is the attribute of the step that alters the table.
        """
        if allows_long_locks or self.accepts_long_locks or not self.is_in_use:
            return False
        if not self.backend.enforces_online_ddl:
            return False
        if not conf.get("MIGRATION_ONLINE_DDL"):
            return False
        return self.exceeds_lock_limit(table)

    def make_sql_step(
        self,
        description: str,
        statements: Sequence[str],
        owner: MigrationKey | None,
        table: str,
    ) -> Step:
        """Return a step that runs DDL, and retries after a lock timeout.

        Several statements run in one transaction.
        """
        if len(statements) == 1:
            # A single statement may be one that can't run in a transaction.
            attempt = partial(self.backend.execute_ddl, statements[0])
        else:
            attempt = partial(self.backend.execute_all, statements)
        return Step(
            kind=StepKind.SCHEMA,
            description=description,
            run=partial(timeouts.retry, self.connection, attempt),
            owner=owner,
            table=table,
            statements=[Statement(sql, parts={"table": table}) for sql in statements],
            is_atomic=self.connection.features.can_rollback_ddl,
        )


def is_above_lock_limit(size: TableSize | None) -> bool:
    """Return whether the size of a table is above ``MIGRATION_LONG_LOCK_LIMIT``."""
    limit: int | None = conf.get("MIGRATION_LONG_LOCK_LIMIT")
    if limit is None or size is None:
        return False
    return size.data_bytes > limit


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
        statements=[Statement(sql, parts={"table": table})],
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
