"""A live release, with its own models and connection, and the queries that it runs.

All releases run in the simulator's process, each with its own app registry.

A row is identified by a key, which serves as its primary key in each table, the target
of its relations, and the value of each key field. Its other values are all derived from
one number, so rows with different numbers never violate a unique constraint.
"""

import itertools
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from typing import Any
from unittest import mock
from uuid import UUID

from django.apps.registry import Apps
from django.conf import settings
from django.db import DataError, IntegrityError, transaction
from django.db.migrations.state import AppConfigStub
from django.db.models.options import Options

from tests.generative.simulator import source
from tests.generative.simulator.databases import Database
from tests.generative.simulator.design import (
    APPS,
    PROXIES,
    TEXTS,
    Design,
    Field,
    Kind,
    Model,
)
from tests.generative.simulator.restrictions import Restriction, Violation

# The key and number of rows that are rolled back. It is above all others, and fits a
# smallint.
PROBE_KEY = 29_000
# Such a row refers to rows whose key is this much higher. A child shares a table with
# the parent to which it refers, so the two must not have the same values.
PROBE_STEP = 100
EPOCH = datetime(1900, 1, 1, tzinfo=UTC)
LARGEST_VALUES = {
    Kind.CHAR_10: "x" * 10,
    Kind.CHAR_30: "x" * 30,
    Kind.TEXT: "x" * 300,
    Kind.SMALL_INTEGER: 2**15 - 1,
    Kind.INTEGER: 2**31 - 1,
    Kind.BIG_INTEGER: 2**62,
    Kind.POSITIVE_INTEGER: 2**31 - 1,
    Kind.DECIMAL_8_2: Decimal("999999.99"),
    Kind.DECIMAL_9_3: Decimal("999999.999"),
    Kind.DECIMAL_11_1: Decimal("9999999999.9"),
    Kind.SLUG: "x" * 50,
    Kind.URL: "x" * 200,
    Kind.FILE: "x" * 100,
    Kind.FILE_PATH: "x" * 100,
    Kind.POSITIVE_SMALL_INTEGER: 2**15 - 1,
    Kind.POSITIVE_BIG_INTEGER: 2**62,
}
FORBIDDEN_VALUES = {
    Violation.NULL: None,
    Violation.NEGATIVE: -100,
    Violation.ORPHAN: PROBE_KEY - 1,
}
# Stands for the primary key, whose cell says that the row exists.
KEY_IDENTITY = 0

_aliases = (f"release_{number}" for number in itertools.count())


@dataclass(frozen=True)
class Cell:
    """One field of one row, whatever a release calls the model and the field."""

    model_identity: int
    field_identity: int
    key: int


class Probe(Enum):
    """Unusual rows that the models allow. Each is inserted and rolled back."""

    REQUIRED_ONLY = "only what is required"
    NULLS = "NULL"
    LARGEST = "the largest values"
    NEGATIVE = "negative values"
    DUPLICATES = "duplicates"


def get_value(field: Field, key: int, number: int) -> object:
    """Return the value that stands for a number in a field of a row."""
    number = key if field.is_key else number + field.offset
    if field.kind in TEXTS:
        return str(number)
    moment = EPOCH + timedelta(days=number)
    if not settings.USE_TZ:
        moment = moment.replace(tzinfo=None)
    values = {
        Kind.BOOLEAN: number % 2 == 1,
        Kind.DATETIME: moment,
        Kind.UUID: UUID(int=number),
        Kind.TOKEN: UUID(int=number),
        Kind.JSON: {"number": number},
        Kind.FOREIGN_KEY: key,
        Kind.MANY_TO_MANY: [key],
        Kind.DATE: EPOCH.date() + timedelta(days=number),
        Kind.TIME: (EPOCH + timedelta(seconds=number)).time(),
        Kind.DURATION: timedelta(seconds=number),
        Kind.IP_ADDRESS: str(IPv4Address(number)),
        Kind.BINARY: str(number).encode(),
        Kind.TIMESTAMP: moment,
    }
    return values.get(field.kind, number)


def get_attname(name: str, field: Field) -> str:
    """Return the attribute that holds the value of a field's column."""
    return f"{name}_id" if field.kind is Kind.FOREIGN_KEY else name


def load_models(design: Design) -> Apps:
    """Execute the models.py files of a design, and return their app registry."""
    registry = Apps([AppConfigStub(app_label) for app_label in APPS])
    with mock.patch.object(Options, "default_apps", registry):
        for app_label in APPS:
            exec(
                source.render_models(design, app_label),
                {"__name__": f"{app_label}.models"},
            )
    return registry


