"""The journal: the record of each rollout, and of each temporary change that it has made.

Its two tables are created on demand, as Django creates ``django_migrations``: in each
database, and in each tenant's schema. A new database has no rollouts, and gets no
tables. The journal holds names and parameters. The only SQL in it is what an
interrupted operation on MySQL has left to run.
"""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from enum import Enum
from functools import cache
from typing import Any, NamedTuple, TypeAlias

from django.apps.registry import Apps
from django.db import models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone

from syzygy.backends import get_backend
from syzygy.constants import Stage

ROLLOUTS_TABLE = "syzygy_rollout"
CHANGES_TABLE = "syzygy_temporary_change"

MigrationKey: TypeAlias = tuple[str, str]  # The app label and the name.


class Status(Enum):
    """How far a rollout has come."""

    # "migrate --pre-deploy" has begun, and hasn't succeeded yet.
    EXPANDING = "expanding"
    EXPANDED = "expanded"  # Both releases can run. The rollout waits for "migrate".
    # "migrate" has begun without a preceding "migrate --pre-deploy".
    APPLYING = "applying"
    # It has ended, but MIGRATION_DROP_DELAY holds back some migrations.
    HOLDING = "holding"
    COMPLETE = "complete"
    UNDOING = "undoing"
    UNDONE = "undone"

    @property
    def is_closed(self) -> bool:
        """Whether no command is left to run for the rollout."""
        return self in {Status.COMPLETE, Status.UNDONE}


@dataclass
class Entry:
    """What a rollout knows about one of its migrations.

    ``stage`` is ``None`` if the rollout had only one stage. While a migration is
    applied in part, ``first_part`` has the positions of the operations that have run.
    """

    stage: Stage | None = None
    is_faked: bool = False
    first_part: list[int] = field(default_factory=list)


@dataclass
class Rollout:
    """The migrations that went out with one release.

    A postponed migration belongs to the rollout that has postponed it, whenever it is
    applied.
    """

    id: int
    status: Status
    began: datetime
    ended: datetime | None
    migrations: dict[MigrationKey, Entry]


@dataclass(frozen=True)
class Timing:
    """How long a slow step took on a table. ``activity`` is its kind, such as "index build"."""

    activity: str
    table: str
    rows: int
    seconds: float


class Kind(Enum):
    """A way in which the database differs from the applied migrations during a rollout."""

    TEMPORARY_DEFAULT = "temporary default"
    DROPPED_NOT_NULL = "dropped NOT NULL"
    DROPPED_UNIQUE = "dropped UNIQUE"
    DROPPED_FOREIGN_KEY = "dropped foreign key"
    DROPPED_CONSTRAINT = "dropped constraint"
    DROPPED_UNIQUE_TOGETHER = "dropped unique_together"
    WIDENED_COLUMN = "widened column"
    SHADOW_COLUMN = "shadow column"  # The other name of a renamed column.
    SYNC_TRIGGER = "sync trigger"
    # Of a column, or of a table if the name of the column is "".
    HELD_DROP = "held drop"
    # These exist only while a migration runs, after it was interrupted, and after
    # "backfill".
    PREBUILT_INDEX = "prebuilt index"
    PREBUILT_CONSTRAINT = "prebuilt constraint"
    PREBUILT_COLUMN = "prebuilt column"
    RETYPED_COLUMN = "shadow column of a type change"
    UNFINISHED_STATEMENT = "unfinished statement"
    # Its ranges of keys, and which of them are done.
    ENQUEUED_BACKFILL = "enqueued backfill"

    @property
    def is_prebuilt(self) -> bool:
        """Whether it is an object that is built ahead of its migration."""
        return self.name.startswith("PREBUILT_") or self is Kind.RETYPED_COLUMN

    @property
    def is_transitional(self) -> bool:
        """Whether it is a part of the schema that the two releases share."""
        others = {Kind.UNFINISHED_STATEMENT, Kind.HELD_DROP, Kind.ENQUEUED_BACKFILL}
        return not self.is_prebuilt and self not in others


class ChangeStatus(Enum):
    """How far a temporary change has come."""

    INTENDED = "intended"  # The statement that makes it may or may not have run.
    DONE = "done"
    # A sync trigger exists, and the rows before it are converted.
    BACKFILLED = "backfilled"
    ENDING = "ending"  # The statement that ends it may or may not have run.


