"""The database that a plan is for, and the sizes of its tables."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property, partial

from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import ProjectState
from django.db.models import Expression

from syzygy import conf
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.states import Renderer
from syzygy.database.backends import get_backend, timeouts
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.statements import Statement, TableSize
from syzygy.database.journal.tables import DraftJournal, Journal
from syzygy.migrate.steps.step import Step, StepKind
from syzygy.migrate.transitional.schema import TransitionalSchema


class DatabaseUse(Enum):
    """Who uses a database."""

    NEW = auto()  # No migration is applied, so no release uses it yet.
    TEST = auto()  # A test runner has kept it, or a test case migrates it.
    LIVE = auto()  # Releases use it.


@dataclass(frozen=True)
class ResumeAt:
    """The argument of ``--resume-at``. The numbers count from 1."""

    # The name of the interrupted migration, such as "shop.0002_order".
    label: str
    operation: int
    statement: int | None = None

    @property
    def place(self) -> str:
        """The numbers as they are written, such as "3" or "3.2"."""
        if self.statement is None:
            return str(self.operation)
        return f"{self.operation}.{self.statement}"

    def __str__(self) -> str:
        """Return the argument as it is written."""
        return f"{self.label}:{self.place}"


@dataclass
class Database:
    """The database that a plan is for."""

    journal: Journal
    # In a preview, no step runs.
    is_preview: bool = False
    use: DatabaseUse = DatabaseUse.LIVE
    # The option --allow-long-locks.
    allow_long_locks: bool = False
    # The migrations that have "allow_long_locks = True".
    allow_long_locks_in: Collection[MigrationKey] = ()
    # The option --resume-at.
    resume_at: ResumeAt | None = None
    # What the earlier steps of a preview would have changed.
    forecast: Forecast = field(default_factory=Forecast)
    # The temporary defaults that earlier steps set, by (table, column).
    known_defaults: dict[tuple[str, str], Expression] = field(default_factory=dict)
    # Whether the command goes on although it may not create the journal.
    lacks_journal: bool = False

    def __post_init__(self) -> None:
        """Add the connection and its backend."""
        self.connection = self.journal.connection
        self.backend = get_backend(self.connection)
        self.renderer = Renderer()

    @cached_property
    def editor(self) -> BaseDatabaseSchemaEditor:
        """The backend's own schema editor, from which to read Django's SQL templates.

        Its class won't do: on MySQL and MariaDB, some templates are properties.
        """
        return type(self.connection).SchemaEditorClass(self.connection)

    @property
    def is_in_use(self) -> bool:
        """Whether the database has tables whose clients and rows need care."""
        return self.use is not DatabaseUse.NEW

    @property
    def is_rollout(self) -> bool:
        """Whether the command is a deployment, which the journal records."""
        if self.lacks_journal or self.connection.in_atomic_block:
            return False
        return self.use is DatabaseUse.LIVE

    def for_preview(self) -> "Database":
        """Return a copy with a draft of the journal, and with an empty forecast."""
        preview = replace(
            self,
            journal=DraftJournal(self.connection),
            is_preview=True,
            forecast=Forecast(),
            known_defaults={},
        )
        # The backend remembers what it has probed.
        preview.backend = self.backend
        return preview

    def read_schema(self, models: ProjectState) -> TransitionalSchema:
        """Return the database's schema, given the state of the applied migrations."""
        schema = TransitionalSchema(self.journal, models, self.known_defaults)
        return schema.read_journal()

    def is_large(self, table: str) -> bool:
        """Return whether a table is too large to lock while the server scans it."""
        current_name = self.forecast.get_current_name(table)
        return self.backend.catalog.is_large(current_name)

    def exceeds_lock_limit(self, table: str) -> bool:
        """Return whether a table is larger than ``MIGRATION_LONG_LOCK_LIMIT``."""
        if not self.is_large(table):
            return False
        current_name = self.forecast.get_current_name(table)
        size = self.backend.catalog.read_size(current_name)
        return is_above_lock_limit(size)

    def is_guarded(self, table: str, *, allow_long_locks: bool) -> bool:
        """Return whether the server is told to refuse a long lock on a table.

        ``allow_long_locks`` is the attribute of the step that alters the table.
        """
        if allow_long_locks or self.allow_long_locks or not self.is_in_use:
            return False
        if not self.backend.features.enforces_online_ddl:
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
            run = partial(timeouts.retry, self.connection, attempt)
        else:
            attempt = partial(self.backend.execute_all, statements)
            run = partial(timeouts.retry_atomic, self.connection, attempt)
        return Step(
            kind=StepKind.SCHEMA,
            description=description,
            run=run,
            owner=owner,
            table=table,
            statements=[
                Statement(sql, placeholders={"table": table}) for sql in statements
            ],
            is_atomic=self.connection.features.can_rollback_ddl,
            allow_long_locks=owner in self.allow_long_locks_in,
        )


def is_above_lock_limit(size: TableSize | None) -> bool:
    """Return whether the size of a table is above ``MIGRATION_LONG_LOCK_LIMIT``."""
    limit: int | None = conf.get("MIGRATION_LONG_LOCK_LIMIT")
    if limit is None or size is None:
        return False
    return size.data_bytes > limit
