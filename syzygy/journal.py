"""The journal: the record of each rollout, in the database that it has migrated.

Its table is created on demand, as Django creates ``django_migrations``: in each database, and in
each tenant's schema. A new database has no rollouts, and gets no table.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from functools import cache
from typing import Any, TypeAlias

from django.apps.registry import Apps
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils import timezone

from syzygy.constants import Stage

TABLE = "syzygy_rollout"

MigrationKey: TypeAlias = tuple[str, str]  # The app label and the name.


class Status(Enum):
    """How far a rollout has come."""

    EXPANDING = "expanding"  # "migrate --pre-deploy" has begun, and hasn't succeeded yet.
    EXPANDED = "expanded"  # Both releases can run. The rollout waits for "migrate".
    APPLYING = "applying"  # "migrate" has begun without a preceding "migrate --pre-deploy".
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

    ``stage`` is ``None`` if the rollout had only one stage. While a migration is applied in part,
    ``first_part`` has the positions of the operations that have run.
    """

    stage: Stage | None = None
    is_faked: bool = False
    first_part: list[int] = field(default_factory=list)


@dataclass
class Rollout:
    """The migrations that went out with one release.

    A postponed migration belongs to the rollout that has postponed it, whenever it is applied.
    """

    id: int
    status: Status
    began: datetime
    ended: datetime | None
    migrations: dict[MigrationKey, Entry]


class Journal:
    """Reads and writes the rollouts of one database. Reading never creates the table."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        self._has_table = False

    def exists(self) -> bool:
        """Return whether the database has the journal's table."""
        if not self._has_table:
            self._has_table = TABLE in self.connection.introspection.table_names()
        return self._has_table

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

    def add(self, status: Status, migrations: Mapping[MigrationKey, Entry]) -> Rollout:
        """Record a rollout that begins now, and create the table if it is missing."""
        if not self.exists():
            with self.connection.schema_editor() as editor:
                editor.create_model(_get_model())
        now = timezone.now()
        row = self._rows.create(
            status=status.value,
            began=now,
            ended=now if status.is_closed else None,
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
        if positions and not owners:  # "migrate APP NAME --pre-deploy" reverts the other part.
            self.add(Status.UNDOING, {key: Entry(first_part=positions)})

    @property
    def _rows(self) -> Any:
        return _get_model().objects.using(self.connection.alias)

    def _read(self, **conditions: Any) -> list[Rollout]:
        if not self.exists():
            return []
        return [_to_rollout(row) for row in self._rows.filter(**conditions).order_by("id")]


@cache
def _get_model() -> Any:
    """Return the model of the table. No model can be defined before the apps are loaded."""

    class Row(models.Model):  # noqa: DJ008 - it is never shown
        id = models.BigAutoField(primary_key=True)
        status = models.CharField(max_length=20)
        began = models.DateTimeField()
        ended = models.DateTimeField(null=True)
        migrations = models.JSONField()

        class Meta:
            apps = Apps()
            app_label = "syzygy"
            db_table = TABLE

    return Row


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
        migrations[item["app"], item["name"]] = Entry(stage, item["faked"], item["first_part"])
    return Rollout(row.id, Status(row.status), row.began, row.ended, migrations)
