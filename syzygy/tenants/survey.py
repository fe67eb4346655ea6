"""Reads how far each schema has come, with one query for each, and without taking a lock."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from enum import Enum

from django.db import DatabaseError, connections, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django_tenants import utils

from syzygy.backends import get_backend
from syzygy.backends.errors import get_reason
from syzygy.backends.postgresql import schemas
from syzygy.journal import MigrationKey, Status
from syzygy.loader import Loader


@dataclass(frozen=True)
class Schema:
    """The public schema, or a tenant's schema. Only multi-type tenants have a ``tenant_type``."""

    name: str
    tenant_type: str = ""


class State(Enum):
    """How far a schema has come. The values are those of ``--status --format json``."""

    CURRENT = "current"  # A command without a target has nothing to do.
    AHEAD = "ahead"  # It has migrations that this release doesn't have.
    # It is missing migrations, and no rollout has begun to apply them.
    PENDING = "pending"
    EXPANDING = "expanding"
    EXPANDED = "expanded"
    APPLYING = "applying"
    HOLDING = "holding"
    UNDOING = "undoing"
    RELAXED = "relaxed"  # All rollouts have ended, but temporary changes are left over.


@dataclass(frozen=True)
class Rollout:
    """What a survey reads of a rollout."""

    status: Status
    began: datetime
    migrations: frozenset[MigrationKey]


@dataclass(frozen=True)
class Record:
    """What a schema has on record. ``rollouts`` has the open ones and the last one.

    Schemas with an equal ``fingerprint`` have the same migrations, rollouts and
    temporary changes. It is valid only in this process.
    """

    state: State
    rollouts: list[Rollout]
    fingerprint: int


@dataclass(frozen=True)
class Survey:
    """The ``records`` of some schemas, and for each of the others why it is ``unreadable``."""

    records: dict[Schema, Record]
    unreadable: dict[Schema, str]

    def get_unfinished(self) -> list[Schema]:
        """Return the schemas in which a command without a target may have something to do."""
        return [
            schema
            for schema, record in self.records.items()
            if record.state is not State.CURRENT
        ]


def list_tenants(name: str | None = None) -> list[Schema]:
    """Return all tenants in the order of ``TENANT_MIGRATION_ORDER``, or the one with this name."""
    model = utils.get_tenant_model()
    connection = connections[router.db_for_read(model)]
    with utils.schema_context(utils.get_public_schema_name()):
        # A new database.
        if not get_backend(connection).has_table(model._meta.db_table):
            return []
    tenants = model.objects.exclude(schema_name=utils.get_public_schema_name())
    if name:
        tenants = tenants.filter(schema_name=name)
    if order := utils.get_tenant_migration_order():
        tenants = tenants.order_by(*order)
    fields = ["schema_name"]
    if utils.has_multi_type_tenants():
        fields.append(utils.get_multi_type_database_field_name())
    return [Schema(*row) for row in tenants.values_list(*fields)]


def make_survey(connection: BaseDatabaseWrapper, selected: Iterable[Schema]) -> Survey:
    """Read the records of schemas, and compare them with the migration files. Changes nothing."""
    backend = get_backend(connection)
    loader = Loader(None)
    known = loader.get_known()
    tables = schemas.find_record_tables(backend)
    survey = Survey({}, {})
    for schema in selected:
        if schema.name not in tables:
            survey.unreadable[schema] = "The schema doesn't exist."
            continue
        try:
            rows = schemas.read_rows(backend, schema.name, tables[schema.name])
        except DatabaseError as error:
            if not connection.is_usable():  # That isn't the fault of this schema.
                raise
            survey.unreadable[schema] = get_reason(error)
        else:
            survey.records[schema] = _make_record(rows, known, loader.migrated_apps)
    return survey


def _make_record(
    rows: schemas.Rows, known: set[MigrationKey], app_labels: set[str]
) -> Record:
    applied = [(app_label, name) for app_label, name in rows.migrations]
    rollouts = [
        Rollout(
            Status(row.status),
            datetime.fromisoformat(row.began),
            frozenset((entry["app"], entry["name"]) for entry in row.migrations),
        )
        for row in rows.rollouts
    ]
    holding = [rollout for rollout in rollouts if rollout.status is Status.HOLDING]
    held = [key for rollout in holding for key in rollout.migrations]
    unfinished = [
        rollout
        for rollout in rollouts
        if not rollout.status.is_closed and rollout not in holding
    ]
    # Older records without a file are common after a squash, and don't mean a newer
    # release.
    newest = {app_label: name for app_label, name in applied if app_label in app_labels}
    if unfinished:
        state = State(unfinished[-1].status.value)
    elif known.difference(applied, held):
        state = State.PENDING
    elif holding:
        state = State.HOLDING
    elif rows.changes:
        state = State.RELAXED
    elif not known.issuperset(newest.items()):
        state = State.AHEAD
    else:
        state = State.CURRENT
    contents = (
        frozenset(applied),
        tuple((rollout.status, rollout.migrations) for rollout in rollouts),
        frozenset(map(tuple, rows.changes)),
    )
    return Record(state, rollouts, hash(contents))
