"""The columns and constraints of a database: the declared models, and the journal's changes."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, Self

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import NOT_PROVIDED, Field, Index

from syzygy.backends import get_backend
from syzygy.journal import (
    CHANGES_TABLE,
    ChangeKey,
    ChangeStatus,
    Journal,
    Kind,
    TemporaryChange,
)
from syzygy.stages.fields import ModelKey, change
from syzygy.transitional import catalog
from syzygy.transitional.defaults import (
    NULL,
    Purpose,
    get_purpose,
    is_null_default,
    with_default,
)
from syzygy.transitional.differences import (
    Differences,
    build_parts,
    find_differences,
    find_earlier_place,
    locate,
)
from syzygy.transitional.parts import PartKey, Parts, get_part, get_together


class Renamed(NamedTuple):
    """A renamed field. Its column has the field's ``name``, and a shadow column the other one."""

    model: ModelKey
    name: str
    shadow_name: str


class TransitionalSchema:
    """The schema of a database during a rollout.

    ``models`` is the state as the applied migrations declare it, and ``state`` as the
    database has it. ``changes`` has the temporary changes of each field and constraint
    of the models, and ``shadows`` the renamed columns that have two names.

    ``known_defaults`` has the temporary defaults that the running command has set, by
    table and column. The others are read from the catalog.
    """

    def __init__(
        self,
        journal: Journal,
        models: ProjectState,
        known_defaults: Mapping[tuple[str, str], Any],
    ) -> None:
        self.journal = journal
        self.connection = journal.connection
        self.backend = get_backend(self.connection)
        self.known_defaults = known_defaults
        self.models = models
        self.state = models
        self.changes: list[tuple[PartKey, TemporaryChange]] = []
        self.shadows: dict[Renamed, TemporaryChange] = {}

    def read_journal(self) -> Self:
        """Add the temporary changes that are in effect to ``state``, and return the schema."""
        rows = [row for row in self._get_rows() if self._is_in_effect(row)]
        self._include((row.key, row) for row in rows)
        return self

    def carry_back(self, migration: Migration, models: ProjectState) -> Self:
        """Return the schema as it is going to be when a migration is reverted.

        ``models`` is the state before the migration.
        """
        earlier = type(self)(self.journal, models, self.known_defaults)
        rows = self._get_included_rows()
        places = [
            find_earlier_place(row.key, migration, models, self.models) for row in rows
        ]
        earlier._include(zip(places, rows, strict=True), exchanged=self.shadows)  # noqa: SLF001
        return earlier

    def _get_included_rows(self) -> list[TemporaryChange]:
        """Return the temporary changes that ``state`` includes."""
        rows = [row for _, row in self.changes]
        return [*rows, *self.shadows.values()]

    def _get_rows(self) -> list[TemporaryChange]:
        return [
            row for row in self.journal.get_changes() if row.key.kind.is_transitional
        ]

    def _include(
        self,
        rows: Iterable[tuple[ChangeKey, TemporaryChange]],
        exchanged: Iterable[Renamed] = (),
    ) -> None:
        """Add changes to ``state``, each at the given place. Those of unknown columns stay out."""
        shadows = []
        for place, row in rows:
            if place.kind is Kind.SHADOW_COLUMN:
                shadows.append((place, row))
            elif place.kind is not Kind.SYNC_TRIGGER and (
                key := locate(self.models, place)
            ):
                self.changes.append((key, row))
        self.assume(self._build_parts(self.changes))
        for place, row in shadows:
            original = locate(
                self.models, place._replace(column=row.definition["original"])
            )
            if original:
                self._add_shadow(original, row.definition["field"], row)
            elif original := locate(self.models, place):
                # Reverting the RenameField exchanges the names of the column and its
                # shadow column.
                for _, name, shadow_name in exchanged:
                    if shadow_name == row.definition["field"]:
                        self._add_shadow(original, name, row)

    def _add_shadow(
        self, original: PartKey, shadow_name: str, row: TemporaryChange
    ) -> None:
        app_label, model_name, name = original
        model = app_label, model_name
        shadow = make_shadow_field(
            self.state.models[model].fields[name], name, shadow_name, self.connection
        )
        self.state = self.state.clone()
        move_indexes(self.state, model, shadow_name, name)
        self.state.add_field(*model, shadow_name, shadow, preserve_default=True)
        self.shadows[Renamed(model, name, shadow_name)] = row

    def _build_parts(self, changes: Iterable[tuple[PartKey, TemporaryChange]]) -> Parts:
        return build_parts(self.models, changes, self._get_default)

    def _get_default(self, row: TemporaryChange, field: Field) -> object:
        known = self.known_defaults.get((row.key.table, row.key.column))
        return known or catalog.read_default(self.backend, row, field)

    def _is_in_effect(self, row: TemporaryChange) -> bool:
        """Return whether the database has a change. After an interruption, the catalog tells."""
        is_certain = row.status not in {ChangeStatus.INTENDED, ChangeStatus.ENDING}
        return is_certain or self._find_discrepancy(row) is None

    def _find_discrepancy(self, row: TemporaryChange) -> str | None:
        kind, table, column = row.key
        # If one is missing, the verification finds what it missed.
        if kind is Kind.SYNC_TRIGGER:
            return None
        if kind is Kind.SHADOW_COLUMN:
            is_there = self.backend.read_column(table, column) is not None
            return None if is_there else "the column doesn't exist"
        key = locate(self.models, row.key)
        if key is None:
            return None
        model = self.models.apps.get_model(*key[:2])
        return catalog.find_discrepancy(self.backend, row, model, key[2])

    def check_journal(self) -> None:
        """Raise ``CommandError`` if the catalog disagrees with the journal. Changes nothing."""
        problems = {}
        for row in self._get_included_rows():
            if row.status is not ChangeStatus.DONE:
                continue
            if discrepancy := self._find_discrepancy(row):
                migration = ".".join(row.owner)
                problems[str(row.id)] = (
                    f"{row.describe()}, for {migration}, but {discrepancy}"
                )
        if problems:
            lines = "".join(f"\n  {problem}" for problem in problems.values())
            raise CommandError(
                f"The database differs from the journal, which expects:{lines}\n"
                "Nothing was applied. Restore what the journal expects. If the database is right, "
                "remove these entries, and run the command again:\n"
                f"DELETE FROM {CHANGES_TABLE} WHERE id IN ({', '.join(problems)});"
            )

    def settle_journal(self) -> None:
        """Record how far an interrupted step has come with its temporary changes."""
        for row in self._get_rows():
            if row.status not in {ChangeStatus.INTENDED, ChangeStatus.ENDING}:
                continue
            if not self._is_in_effect(row):
                self.journal.delete_change(row)
            elif locate(self.models, row.key) or row in self.shadows.values():
                self.journal.save_change(replace(row, status=ChangeStatus.DONE))

    def forget_ended(self, is_own: Callable[[TemporaryChange], bool]) -> None:
        """Delete those of a command's own entries whose changes have ended in another way.

        That happens with ``--fake``, and when a table is dropped or a sync trigger is.
        """
        differences = self.differences
        for row in self._get_rows():
            kind, table, column = row.key
            if kind is Kind.SYNC_TRIGGER:
                has_ended = not self.backend.has_sync_triggers(column)
            elif row.key in differences or not is_own(row):
                has_ended = False
            elif kind is Kind.SHADOW_COLUMN:
                # If the models have its column, an unknown migration has renamed the
                # original.
                original = row.key._replace(column=row.definition["original"])
                has_ended = (
                    original in differences or self._find_discrepancy(row) is not None
                )
            else:
                is_missing = self.backend.read_column(table, column) is None
                has_ended = is_missing or locate(self.models, row.key) is not None
            if has_ended:
                self.journal.delete_change(row)

    @property
    def differences(self) -> Differences:
        """How ``state`` differs from the models."""
        return find_differences(self.models, self.state)

    @property
    def changed_keys(self) -> list[PartKey]:
        """The fields and constraints that have temporary changes."""
        return list(dict.fromkeys(key for key, _ in self.changes))

    def without(self, is_ending: Callable[[TemporaryChange], bool]) -> Parts:
        """Return each part that has an ending change, as it is once those changes have ended."""
        staying = [(key, row) for key, row in self.changes if not is_ending(row)]
        remaining = self._build_parts(staying)
        keys = sorted({key for key, row in self.changes if is_ending(row)}, key=str)
        return {key: remaining.get(key, get_part(self.models, key)) for key in keys}

    def get_state_without_shadows(self) -> ProjectState:
        """Return ``state`` with only one name for each renamed column."""
        state = self.state.clone()
        for model, _, shadow_name in self.shadows:
            state.remove_field(*model, shadow_name)
        return state

    def assume(self, parts: Parts) -> None:
        """Update ``state`` as if the database had these parts."""
        if any(self.compare(parts)):
            self.state = self.state.clone()
        for app_label, operation in self.compare(parts):
            operation.state_forwards(app_label, self.state)

    def compare(self, parts: Parts) -> Iterator[tuple[str, Operation]]:
        """Yield the operations that make the database match these parts, with their app labels."""
        for key, target in parts.items():
            app_label, model_name, name = key
            current = get_part(self.state, key)
            if isinstance(name, str):  # A field.
                # MySQL needs the column to be nullable before it gets the default.
                if target.null and not current.null and target.has_db_default():
                    yield (
                        app_label,
                        ops.AlterField(model_name, name, change(current, null=True)),
                    )
                if _get_definition(current) != _get_definition(target):
                    yield app_label, ops.AlterField(model_name, name, target)
            elif isinstance(current or target, tuple) and current != target:
                # Add the entry to unique_together, or remove it.
                together = get_together(self.state, (app_label, model_name))
                yield app_label, ops.AlterUniqueTogether(model_name, together ^ {name})
            elif target and not current:
                yield app_label, ops.AddConstraint(model_name, target)
            elif current and not target:
                yield app_label, ops.RemoveConstraint(model_name, current.name)