class ChangeKey(NamedTuple):
    """What identifies a temporary change.

    ``column`` is the name of a column, a many-to-many field, a constraint or a trigger.
    For ``unique_together`` it has the names of the columns, separated by commas.
    """

    kind: Kind
    table: str
    column: str


@dataclass(frozen=True)
class TemporaryChange:
    """A temporary change, and the migration that it is for. ``definition`` has its parameters."""

    key: ChangeKey
    owner: MigrationKey
    definition: dict[str, Any]
    status: ChangeStatus
    since: datetime = field(default_factory=timezone.now)
    id: int | None = None

    @property
    def ahead(self) -> Stage | None:
        """The stage for which ``backfill`` has built this object, or ``None`` if it hasn't."""
        return Stage(self.definition["ahead"]) if "ahead" in self.definition else None

    def describe(self) -> str:
        """Name the change, such as "shop_book.code: temporary default"."""
        place = ".".join(filter(None, [self.key.table, self.key.column]))
        return f"{place}: {self.key.kind.value}"


class Journal:
    """Reads and writes the journal of one database. Reading never creates its tables."""

    tables = ROLLOUTS_TABLE, CHANGES_TABLE

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        self._has_tables = False

    def exists(self) -> bool:
        """Return whether the database has the journal's tables."""
        if not self._has_tables:
            self._has_tables = get_backend(self.connection).has_table(ROLLOUTS_TABLE)
        return self._has_tables

    def get_create_sql(self) -> list[str]:
        """Return the statements that create the missing tables.

        These get the privileges of ``django_migrations``, so that backups keep working.
        """
        backend = get_backend(self.connection)
        statements = []
        # On MySQL an interruption may leave one table. The last one tells that both
        # exist.
        for model in (_get_change_model(), _get_rollout_model()):
            if not backend.has_table(model._meta.db_table):
                statements += backend.get_create_table_sql(model)
                statements += backend.get_grant_sql(model._meta.db_table)
        return statements

    def ensure_tables(self) -> None:
        """Create the tables if they are missing."""
        if not self.exists():
            get_backend(self.connection).execute_all(self.get_create_sql())

    def get_drop_sql(self) -> list[str]:
        """Return the statements that drop the tables."""
        return [f"DROP TABLE {table}" for table in self.tables]

    def drop_tables_if_empty(self) -> None:
        """Drop the tables, unless they hold a record."""
        if self.exists() and not (self._rows.exists() or self._changes.exists()):
            get_backend(self.connection).execute_all(self.get_drop_sql())
            self._has_tables = False

    def get_open(self) -> list[Rollout]:
        """Return the rollouts that are neither complete nor undone, the oldest first."""
        return self._read(ended__isnull=True)

    def get_since(self, start: int | datetime) -> list[Rollout]:
        """Return the rollouts from an id on, or those begun since a time, the oldest first."""
        if isinstance(start, datetime):
            return self._read(began__gte=start)
        return self._read(id__gte=start)

    def get_last(self, before: int | None = None) -> Rollout | None:
        """Return the newest rollout, or the newest one before an id. ``None`` if there is none."""
        if not self.exists():
            return None
        rows = self._rows if before is None else self._rows.filter(id__lt=before)
        row = rows.order_by("id").last()
        return _to_rollout(row) if row else None

    def get_first_parts(self) -> dict[MigrationKey, list[int]]:
        """Return the migrations that are applied in part, with the positions of what has run."""
        return {
            key: entry.first_part
            for rollout in self.get_open()
            for key, entry in rollout.migrations.items()
            if entry.first_part
        }

    def get_postponed(self) -> set[MigrationKey]:
        """Return the migrations that open rollouts have postponed. Some may be applied by now."""
        unsettled = {Status.EXPANDING, Status.UNDOING}
        return {
            key
            for rollout in self.get_open()
            for key, entry in rollout.migrations.items()
            if entry.stage is Stage.POST_DEPLOY and rollout.status not in unsettled
        }

    def get_held_migrations(self) -> set[MigrationKey]:
        """Return the pending migrations that wait for a drop to be due, their own or another."""
        holding = [
            rollout for rollout in self.get_open() if rollout.status is Status.HOLDING
        ]
        return self._select_pending(holding) | {
            row.owner for row in self.get_held_drops()
        }

    def get_held_drops(self) -> list[TemporaryChange]:
        """Return an entry for each column and table that a held migration is going to drop."""
        rows = [row for row in self.get_changes() if row.key.kind is Kind.HELD_DROP]
        if not rows:
            return []
        staying = [
            rollout
            for rollout in self.get_open()
            if rollout.status is not Status.UNDOING
        ]
        pending = self._select_pending(staying)
        return [row for row in rows if row.owner in pending]

    def _select_pending(self, rollouts: list[Rollout]) -> set[MigrationKey]:
        applied = (
            MigrationRecorder(self.connection).applied_migrations() if rollouts else {}
        )
        return {
            key
            for rollout in rollouts
            for key in rollout.migrations
            if key not in applied
        }

    def forget_ended_holds(self) -> None:
        """Delete the entries of the drops that have run, or whose rollout was undone."""
        rows = [row for row in self.get_changes() if row.key.kind is Kind.HELD_DROP]
        current = self.get_held_drops() if rows else []
        for row in rows:
            if row not in current:
                self.delete_change(row)

    def get_postponed_by_deployed(self) -> set[MigrationKey]:
        """Return the postponed migrations of the rollouts whose pre-deploy stage has succeeded."""
        statuses = {Status.EXPANDED, Status.HOLDING}
        rollouts = [
            rollout for rollout in self.get_open() if rollout.status in statuses
        ]
        return {
            key for rollout in rollouts for key in rollout.migrations
        } & self.get_postponed()

    def add(self, status: Status, migrations: Mapping[MigrationKey, Entry]) -> Rollout:
        """Record a rollout that begins now."""
        self.ensure_tables()
        began = timezone.now()
        row = self._rows.create(
            status=status.value,
            began=began,
            ended=began if status.is_closed else None,
            migrations=_to_json(migrations),
        )
        return _to_rollout(row)

    def save(self, rollout: Rollout) -> None:
        """Write a rollout that has changed. Its end is set or cleared to match its status."""
        rollout.ended = timezone.now() if rollout.status.is_closed else None
        self._rows.filter(id=rollout.id).update(
            status=rollout.status.value,
            began=rollout.began,
            ended=rollout.ended,
            migrations=_to_json(rollout.migrations),
        )

    def set_first_part(self, key: MigrationKey, positions: list[int]) -> None:
        """Record which operations of a migration have run. With none, it isn't applied in part."""
        owners = [rollout for rollout in self.get_open() if key in rollout.migrations]
        for rollout in owners:
            rollout.migrations[key].first_part = positions
            self.save(rollout)
        # "migrate APP NAME --pre-deploy" reverts the other part.
        if positions and not owners:
            self.add(Status.UNDOING, {key: Entry(first_part=positions)})

    def get_timings(self) -> list[Timing]:
        """Return the timings of the last 100 rollouts, the newest first."""
        if not self.exists():
            return []
        by_rollout = self._rows.order_by("-id").values_list("timings", flat=True)[:100]
        return [
            Timing(**timing) for timings in by_rollout for timing in reversed(timings)
        ]

    def add_timing(self, timing: Timing) -> None:
        """Add a timing to the newest rollout. Without any rollout, it isn't recorded."""
        row = self._rows.order_by("id").last() if self.exists() else None
        if row:
            self._rows.filter(id=row.id).update(timings=[*row.timings, asdict(timing)])

    def get_changes(self) -> list[TemporaryChange]:
        """Return the temporary changes, the oldest first."""
        if not self.exists():
            return []
        return [_to_change(row) for row in self._changes.order_by("id")]

    def find_change(self, key: ChangeKey) -> TemporaryChange | None:
        """Return the temporary change with this key, if there is one."""
        return next(
            (change for change in self.get_changes() if change.key == key), None
        )

    def add_change(self, change: TemporaryChange) -> TemporaryChange:
        """Record a temporary change. Returns it with its id."""
        self.ensure_tables()
        kind, table, column = change.key
        row = self._changes.create(
            kind=kind.value,
            table_name=table,
            column_name=column,
            since=change.since,
            **self._get_details(change),
        )
        return replace(change, id=row.id)

    def save_change(self, change: TemporaryChange) -> None:
        """Write the owner, the definition and the status of a recorded change."""
        self._changes.filter(id=change.id).update(**self._get_details(change))

    def update_definition(
        self, change: TemporaryChange, update: Callable[[dict[str, Any]], None]
    ) -> None:
        """Call ``update`` on a change's stored definition and save it, if the change exists."""
        rows = self._changes.filter(id=change.id)
        with transaction.atomic(self.connection.alias):
            # It takes the lock, even on SQLite.
            rows.update(status=change.status.value)
            for definition in rows.values_list("definition", flat=True):
                update(definition)
                rows.update(definition=definition)

    def put_change(self, change: TemporaryChange) -> None:
        """Record a temporary change, in place of one with the same key if there is one."""
        if existing := self.find_change(change.key):
            self.save_change(replace(change, id=existing.id, since=existing.since))
        else:
            self.add_change(change)

    def delete_change(self, change: TemporaryChange) -> None:
        """Forget a temporary change that has ended."""
        self._changes.filter(id=change.id).delete()

    def _get_details(self, change: TemporaryChange) -> dict[str, Any]:
        rollouts = [
            rollout.id
            for rollout in self.get_open()
            if change.owner in rollout.migrations
        ]
        return {
            "rollout": rollouts[-1] if rollouts else None,
            "app": change.owner[0],
            "migration": change.owner[1],
            "definition": change.definition,
            "status": change.status.value,
        }

    @property
    def _rows(self) -> Any:
        return _get_rollout_model().objects.using(self.connection.alias)

    @property
    def _changes(self) -> Any:
        return _get_change_model().objects.using(self.connection.alias)

    def _read(self, **conditions: Any) -> list[Rollout]:
        if not self.exists():
            return []
        return [
            _to_rollout(row) for row in self._rows.filter(**conditions).order_by("id")
        ]