class SimulatedRelease:
    """Uses a database through the models of a design."""

    def __init__(self, design: Design, database: Database) -> None:
        self.design = design
        self.registry = load_models(design)
        self.connection = database.connect(next(_aliases))

    def close(self) -> None:
        """Close the connection."""
        self.connection.close()

    def _get_cells(self, model: Model, key: int) -> list[Cell]:
        """Return the cells that ``write()`` sets in a model's own table."""
        cells = [
            Cell(model.identity, field.identity, key)
            for field in model.fields.values()
            if field.is_written or field.kind is Kind.MANY_TO_MANY
        ]
        return [Cell(model.identity, KEY_IDENTITY, key), *cells]

    def write(self, key: int, number: int) -> list[Cell]:
        """Insert or update a key's row in each table. Return the cells set."""
        cells = []
        for model in self.design.get_models():
            values = self._get_values(model, key, number)
            rows = self._get_rows(model).filter(pk=key)
            exists = rows.update(**values) if values else rows.exists()
            if not exists:
                row = rows.create(pk=key, **values)
                # Applications often save a new object again. It lacks what triggers
                # have computed.
                row.save()
                # In a new row, auto_now_add has replaced the value.
                if any(field.kind is Kind.TIMESTAMP for field in model.fields.values()):
                    rows.update(**values)
            for name, field in model.fields.items():
                # The row of an explicit through model is written like any other.
                if field.kind is Kind.MANY_TO_MANY and not field.has_through:
                    getattr(rows.get(), name).add(key)
            cells += self._get_cells(model, key)
        return cells

    def insert_nulls(self, key: int, number: int) -> None:
        """Insert a row in each table that has NULL wherever that is allowed."""
        for model in self.design.get_models():
            if model.name in PROXIES:
                continue
            values = self._get_values(model, key, number)
            for _, name, field in self._get_written_fields(model):
                if field.null and not field.is_key:
                    values[get_attname(name, field)] = None
            self._get_rows(model).create(pk=key, **values)

    def write_unusual(self, key: int, probe: Probe) -> None:
        """Insert a row in each table that has a probe's values, and keep it."""
        self.write(key, key)
        for model in self.design.get_models():
            values = self._get_values(model, key, key)
            for owner, name, _ in self._get_written_fields(model):
                _adjust_value(values, probe, owner, name, key)
            self._get_rows(model).filter(pk=key).update(**values)

    def edit(self, key: int, number: int) -> list[Cell]:
        """Load, change and save a key's existing rows. Return the cells set."""
        cells = []
        for model in self.design.get_models():
            row = self._get_rows(model).filter(pk=key).first()
            if row is None:
                continue
            for owner, name, field in self._get_written_fields(model):
                # The other release may not have written the row to which a relation
                # would refer.
                if field.kind is not Kind.FOREIGN_KEY:
                    setattr(row, name, get_value(field, key, number))
                    cells.append(Cell(owner.identity, field.identity, key))
            row.save()
        return cells

    def read(self) -> dict[Cell, object]:
        """Return all values of all rows."""
        values: dict[Cell, object] = {}
        for model in self.design.get_models():
            rows = self._get_rows(model)
            for row in rows:
                values[Cell(model.identity, KEY_IDENTITY, row.pk)] = row.pk
                for name, field in model.fields.items():
                    if field.kind is not Kind.MANY_TO_MANY:
                        cell = Cell(model.identity, field.identity, row.pk)
                        values[cell] = _read_value(row, name, field)
            for name, field in model.fields.items():
                if field.kind is Kind.MANY_TO_MANY:
                    for key, links in self._read_links(model, name).items():
                        values[Cell(model.identity, field.identity, key)] = links
        return values

    def _read_links(self, model: Model, name: str) -> dict[int, list[int]]:
        links: dict[int, list[int]] = {}
        for key, related_key in self._get_rows(model).values_list("pk", name):
            links.setdefault(key, [])
            if related_key is not None:
                links[key].append(related_key)
        return links

    def insert_probe(
        self, model: Model, probe: Probe, existing_key: int, exempt: Collection[int]
    ) -> None:
        """Insert an unusual row, with the rows to which it refers.

        The fields with the ``exempt`` identities get ordinary values.
        """
        count = 2 if probe is Probe.DUPLICATES else 1
        keys = range(PROBE_KEY, PROBE_KEY + count)
        # These come first, as the database might choose one of their keys for a probe.
        for key in keys:
            self._insert_related_rows(model, key)
        for key in keys:
            values = self._get_probe_values(model, key)
            for owner, name, field in self._get_written_fields(model):
                if field.identity not in exempt:
                    _adjust_value(values, probe, owner, name, existing_key)
            # The database chooses the primary key, if that is automatic.
            self._get_rows(model).create(**values)

    def find_gaps(self, model: Model, restrictions: list[Restriction]) -> list[str]:
        """Try to violate those restrictions whose fields the model has.

        Return a description of each row that the database has accepted.
        """
        names = {
            field.identity: get_attname(name, field)
            for name, field in model.fields.items()
            if _takes_any_value(field)
        }
        own = {field.identity for field in model.fields.values()}
        known = []
        for restriction in restrictions:
            fields, condition = restriction.fields, restriction.condition
            if restriction.violation is Violation.DUPLICATE:
                # A duplicate is also forbidden if it omits the other release's fields.
                fields, condition = fields & own, condition & own
            if fields and fields | condition <= names.keys():
                known.append(replace(restriction, fields=fields))
        if not known:
            return []
        gaps = []
        with self.rolled_back():
            self._insert_related_rows(model, PROBE_KEY)
            self._insert_related_rows(model, PROBE_KEY + 1)
            original = self._get_probe_values(model, PROBE_KEY)
            self._get_rows(model).create(pk=PROBE_KEY, **original)
            for restriction in known:
                violation = restriction.violation
                violated = sorted(names[identity] for identity in restriction.fields)
                values = self._get_probe_values(model, PROBE_KEY + 1)
                for name in violated:
                    values[name] = FORBIDDEN_VALUES.get(violation, original[name])
                if self._is_accepted(model, PROBE_KEY + 1, values):
                    gaps.append(f"{violation.value} in {model.name} {violated}")
        return gaps

    def _is_accepted(self, model: Model, key: int, values: dict[str, object]) -> bool:
        try:
            with self.rolled_back():
                self._get_rows(model).create(pk=key, **values)
        except IntegrityError, DataError:
            return False
        return True

    def _insert_related_rows(self, model: Model, key: int) -> None:
        for _, _, field in self._get_written_fields(model):
            if field.related_model is None:
                continue
            related_model = self.design.models[field.related_model]
            rows = self._get_rows(related_model)
            related_key = _get_probe_key(field, key)
            if not rows.filter(pk=related_key).exists():
                self._insert_related_rows(related_model, related_key)
                values = self._get_probe_values(related_model, related_key)
                rows.create(pk=related_key, **values)

    def can_delete(self) -> bool:
        """Return whether Django is able to delete the rows of these models.

        On MySQL, it sets a nullable foreign key to NULL before it deletes the row. That
        fails if the ``to_field`` of another relation refers to this foreign key.
        """
        if self.connection.features.can_defer_constraint_checks:
            return True
        return not any(
            field.is_key and field.null and field.related_model
            for model in self.design.get_models()
            for field in model.fields.values()
        )

    def delete(self, model: Model, key: int) -> None:
        """Delete a row, and those that refer to it."""
        self._get_rows(model).filter(pk=key).delete()

    @contextmanager
    def rolled_back(self) -> Iterator[None]:
        """Run queries in a transaction, check deferred constraints, and roll back."""
        with transaction.atomic(self.connection.alias):
            yield
            if self.connection.features.can_defer_constraint_checks:
                self.connection.check_constraints()
            transaction.set_rollback(True, self.connection.alias)

    def _get_rows(self, model: Model) -> Any:
        model_class = self.registry.get_model(source.get_label(model))
        return model_class._default_manager.using(self.connection.alias)

    def _get_written_fields(self, model: Model) -> Iterator[tuple[Model, str, Field]]:
        """Yield a row's own and inherited fields, each with its model and name."""
        for owner in self.design.get_lineage(model):
            for name, field in owner.fields.items():
                if field.is_written:
                    yield owner, name, field

    def _get_values(self, model: Model, key: int, number: int) -> dict[str, object]:
        return {
            get_attname(name, field): get_value(field, key, number)
            for _, name, field in self._get_written_fields(model)
        }

    def _get_probe_values(self, model: Model, key: int) -> dict[str, object]:
        return {
            get_attname(name, field): get_value(field, _get_probe_key(field, key), key)
            for _, name, field in self._get_written_fields(model)
        }


