"""Define the journal's tables, and convert between their rows and the records.

The models are defined inside functions, because that can't be done until the apps are
loaded.
"""

import json
from collections.abc import Iterable
from functools import cache
from typing import TypedDict

from django.apps.registry import Apps
from django.db import models
from django.db.models import Model

from syzygy.analysis.graph import MigrationKey
from syzygy.constants import Stage
from syzygy.database.journal.records import (
    DeploymentRecord,
    Entry,
    EntryKey,
    EntryKind,
    EntryStatus,
    Position,
    RecordedMigration,
    ReleaseRecord,
    Status,
)
from syzygy.database.journal.validation import (
    Row,
    is_valid_release,
)

RELEASES_TABLE = "syzygy_release"
DEPLOYMENTS_TABLE = "syzygy_rollout"
ENTRIES_TABLE = "syzygy_temporary_change"
# The version of the row format. Increase it if an older Syzygy would misread a new row,
# and keep supporting the older formats. Never drop or rename a column, because older
# versions have to be able to read a row in order to refuse it.
VERSION = 1


def describe_unknown_format(row: Row) -> str | None:
    """Return an error message if a row is from a newer Syzygy, or ``None``."""
    if isinstance(row["version"], int) and row["version"] > VERSION:
        unknown = f"a row in format version {row['version']}"
    elif "kind" in row and row["kind"] not in {kind.value for kind in EntryKind}:
        unknown = f"an entry of kind {json.dumps(str(row['kind']))}"
    else:
        return None
    return (
        f"The journal contains {unknown}, which this version of Syzygy can't read. Run "
        "the command with the newer version that wrote it."
    )


@cache
def get_release_model(prefix: str) -> type[Model]:
    """Return the model of the releases table. ``prefix`` names its schema."""

    class ReleaseRow(Model):  # noqa: DJ008 - it is never shown
        id = models.BigAutoField(primary_key=True)
        fingerprint = models.CharField(max_length=64)
        label = models.TextField()
        migrations = models.JSONField()
        first_seen = models.DateTimeField()
        last_rollout = models.BigIntegerField(null=True)
        open_rollouts = models.JSONField(default=list)
        is_rollback_target = models.BooleanField(default=False)
        version = models.IntegerField(default=VERSION)

        class Meta:
            apps = Apps()
            app_label = "syzygy"
            db_table = _get_db_table(prefix, RELEASES_TABLE)

    return ReleaseRow


@cache
def get_deployment_model(prefix: str) -> type[Model]:
    """Return the model of the deployments table."""

    class DeploymentRow(Model):  # noqa: DJ008 - it is never shown
        id = models.BigAutoField(primary_key=True)
        status = models.CharField(max_length=20)
        began = models.DateTimeField()
        ended = models.DateTimeField(null=True)
        migrations = models.JSONField()
        version = models.IntegerField(default=VERSION)

        class Meta:
            apps = Apps()
            app_label = "syzygy"
            db_table = _get_db_table(prefix, DEPLOYMENTS_TABLE)
            ordering = ["id"]

    return DeploymentRow


@cache
def get_entry_model(prefix: str) -> type[Model]:
    """Return the model of the entries table."""

    class EntryRow(Model):  # noqa: DJ008 - it is never shown
        id = models.BigAutoField(primary_key=True)
        # The ID of the open deployment that includes this entry's migration. It's only
        # stored for the benefit of people who read the table.
        rollout = models.BigIntegerField(null=True)
        app = models.CharField(max_length=255)
        migration = models.CharField(max_length=255)
        kind = models.CharField(max_length=40)
        table_name = models.TextField()
        column_name = models.TextField()
        definition = models.JSONField()
        status = models.CharField(max_length=20)
        since = models.DateTimeField()
        version = models.IntegerField(default=VERSION)

        class Meta:
            apps = Apps()
            app_label = "syzygy"
            db_table = _get_db_table(prefix, ENTRIES_TABLE)
            ordering = ["id"]

    return EntryRow


def _get_db_table(prefix: str, table: str) -> str:
    # The prefix is a quoted schema name and a dot. Quote the table too, as in
    # "schema"."table", because Django would wrap the whole name in another pair of
    # quotes unless it both starts and ends with one.
    return f'{prefix}"{table}"' if prefix else table


class _StoredMigration(TypedDict):
    """One item in a deployment's ``migrations`` JSON column.

    Two versions of Syzygy may share the journal during a rollout, so readers ignore
    unknown keys and allow the keys after ``operations`` to be missing.
    """

    app: str
    name: str
    stage: str | None
    faked: bool
    first_part: list[int]
    operations: list[str]
    highest_keys: dict[str, int]
    withdrawn: bool
    called_off: bool
    reverted: bool
    supersedes: list[str]


def to_releases(rows: Iterable[Row]) -> list[ReleaseRecord]:
    """Return the records of the rows that this version can read."""
    readable = [row for row in rows if not describe_unknown_format(row)]
    return [_to_release(row) for row in readable if is_valid_release(row)]


def _to_release(row: Row) -> ReleaseRecord:
    position = None
    if row["last_rollout"] is not None:
        position = Position(row["last_rollout"], row["open_rollouts"])
    return ReleaseRecord(
        fingerprint=row["fingerprint"],
        label=row["label"],
        migrations={(app_label, name) for app_label, name in row["migrations"]},
        first_seen=row["first_seen"],
        position=position,
        is_rollback_target=bool(row["is_rollback_target"]),
        id=row["id"],
    )


def to_entry(row: Row) -> Entry:
    """Return the entry that a row holds."""
    kind = EntryKind(row["kind"])
    definition = dict(row["definition"])
    highest_key = definition.pop("highest_key", None)
    return Entry(
        key=EntryKey(kind, row["table_name"], row["column_name"]),
        owner=(row["app"], row["migration"]),
        definition=definition,
        status=EntryStatus(row["status"]),
        since=row["since"],
        id=row["id"],
        highest_key=highest_key,
    )


def to_json(record: DeploymentRecord) -> list[_StoredMigration]:
    """Return the value of a deployment's ``migrations`` column."""
    items = []
    for (app_label, name), recorded in record.migrations.items():
        item: _StoredMigration = {
            "app": app_label,
            "name": name,
            "stage": recorded.stage.value if recorded.stage else None,
            "faked": recorded.is_faked,
            "first_part": recorded.first_part,
            "operations": recorded.operations,
            "highest_keys": recorded.highest_keys,
            "withdrawn": recorded.is_withdrawn,
            "called_off": recorded.is_called_off,
            "reverted": recorded.is_reverted,
            "supersedes": recorded.supersedes,
        }
        items.append(item)
    return items


def to_deployment_record(row: Row) -> DeploymentRecord:
    """Return the deployment that a row holds."""
    migrations: dict[MigrationKey, RecordedMigration] = {}
    for stored in row["migrations"]:
        key = stored["app"], stored["name"]
        stage = stored["stage"]
        migrations[key] = RecordedMigration(
            stage=Stage(stage) if stage else None,
            is_faked=stored["faked"],
            first_part=list(stored["first_part"]),
            operations=list(stored["operations"]),
            highest_keys=dict(stored.get("highest_keys", {})),
            is_withdrawn=stored.get("withdrawn", False),
            is_called_off=stored.get("called_off", False),
            is_reverted=stored.get("reverted", False),
            supersedes=list(stored.get("supersedes", [])),
        )
    return DeploymentRecord(
        id=row["id"],
        status=Status(row["status"]),
        began=row["began"],
        ended=row["ended"],
        migrations=migrations,
    )