class DraftJournal(Journal):
    """The journal as it is going to be. Its temporary changes are read once, and kept in memory."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        super().__init__(connection)
        self._drafts = {change.id: change for change in super().get_changes()}

    def get_changes(self) -> list[TemporaryChange]:
        """Return the temporary changes, the oldest first."""
        return list(self._drafts.values())

    def add_change(self, change: TemporaryChange) -> TemporaryChange:
        """Add a temporary change. Returns it with an id that the database hasn't used."""
        change = replace(change, id=max(filter(None, self._drafts), default=0) + 1)
        self.save_change(change)
        return change

    def save_change(self, change: TemporaryChange) -> None:
        """Replace a temporary change."""
        self._drafts[change.id] = change

    def delete_change(self, change: TemporaryChange) -> None:
        """Forget a temporary change."""
        self._drafts.pop(change.id, None)


@cache
def _get_rollout_model() -> Any:
    """Return the model of the rollouts. No model can be defined before the apps are loaded."""

    class RolloutRow(models.Model):  # noqa: DJ008 - it is never shown
        id = models.BigAutoField(primary_key=True)
        status = models.CharField(max_length=20)
        began = models.DateTimeField()
        ended = models.DateTimeField(null=True)
        migrations = models.JSONField()
        timings = models.JSONField(default=list)

        class Meta:
            apps = Apps()
            app_label = "syzygy"
            db_table = ROLLOUTS_TABLE

    return RolloutRow