def make_shadow_field(
    field: Field, name: str, shadow_name: str, connection: BaseDatabaseWrapper
) -> Field:
    """Return a field for a second column with the same values, given the names of both."""
    shadow = change(
        field,
        both_names=(name, shadow_name),
        db_column=None,
        db_constraint=False,
        db_default=NOT_PROVIDED,
        db_index=False,
        null=True,
        related_name="+",
        unique=False,
    )
    return with_default(shadow, connection, Purpose.COPY, NULL)


def move_index(index: Index, names: Mapping[str, str]) -> Index:
    """Return an index of the fields with these other names."""
    descending = {f"-{name}": f"-{other_name}" for name, other_name in names.items()}
    replacements = {**names, **descending}
    fields = [replacements.get(name, name) for name in index.fields]
    if fields == index.fields:
        return index
    _, _, options = index.deconstruct()
    return type(index)(**{**options, "name": index.name, "fields": fields})


def move_indexes(state: ProjectState, model: ModelKey, name: str, other: str) -> None:
    """Update a model's indexes for a field's new name, because Django doesn't."""
    options = state.models[model].options
    options["indexes"] = [
        move_index(index, {name: other}) for index in options["indexes"]
    ]


def _get_definition(field: Field) -> tuple[object, ...]:
    """Return the definition of a field's column, without the value of a temporary default."""
    _, kind, args, options = field.deconstruct()
    default = options.get("db_default")
    if purpose := get_purpose(field):
        default = purpose, is_null_default(field)
    return kind, args, {**options, "default": None, "db_default": default}