def _takes_any_value(field: Field) -> bool:
    """Return whether Django inserts the value that a field is given, even NULL."""
    is_replaced = field.primary_key or field.kind in {Kind.TIMESTAMP, Kind.FILE}
    return field.is_written and not is_replaced


def _get_probe_key(field: Field, key: int) -> int:
    """Return the key that a field holds in a row that is rolled back."""
    return key if field.is_key else key + PROBE_STEP


def _read_value(row: object, name: str, field: Field) -> object:
    value = getattr(row, get_attname(name, field))
    # A to_field may hold the key as text.
    if field.kind is Kind.FOREIGN_KEY and value is not None:
        return int(value)
    return value


def _adjust_value(
    values: dict[str, object], probe: Probe, model: Model, name: str, existing_key: int
) -> None:
    """Give a field the unusual value of a probe, if the model allows that."""
    field = model.fields[name]
    attname = get_attname(name, field)
    has_default = field.default is not None or field.db_default is not None
    match probe:
        case Probe.REQUIRED_ONLY if has_default and not model.is_unique(name):
            del values[attname]
        case Probe.REQUIRED_ONLY if field.null and not has_default:
            del values[attname]
        case Probe.NULLS if field.null:
            values[attname] = None
        case Probe.LARGEST if field.kind in LARGEST_VALUES:
            values[attname] = LARGEST_VALUES[field.kind]
        case Probe.NEGATIVE if model.allows_negative(name):
            values[attname] = -5
        case Probe.DUPLICATES if not model.is_unique(name):
            values[attname] = get_value(field, existing_key, PROBE_KEY)