@cache
def _get_change_model() -> Any:
    class ChangeRow(models.Model):  # noqa: DJ008 - it is never shown
        id = models.BigAutoField(primary_key=True)
        # For people: the open one that has the owner.
        rollout = models.BigIntegerField(null=True)
        app = models.CharField(max_length=255)
        migration = models.CharField(max_length=255)
        kind = models.CharField(max_length=40)
        table_name = models.TextField()
        column_name = models.TextField()
        definition = models.JSONField()
        status = models.CharField(max_length=20)
        since = models.DateTimeField()

        class Meta:
            apps = Apps()
            app_label = "syzygy"
            db_table = CHANGES_TABLE

    return ChangeRow


def _to_change(row: Any) -> TemporaryChange:
    key = ChangeKey(Kind(row.kind), row.table_name, row.column_name)
    owner = row.app, row.migration
    return TemporaryChange(
        key, owner, row.definition, ChangeStatus(row.status), row.since, row.id
    )


def _to_json(migrations: Mapping[MigrationKey, Entry]) -> list[dict[str, Any]]:
    return [
        {
            "app": app_label,
            "name": name,
            "stage": entry.stage.value if entry.stage else None,
            "faked": entry.is_faked,
            "first_part": entry.first_part,
        }
        for (app_label, name), entry in migrations.items()
    ]


def _to_rollout(row: Any) -> Rollout:
    migrations = {}
    for item in row.migrations:
        stage = Stage(item["stage"]) if item["stage"] else None
        key = item["app"], item["name"]
        migrations[key] = Entry(stage, item["faked"], item["first_part"])
    return Rollout(row.id, Status(row.status), row.began, row.ended, migrations)
